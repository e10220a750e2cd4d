//! Answers requests about certificates, and runs the rounds in which metadata servers exchange keys and age.

use super::sightings::Sightings;
use super::{records, retirement, store};
use crate::config::Config;
use crate::node::{Node, now};
use holdfast_metadata_core::authority::{Custodian, Invitations, RetirementStep};
use holdfast_metadata_core::health::Certificates;
use holdfast_metadata_core::{Audit, Caller, Input};
use holdfast_rpc::ca::{self, Applicant, Authority, Issued};
use holdfast_rpc::renewal::{self, Renewal};
use holdfast_rpc::{Link, retired};
use holdfast_types::{ClusterId, LogIndex, ServerId};
use holdfast_wire::authority::{
    Application, AuthorityAnswer as Answer, AuthorityRequest as Request, Bulletin, Certified, Change, Custody, Holder,
    Invitation, Phase, Report, Secret, Signing, Trust, Validity,
};
use holdfast_wire::level::Level;
use holdfast_wire::retirement::KeyRecord;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The pause between rounds while this server is not current, and while it has no key.
const PAUSE_BEHIND: Duration = Duration::from_millis(250);
const PAUSE_KEYLESS: Duration = Duration::from_secs(5);
/// The age is saved whenever this share of a certificate's lifetime has passed: about hourly by default.
const SAVES_PER_LIFETIME: u64 = 2000;
/// A token's certificate outlasts the token by this many seconds, so that a late `join` is told why it is refused.
const BEARER_GRACE: u64 = 24 * 3600;

/// This server's part of the authority.
pub(crate) struct Keeper {
    cluster: ClusterId,
    me: ServerId,
    node: Weak<Node>,
    level: watch::Receiver<Level>,
    path: PathBuf,
    state: Mutex<State>,
    /// The authorities and the age in milliseconds that are on disk. Held while the file is written.
    stored: tokio::sync::Mutex<Option<(Trust, u64)>>,
    news: Notify,
}

struct State {
    custodian: Custodian,
    invitations: Invitations,
    sightings: Sightings,
    /// The authorities that this server itself trusts.
    roots: String,
    is_current: bool,
}

impl Keeper {
    pub fn new(config: &Config, own: &Renewal, node: &Arc<Node>) -> Arc<Self> {
        let state = State {
            custodian: Custodian::new(store::load(config, own)),
            invitations: Invitations::default(),
            sightings: Sightings::default(),
            roots: own.roots().into(),
            is_current: false,
        };
        Arc::new(Self {
            cluster: config.cluster_id(),
            me: config.server_id(),
            node: Arc::downgrade(node),
            level: node.level(),
            path: config.data.join(store::KEYS),
            state: Mutex::new(state),
            stored: tokio::sync::Mutex::default(),
            news: Notify::new(),
        })
    }

    fn is_enabled(&self) -> bool {
        *self.level.borrow() >= Level::LOWEST
    }

    fn bulletin(&self) -> Option<Bulletin> {
        self.state.lock().custodian.bulletin(now()).filter(|_| self.is_enabled())
    }

    pub fn connected(self: &Arc<Self>, link: &Link) {
        self.state.lock().sightings.connected(link);
        // A command may end before its first report.
        let (keeper, link) = (Arc::clone(self), link.clone());
        tokio::spawn(async move { keeper.see(&link) });
    }

    /// Has a connection's key recorded, if the cluster does not know its holder's. A server that is behind might accept a
    /// certificate that was newly made with a retired key.
    fn see(&self, link: &Link) {
        let is_current = self.state.lock().is_current;
        if let Some(key) = link.peer_key().filter(|_| is_current && link.is_open()) {
            records::propose(&self.node, KeyRecord::Seen { holder: link.peer().into(), key });
        }
    }

    pub fn disconnected(&self, link: &Link) {
        self.state.lock().sightings.disconnected(link);
    }

    /// Answers a request that its sender may make, and describes the change that it has caused.
    pub async fn answer(&self, link: &Link, request: Request) -> (Answer, Option<Audit>) {
        let from = Holder::from(link.peer());
        if let Request::Poll(report) | Request::Exchange(_, report) = &request {
            self.state.lock().sightings.reported(from, Some(link), *report);
            self.see(link);
        }
        let is_current = self.state.lock().is_current;
        let unaudited = |answer| Ok((answer, None));
        let result = match (request, self.bulletin()) {
            (Request::Exchange(custody, _), _) => unaudited(self.exchange(from, *custody)),
            _ if !is_current => unaudited(Answer::Unavailable),
            (Request::Survey, bulletin) => unaudited(Answer::Survey {
                bulletin,
                sightings: self.state.lock().sightings.all(Holder::Metadata(self.me), link),
            }),
            (Request::Import(key), None) => self.import(key).await,
            (_, None) => unaudited(Answer::NoKey),
            (Request::Import(_), Some(_)) => unaudited(Answer::Done),
            (Request::Poll(_), Some(Bulletin { trust, age })) => {
                unaudited(Answer::Bulletin(Bulletin { trust: retired::for_holder(trust, from), age }))
            }
            (Request::Renew(application), _) => self.grant(from, &application, None).await,
            (Request::Issue { holder, application }, _) => {
                self.grant(holder, &application, Some(Audit::CertificateIssued { holder })).await
            }
            (Request::Change { version, change }, _) => self.change(version, change).await,
            (Request::Invite { invitation, lifetime, application }, Some(bulletin)) => {
                self.invite(invitation, bulletin.age, lifetime, &application)
            }
            (Request::Join(application), _) => Ok(self.join(link, &application).await),
            (Request::Departure { host, roster }, Some(bulletin)) => {
                unaudited(if self.has_ended(host, roster, &bulletin.trust) {
                    Answer::Done
                } else {
                    Answer::Unavailable
                })
            }
        };
        result.unwrap_or_else(|reason| (Answer::Refused(reason), None))
    }

    /// Issues a certificate and a key for a client in this process.
    pub async fn issue(&self, holder: Holder) -> Result<Issued, String> {
        let applicant = Applicant::new().map_err(|error| error.to_string())?;
        let certified = self.certify_recorded(holder, &applicant.application()).await?;
        Ok(applicant.complete(certified.ok_or("shard 0 has not recorded its key")?))
    }

    async fn grant(
        &self,
        holder: Holder,
        application: &Application,
        audit: Option<Audit>,
    ) -> Result<(Answer, Option<Audit>), String> {
        let certified = self.certify_recorded(holder, application).await?;
        Ok(certified.map_or((Answer::Unavailable, None), |new| (Answer::Certified(new), audit)))
    }

    /// `None` if shard 0 does not record the key in time.
    async fn certify_recorded(&self, holder: Holder, application: &Application) -> Result<Option<Certified>, String> {
        let certified = self.certify(holder, application)?;
        let generation = Trust::parse_roots(&certified.roots).0;
        let record = KeyRecord::Certified { holder, key: ca::key_id(application), generation };
        Ok(records::commit(&self.node, record).await.then_some(certified))
    }

    fn certify(&self, holder: Holder, application: &Application) -> Result<Certified, String> {
        let validity = self.state.lock().custodian.validity(now(), holder, application.wall);
        self.sign(holder, application, validity)
    }

    fn sign(&self, holder: Holder, application: &Application, validity: Option<Validity>) -> Result<Certified, String> {
        let (certificate, key, roots) = {
            let custodian = &self.state.lock().custodian;
            let ((certificate, key), trust) =
                custodian.signer(holder).zip(custodian.trust()).ok_or("no signing key")?;
            (certificate.to_owned(), key.clone(), retired::for_holder(trust.clone(), holder).roots())
        };
        let signed = Authority::open(self.cluster, certificate, &key.0)
            .and_then(|authority| authority.sign(holder.into(), &application.public_key, validity));
        Ok(Certified { certificate: signed.map_err(|error| error.to_string())?, roots })
    }

    fn invite(
        &self,
        invitation: Invitation,
        age: u64,
        seconds: u64,
        application: &Application,
    ) -> Result<(Answer, Option<Audit>), String> {
        let holder = invitation.holder;
        let bearer = self.state.lock().invitations.add(now(), ca::key_id(application).bearer(), invitation, seconds)?;
        let validity = Validity { issued: age, lifetime: seconds + BEARER_GRACE, wall: application.wall };
        let audit = Audit::TokenCreated { holder, seconds };
        Ok((Answer::Certified(self.sign(bearer, application, Some(validity))?), Some(audit)))
    }

    async fn join(&self, link: &Link, application: &Application) -> (Answer, Option<Audit>) {
        let redeemed = self.state.lock().invitations.redeem(now(), link.peer().into(), &application.public_key);
        let invitation = match redeemed {
            Ok(invitation) => invitation,
            Err(reason) => return (Answer::Refused(reason.into()), None),
        };
        match self.certify_recorded(invitation.holder, application).await {
            Ok(None) => (Answer::Unavailable, None),
            Ok(Some(certified)) => {
                let audit = Audit::TokenUsed { holder: invitation.holder, address: link.remote().to_string() };
                (Answer::Joined(invitation, certified), Some(audit))
            }
            Err(reason) => (Answer::Refused(reason), None),
        }
    }

    async fn import(&self, key: Secret) -> Result<(Answer, Option<Audit>), String> {
        if !self.is_enabled() {
            return Err("the cluster has not formed yet, or its upgrade is not finalized; see `holdfast status`".into());
        }
        let roots = self.state.lock().roots.clone();
        Authority::open(self.cluster, roots.clone(), &key.0).map_err(|error| error.to_string())?;
        self.commit(|_| Ok(Custodian::first(&roots, key))).await?;
        Ok(ca_changed("the metadata servers were given the signing key".into()))
    }

    async fn change(&self, version: u64, change: Change) -> Result<(Answer, Option<Audit>), String> {
        if let Change::Announce { certificate, key } = &change {
            Authority::open(self.cluster, certificate.clone(), &key.0).map_err(|error| error.to_string())?;
        }
        let is_lifetime = matches!(change, Change::Lifetime(_));
        let changed = |own: &Custodian| Ok(retirement::keep_departed(own.trust(), own.changed(version, change)?));
        let trust = self.commit(changed).await?;
        Ok(ca_changed(match trust.phase {
            _ if is_lifetime => format!("servers' certificates now last {} s", trust.lifetime),
            Phase::Announced => "the rotation of the certificate authority has begun".into(),
            Phase::Issuing => "the new certificate authority signs for clients".into(),
            Phase::Switching => "the new certificate authority signs for servers".into(),
            Phase::Settled => "the old certificate authority is no longer trusted".into(),
        }))
    }

    /// Whether a departed host's keys have ended, and every running server knows that.
    fn has_ended(&self, host: u64, roster: LogIndex, trust: &Trust) -> bool {
        let Some(node) = self.node.upgrade() else { return false };
        let facts = node.ask(|core| core.key_facts().filter(|_| core.roster_version() >= roster));
        let state = self.state.lock();
        facts.is_some_and(|facts| !facts.is_pending(host, &retired::read(&trust.current)))
            && state.roots == trust.roots()
            && state.sightings.have_followed(trust.generation)
    }

    /// Has shard 0 record this server's key and the signing key. The server renews its own certificate without waiting
    /// for that, because it may need one to reach the others.
    fn record_own(&self, own: &Renewal, generation: u64) {
        if let Some(key) = own.key_id() {
            records::propose(&self.node, KeyRecord::Certified { holder: Holder::Metadata(self.me), key, generation });
        }
        let signing = self.state.lock().custodian.custody(now()).signing;
        if let Some(key) = signing.and_then(|signing| ca::key_id_of(&signing.key.0)) {
            records::propose(&self.node, KeyRecord::Authority(key));
        }
    }

    /// Takes the next step of a retirement, if this server leads and most voters have saved its authorities. `heard` has
    /// the authorities of the other members. Returns whether a further step may be due.
    async fn retire(&self, heard: &BTreeMap<ServerId, Trust>) -> Result<bool, String> {
        let Some(node) = self.node.upgrade() else { return Ok(false) };
        let Some((voters, facts)) = node.ask(|core| Some((core.led_voters()?, core.key_facts()?))) else {
            return Ok(false);
        };
        let Some(Bulletin { trust, .. }) = self.bulletin() else { return Ok(false) };
        let Some(step) = facts.step(&retired::read(&trust.current), trust.generation) else {
            return Ok(!facts.departing.is_empty());
        };
        let reports = self.state.lock().sightings.servers();
        let has_saved = |id: &&ServerId| {
            let is_same = **id == self.me || heard.get(*id) == Some(&trust);
            let report = reports.get(&Holder::Metadata(**id));
            is_same && report.is_some_and(|report| report.generation == trust.generation && report.saved)
        };
        if voters.iter().filter(has_saved).count() <= voters.len() / 2 {
            return Ok(true);
        }
        let is_last = matches!(step, RetirementStep::Retire(_));
        let changed = |own: &Custodian| {
            let signing = own.custody(now()).signing.filter(|signing| signing.trust == trust);
            let signing = signing.ok_or("the authority has just changed")?;
            retirement::after(self.cluster, signing, step).map_err(|error| error.to_string())
        };
        self.commit(changed).await?;
        if is_last {
            let message = "the signing key was replaced, because a host has left or was removed".into();
            node.tell(Input::Audited { from: Caller::Server(self.me), change: Audit::AuthorityChanged { message } });
        }
        Ok(true)
    }

    /// Makes a change durable, and only then visible.
    async fn commit(&self, change: impl FnOnce(&Custodian) -> Result<Signing, String>) -> Result<Trust, String> {
        let mut stored = self.stored.lock().await;
        let (trust, custody) = {
            let custodian = &self.state.lock().custodian;
            let signing = change(custodian)?;
            (signing.trust.clone(), Custody { signing: Some(signing), ..custodian.custody(now()) })
        };
        store::save(self.path.clone(), &custody).await?;
        *stored = Some((trust.clone(), custody.age_ms));
        self.merge(custody);
        Ok(trust)
    }

    fn merge(&self, custody: Custody) {
        if self.state.lock().custodian.merge(now(), custody) {
            self.news.notify_one();
        }
    }

    /// What the other metadata servers may have. Call this before looking up who they are.
    fn shareable(&self) -> Custody {
        let custody = self.state.lock().custodian.custody(now());
        let has_leader = self.node.upgrade().is_some_and(|node| node.leader().is_some());
        Custody { signing: custody.signing.filter(|_| has_leader && self.is_enabled()), ..custody }
    }

    fn exchange(&self, from: Holder, theirs: Custody) -> Answer {
        let own = self.shareable();
        let members = self.node.upgrade().map(|node| node.members()).unwrap_or_default();
        if !members.iter().any(|(id, _)| Holder::Metadata(*id) == from) {
            return Answer::Unavailable;
        }
        self.merge(theirs);
        Answer::Custody(Box::new(own))
    }

    /// Runs rounds until it is aborted. `observe` gets the input of the health model.
    pub async fn run(self: Arc<Self>, mut own: Renewal, observe: impl Fn(Certificates)) {
        let mut report = own.report();
        loop {
            let (is_current, heard) = self.hear_members(report).await;
            let mut is_retiring = false;
            let mut pause = PAUSE_KEYLESS;
            let mut kept = Ok(());
            if let Some(bulletin) = self.bulletin() {
                pause = renewal::pause(&bulletin.trust);
                kept = self.save().await;
                let sign = |request| match request {
                    Request::Renew(application) => {
                        std::future::ready(self.certify(Holder::Metadata(self.me), &application))
                    }
                    _ => unreachable!("a renewal asks for nothing else"),
                };
                let followed = own.follow(&bulletin, sign).await;
                if is_current {
                    self.record_own(&own, bulletin.trust.generation);
                }
                let stepped =
                    self.retire(&heard).await.map_err(|error| format!("cannot replace the signing key: {error}"));
                is_retiring = stepped == Ok(true);
                own.note(kept.clone().and(followed).and(stepped.map(drop)));
            }
            let before =
                std::mem::replace(&mut report, Report { saved: own.report().saved && kept.is_ok(), ..own.report() });
            let servers = {
                let mut state = self.state.lock();
                state.roots = own.roots().into();
                state.sightings.reported(Holder::Metadata(self.me), None, report);
                state.sightings.servers()
            };
            if let Some(bulletin) = self.bulletin() {
                observe((bulletin, servers));
            }
            let pause = if is_current && before == report && !is_retiring { pause } else { PAUSE_BEHIND };
            let _ = tokio::time::timeout(pause, self.news.notified()).await;
        }
    }

    /// Exchanges custody with the other members. Returns whether this server is current, and their authorities.
    async fn hear_members(&self, report: Report) -> (bool, BTreeMap<ServerId, Trust>) {
        let mut heard = BTreeMap::new();
        let own = self.shareable();
        let (leader, members) = self.node.upgrade().map(|node| (node.leader(), node.members())).unwrap_or_default();
        let mut is_current = leader == Some(self.me);
        for (id, peer) in members {
            if let Some(Answer::Custody(theirs)) =
                renewal::ask(&peer, Request::Exchange(Box::new(own.clone()), report)).await
            {
                // A member shares keys only once the gate is open. A server that has yet to apply that cannot use them.
                let is_behind = theirs.signing.is_some() && !self.is_enabled();
                heard.extend(theirs.signing.as_ref().map(|signing| (id, signing.trust.clone())));
                self.merge(*theirs);
                is_current |= leader == Some(id) && !is_behind;
            }
        }
        let mut state = self.state.lock();
        state.custodian.count(now(), is_current && self.is_enabled());
        state.is_current = is_current;
        (is_current, heard)
    }

    /// Saves the custody if the file is outdated.
    async fn save(&self) -> Result<(), String> {
        let mut stored = self.stored.lock().await;
        let custody = self.state.lock().custodian.custody(now());
        let Some(trust) = custody.signing.as_ref().map(|signing| signing.trust.clone()) else { return Ok(()) };
        let step_ms = (trust.lifetime / SAVES_PER_LIFETIME).max(1) * 1000;
        if stored.as_ref().is_none_or(|(saved, age_ms)| *saved != trust || custody.age_ms >= age_ms + step_ms) {
            store::save(self.path.clone(), &custody).await?;
            *stored = Some((trust, custody.age_ms));
        }
        Ok(())
    }
}

fn ca_changed(message: String) -> (Answer, Option<Audit>) {
    (Answer::Done, Some(Audit::AuthorityChanged { message }))
}
