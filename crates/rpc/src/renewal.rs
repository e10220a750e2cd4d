//! Keeps a process's certificate and authorities up to date while it runs.
//!
//! ```text
//! report ──▶ metadata server ──bulletin──▶ follow ──application──▶ metadata server ──certificate──▶ install, save
//! ```
//! * A process only ever uses a certificate that its own authorities accept.
//! * It never returns to an older generation of authorities.
//! * A server makes a new key for each certificate. A client keeps its key, and changes certificate only in a rotation.

use crate::ca::{self, Applicant, Issued};
use crate::error::{ConnectError, IdentityError, RpcError};
use crate::files::Files;
use crate::identity::Identity;
use crate::peer::Peer;
use crate::timers::{IDLE_BEAT, next_beat};
use crate::vault::Vault;
use bytes::Bytes;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest, Bulletin, Certified, Holder, Phase, Report, Trust};
use holdfast_wire::control::ControlMessage;
use holdfast_wire::kind::Kind;
use holdfast_wire::retirement::KeyId;
use std::path::PathBuf;
use std::time::Duration;

/// The pause between polls, and so the time that a process may take to notice a rotation.
const PAUSE: Duration = IDLE_BEAT.saturating_mul(2);
/// The pause before the first poll, during a rotation, and with short lifetimes.
const PAUSE_SHORT: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(2);

/// A process's certificate, from its start on.
pub struct Renewal {
    identity: Identity,
    vault: Vault,
    held: Issued,
    by_next: bool,
    saved: bool,
    /// The last problem that was logged, so that it is logged once.
    problem: Option<String>,
}

impl Renewal {
    /// Loads a client's files.
    ///
    /// # Errors
    /// As [`Identity::load`].
    pub fn of_client(files: Files) -> Result<Self, IdentityError> {
        let identity = Identity::load(&files.certificate, &files.key, &files.authority)?;
        let held = Issued::read(&files)?;
        Ok(Self { identity, vault: Vault::of_client(files), held, by_next: false, saved: true, problem: None })
    }

    /// Loads a server's files, and then its last renewal from beside them or from one of `copies`.
    ///
    /// # Errors
    /// As [`Identity::load`].
    pub fn of_server(files: Files, copies: Vec<PathBuf>) -> Result<Self, IdentityError> {
        let mut renewal = Self::of_client(files.clone())?;
        let (vault, found) = Vault::of_server(files, copies)?;
        for copy in found {
            match renewal.adopt(copy) {
                Ok(()) => break,
                Err(error) => tracing::warn!(%error, "ignoring a damaged copy of the renewed certificate"),
            }
        }
        renewal.identity.set_age(renewal.held.validity().map_or(0, |validity| validity.issued));
        Ok(Self { vault, saved: true, ..renewal })
    }

    /// Restricts a server's copies to these, such as those on the disks that have opened.
    pub fn keep_in(&mut self, copies: Vec<PathBuf>) {
        self.vault.keep_in(copies);
    }

    /// The identity, which every renewal updates.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The text of the authorities that the process trusts.
    pub fn roots(&self) -> &str {
        &self.held.authority
    }

    /// The key of its certificate.
    pub fn key_id(&self) -> Option<KeyId> {
        self.held.key_id()
    }

    /// What the process tells the metadata servers.
    pub fn report(&self) -> Report {
        let Self { held, by_next, saved, .. } = self;
        Report { generation: held.generation(), by_next: *by_next, saved: *saved, validity: held.validity() }
    }

    /// Follows a bulletin. `sign` is asked for a certificate if one is due.
    ///
    /// # Errors
    /// What is not up to date or not saved. The next call tries again.
    pub async fn follow<F: Future<Output = Result<Certified, String>>>(
        &mut self,
        bulletin: &Bulletin,
        sign: impl FnOnce(AuthorityRequest) -> F,
    ) -> Result<(), String> {
        let Bulletin { trust, age } = bulletin;
        if trust.generation < self.held.generation() {
            return Ok(());
        }
        self.identity.set_age(*age);
        self.follow_roots(trust).await;
        let renewed = match self.applicant(bulletin) {
            Ok(None) => Ok(()),
            Ok(Some(applicant)) => match sign(AuthorityRequest::Renew(applicant.application())).await {
                Ok(certified) => self.install(applicant.complete(certified)),
                Err(reason) => Err(reason),
            },
            Err(error) => Err(error.to_string()),
        };
        self.by_next = trust.next.as_ref().is_some_and(|next| self.held.is_signed_by(next));
        if !self.saved {
            self.vault.save(&self.held).await.map_err(|error| format!("cannot save the new certificates: {error}"))?;
            self.saved = true;
        }
        renewed.map_err(|reason| format!("cannot renew the certificate: {reason}"))
    }

    async fn follow_roots(&mut self, trust: &Trust) {
        let roots = trust.roots();
        let holder = Holder::from(self.identity.me());
        let is_current = |issued: &Issued| issued.authority == roots && issued.is_signed_by(trust.signer(holder));
        if self.saved && is_current(&self.held) {
            return;
        }
        // Another process that shares the files, or an operator, may have updated them.
        if !holder.is_server()
            && let Ok(configured) = self.vault.configured().await
            && is_current(&configured)
            && self.adopt(configured).is_ok()
        {
            self.saved = true;
        } else if self.held.authority != roots {
            // This fails if the certificate's authority was dropped. The new certificate then brings the roots.
            let _ = self.adopt(Issued { authority: roots, ..self.held.clone() });
        }
    }

    /// The key to have signed, if a certificate is due.
    fn applicant(&self, Bulletin { trust, age }: &Bulletin) -> Result<Option<Applicant>, IdentityError> {
        let holder = Holder::from(self.identity.me());
        let validity = self.held.validity();
        let wall = ca::wall_clock();
        let is_due = holder.is_server() && validity.is_none_or(|validity| validity.is_due(*age, wall, trust.lifetime));
        if !is_due && self.held.is_signed_by(trust.signer(holder)) {
            return Ok(None);
        }
        let key = if holder.is_server() { ca::new_key()?.serialize_pem() } else { self.held.key.clone() };
        Applicant::with_key(key, validity.map_or(wall, |validity| validity.next_wall(*age, wall))).map(Some)
    }

    fn install(&mut self, issued: Issued) -> Result<(), String> {
        if issued.generation() < self.held.generation() {
            return Err("the metadata server has outdated authorities".into());
        }
        self.adopt(issued).map_err(|error| error.to_string())?;
        tracing::info!(identity = %self.identity.me(), "certificate renewed");
        Ok(())
    }

    fn adopt(&mut self, issued: Issued) -> Result<(), IdentityError> {
        self.identity.replace(&issued.certificate, &issued.key, &issued.authority)?;
        self.held = issued;
        self.saved = false;
        Ok(())
    }

    /// Logs a problem, unless it is the same as last time.
    pub fn note(&mut self, outcome: Result<(), String>) {
        let problem = outcome.err();
        if let Some(problem) = problem.as_ref().filter(|_| problem != self.problem) {
            tracing::warn!(identity = %self.identity.me(), "{problem}");
        }
        self.problem = problem;
    }

    /// Polls the metadata servers until `servers` returns `None`. It opens a connection only if there is none.
    pub async fn run(mut self, servers: impl Fn() -> Option<Vec<Peer>> + Send) {
        let mut wait = PAUSE_SHORT;
        for round in 0.. {
            let due = if wait == PAUSE { next_beat(PAUSE) } else { tokio::time::Instant::now() + wait };
            tokio::time::sleep_until(due).await;
            let Some(servers) = servers() else { return };
            let outcome = match self.poll(&servers, round).await {
                Ok(Some((bulletin, server))) => {
                    wait = pause(&bulletin.trust);
                    let sign = |request| async move { certified(ask(server, request).await) };
                    self.follow(&bulletin, sign).await
                }
                // Servers that have just started have no bulletin yet.
                without => {
                    wait = PAUSE.min(wait * 2);
                    without.map(drop)
                }
            };
            self.note(outcome);
        }
    }

    /// Reports to every connected server, and returns the newest bulletin.
    async fn poll<'a>(&self, servers: &'a [Peer], round: usize) -> Result<Option<(Bulletin, &'a Peer)>, String> {
        if servers.iter().all(|server| server.build().is_none())
            && let Some(server) = servers.get(round % servers.len().max(1))
            && let Err(RpcError::Unreachable { source, .. }) =
                server.call(Kind::Probe as u16, Bytes::new(), Bytes::new(), DEADLINE).await
            && matches!(*source, ConnectError::Tls { .. })
        {
            let me = self.identity.me();
            let is_server = Holder::from(me).is_server();
            let command = if is_server {
                format!("ca issue {} {} --out new-certificate", me.role.name(), me.id)
            } else {
                "credential create".into()
            };
            return Err(format!(
                "{source}. If the certificate has expired or the authority was rotated, get new files with `holdfast admin \
                 {command}` and restart"
            ));
        }
        let mut newest: Option<(Bulletin, &Peer)> = None;
        for server in servers {
            if let Some(AuthorityAnswer::Bulletin(bulletin)) = ask(server, AuthorityRequest::Poll(self.report())).await
                && newest.as_ref().is_none_or(|(known, _)| *known < bulletin)
            {
                newest = Some((bulletin, server));
            }
        }
        Ok(newest)
    }
}

/// The pause between two looks at the authorities. It leaves many attempts before a certificate expires.
pub fn pause(trust: &Trust) -> Duration {
    if trust.phase == Phase::Settled {
        (Duration::from_secs(trust.lifetime) / 60).clamp(PAUSE_SHORT, PAUSE)
    } else {
        PAUSE_SHORT
    }
}

/// Asks a metadata server, if it is connected.
pub async fn ask(server: &Peer, request: AuthorityRequest) -> Option<AuthorityAnswer> {
    server.build()?;
    let message = AdminRequest::Authority(request).encode();
    match AdminAnswer::decode(&server.call(Kind::Admin as u16, message, Bytes::new(), DEADLINE).await.ok()?.message)
        .ok()?
    {
        AdminAnswer::Authority(answer) => Some(answer),
        AdminAnswer::Refused(reason) => Some(AuthorityAnswer::Refused(reason)),
        _ => None,
    }
}

/// The certificate in an answer.
///
/// # Errors
/// Why there is none.
pub fn certified(answer: Option<AuthorityAnswer>) -> Result<Certified, String> {
    match answer {
        Some(AuthorityAnswer::Certified(certified)) => Ok(certified),
        Some(AuthorityAnswer::Refused(reason)) => Err(reason),
        _ => Err("no metadata server can sign it now".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::Authority;
    use crate::role::{PeerIdentity, Role};
    use holdfast_types::ClusterId;
    use holdfast_wire::authority::Validity;

    fn trust(generation: u64, phase: Phase, current: &Authority, next: Option<&Authority>) -> Trust {
        let current = current.certificate().into();
        let next = next.map(|next| next.certificate().into());
        Trust { generation, phase, version: generation, lifetime: 9000, current, next }
    }

    async fn follow(renewal: &mut Renewal, trust: Trust, age: u64, signer: &Authority) -> Result<(), String> {
        let me = renewal.identity().me();
        let roots = trust.roots();
        let sign = |request| async move {
            let AuthorityRequest::Renew(application) = request else { panic!("not a renewal") };
            let validity = Validity { issued: age, lifetime: 9000, wall: application.wall };
            let validity = Holder::from(me).is_server().then_some(validity);
            Ok(Certified { certificate: signer.sign(me, &application.public_key, validity).expect("signed"), roots })
        };
        renewal.follow(&Bulletin { trust, age }, sign).await
    }

    #[tokio::test]
    async fn a_server_restarts_with_its_last_renewal_until_it_gets_new_files() {
        let folder = tempfile::tempdir().expect("a folder");
        let authority = Authority::create(ClusterId(1)).expect("made");
        let me = PeerIdentity { role: Role::Storage, id: 1 };
        authority.issue(me).expect("issued").write(folder.path()).expect("written");
        // A directory in the way stands for a read-only file system.
        std::fs::create_dir(folder.path().join("cert.renewed.pem")).expect("created");
        let start =
            || Renewal::of_server(Files::within(folder.path()), vec![folder.path().join("copy")]).expect("loaded");
        let mut running = start();
        for (age, issued) in [(5, 5), (3004, 5), (3005, 3005)] {
            let key = running.held.key.clone();
            follow(&mut running, trust(0, Phase::Settled, &authority, None), age, &authority).await.expect("followed");
            assert_eq!(start().report().validity.expect("it expires").issued, issued);
            assert_eq!(running.held.key == key, age != issued, "each certificate has a new key");
        }
        authority.issue(me).expect("issued").write(folder.path()).expect("written");
        assert_eq!(start().report().validity, None);
    }

    #[tokio::test]
    async fn a_client_follows_a_rotation_and_never_goes_back() {
        let folder = tempfile::tempdir().expect("a folder");
        let [old, new] = [(); 2].map(|()| Authority::create(ClusterId(1)).expect("made"));
        old.issue(PeerIdentity { role: Role::Client, id: 1 }).expect("issued").write(folder.path()).expect("written");
        let start = || Renewal::of_client(Files::within(folder.path())).expect("the files fit together");
        let mut first = start();
        let mut second = start();
        follow(&mut first, trust(1, Phase::Issuing, &old, Some(&new)), 0, &new).await.expect("followed");
        assert_eq!(first.report(), Report { generation: 1, by_next: true, saved: true, validity: None });
        follow(&mut second, trust(1, Phase::Issuing, &old, Some(&new)), 0, &new).await.expect("followed");
        assert!(second.held == first.held, "the second process takes the first one's certificate from the files");
        follow(&mut first, trust(2, Phase::Settled, &new, None), 0, &new).await.expect("followed");
        follow(&mut first, trust(0, Phase::Settled, &old, None), 0, &old).await.expect("ignored");
        let held = start().held;
        assert!(
            held.generation() == 2
                && held.is_signed_by(new.certificate())
                && !held.authority.contains(old.certificate())
        );
    }
}
