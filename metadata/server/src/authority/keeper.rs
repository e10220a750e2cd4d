//! Answers requests about certificates, and runs the rounds in which metadata servers exchange keys and age.

use super::sightings::Sightings;
use super::store;
use crate::compat;
use crate::config::Config;
use crate::node::{Node, now};
use holdfast_metadata_core::Audit;
use holdfast_metadata_core::authority::{Custodian, Invitations};
use holdfast_metadata_core::health::Certificates;
use holdfast_rpc::Link;
use holdfast_rpc::ca::{self, Applicant, Authority, Issued};
use holdfast_rpc::renewal::{self, Renewal};
use holdfast_types::{ClusterId, ServerId};
use holdfast_wire::authority::{
    Application, AuthorityAnswer as Answer, AuthorityRequest as Request, Bulletin, Certified, Change, Custody, Holder,
    Invitation, Phase, Report, Secret, Signing, Trust, Validity,
};
use holdfast_wire::level::Level;
use parking_lot::Mutex;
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
        compat::may_sign(*self.level.borrow())
    }

    fn bulletin(&self) -> Option<Bulletin> {
        self.state.lock().custodian.bulletin(now()).filter(|_| self.is_enabled())
    }

    pub fn connected(&self, link: &Link) {
        self.state.lock().sightings.connected(link);
    }

    pub fn disconnected(&self, link: &Link) {
        self.state.lock().sightings.disconnected(link);
    }

    /// Answers a request that its sender may make, and describes the change that it has caused.
    pub async fn answer(&self, link: &Link, request: Request) -> (Answer, Option<Audit>) {
        let from = Holder::from(link.peer());
        if let Request::Poll(report) | Request::Exchange(_, report) = &request {
            self.state.lock().sightings.reported(from, Some(link), *report);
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
            (Request::Poll(_), Some(bulletin)) => unaudited(Answer::Bulletin(bulletin)),
            (Request::Renew(application), _) => {
                self.certify(from, &application).map(|new| (Answer::Certified(new), None))
            }
            (Request::Issue { holder, application }, _) => self
                .certify(holder, &application)
                .map(|new| (Answer::Certified(new), Some(Audit::CertificateIssued { holder }))),
            (Request::Change { version, change }, _) => self.change(version, change).await,
            (Request::Invite { invitation, lifetime, application }, Some(bulletin)) => {
                self.invite(invitation, bulletin.age, lifetime, &application)
            }
            (Request::Join(application), _) => Ok(self.join(link, &application)),
        };
        result.unwrap_or_else(|reason| (Answer::Refused(reason), None))
    }

    /// Issues a certificate and a key for a client in this process.
    pub fn issue(&self, holder: Holder) -> Result<Issued, String> {
        let applicant = Applicant::new().map_err(|error| error.to_string())?;
        let certified = self.certify(holder, &applicant.application())?;
        Ok(applicant.complete(certified))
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
            (certificate.to_owned(), key.clone(), trust.roots())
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
        let random = ca::random().map_err(|error| error.to_string())?;
        let bearer = self.state.lock().invitations.add(now(), random as u64, invitation, seconds)?;
        let validity = Validity { issued: age, lifetime: seconds + BEARER_GRACE, wall: application.wall };
        let audit = Audit::TokenCreated { holder, seconds };
        Ok((Answer::Certified(self.sign(bearer, application, Some(validity))?), Some(audit)))
    }

    fn join(&self, link: &Link, application: &Application) -> (Answer, Option<Audit>) {
        let redeemed = self.state.lock().invitations.redeem(now(), link.peer().into(), &application.public_key);
        let joined =
            redeemed.map_err(str::to_owned).and_then(|found| Ok((self.certify(found.holder, application)?, found)));
        match joined {
            Ok((certified, invitation)) => {
                let audit = Audit::TokenUsed { holder: invitation.holder, address: link.remote().to_string() };
                (Answer::Joined(invitation, certified), Some(audit))
            }
            Err(reason) => (Answer::Refused(reason), None),
        }
    }

    async fn import(&self, key: Secret) -> Result<(Answer, Option<Audit>), String> {
        compat::require_signing(*self.level.borrow()).map_err(|error| error.to_string())?;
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
        let trust = self.commit(|custodian| custodian.changed(version, change)).await?;
        Ok(ca_changed(match trust.phase {
            _ if is_lifetime => format!("servers' certificates now last {} s", trust.lifetime),
            Phase::Announced => "the rotation of the certificate authority has begun".into(),
            Phase::Issuing => "the new certificate authority signs for clients".into(),
            Phase::Switching => "the new certificate authority signs for servers".into(),
            Phase::Settled => "the old certificate authority is no longer trusted".into(),
        }))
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
            let is_current = self.hear_members(report).await;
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
                own.note(kept.clone().and(followed));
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
            let pause = if is_current && before == report { pause } else { PAUSE_BEHIND };
            let _ = tokio::time::timeout(pause, self.news.notified()).await;
        }
    }

    /// Exchanges custody with the other members. Returns whether this server is current.
    async fn hear_members(&self, report: Report) -> bool {
        let own = self.shareable();
        let (leader, members) = self.node.upgrade().map(|node| (node.leader(), node.members())).unwrap_or_default();
        let mut is_current = leader == Some(self.me);
        for (id, peer) in members {
            if let Some(Answer::Custody(theirs)) =
                renewal::ask(&peer, Request::Exchange(Box::new(own.clone()), report)).await
            {
                // A member shares keys only from level 2. A server that has yet to apply that level cannot use them.
                let is_behind = theirs.signing.is_some() && !self.is_enabled();
                self.merge(*theirs);
                is_current |= leader == Some(id) && !is_behind;
            }
        }
        let mut state = self.state.lock();
        state.custodian.count(now(), is_current && self.is_enabled());
        state.is_current = is_current;
        is_current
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
