//! Turns each message on the control transport into an [`Arrival`] for the node. Runs on the connections' tasks.

use crate::authority::Keeper;
use crate::check::Checks;
use crate::metrics::Metrics;
use crate::mounts::Mounts;
use crate::node::{Arrival, Inlet};
use crate::snapshots::Snapshots;
use holdfast_metadata_core::{Caller, Input, MetadataCore};
use holdfast_rpc::{Handler, Incoming, Link, PeerIdentity, Refusal, Responder, Role};
use holdfast_types::{NodeId, ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::codec;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::kind::Kind;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Envelope, Request};
use holdfast_wire::upgrade::{IgnoredSettings, ServerUpgrade};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// Gives requests and peers' messages to the node.
pub struct Service {
    /// The node's inbox.
    pub inlet: Inlet,
    /// The certificate authority.
    pub keeper: Arc<Keeper>,
    /// Checks of this server's tables.
    pub checks: Checks,
    /// Tables held for backups.
    pub snapshots: Snapshots,
    /// The builds of mounts.
    pub mounts: Mounts,
    /// The feature level that this server has applied.
    pub level: watch::Receiver<Level>,
    /// Set once a setting is found to have no effect.
    pub ignored: Arc<OnceLock<IgnoredSettings>>,
    /// What this server has counted.
    pub metrics: Arc<Metrics>,
}

fn caller(peer: &PeerIdentity) -> Caller {
    match peer.role {
        Role::Metadata => Caller::Server(ServerId(peer.id)),
        Role::Storage => Caller::Storage(NodeId(peer.id)),
        Role::Client => Caller::Client,
        Role::Admin => Caller::Admin,
    }
}

impl Service {
    /// Answers from the core's state, inside the event loop.
    fn ask(&self, respond: Responder, question: impl FnOnce(&MetadataCore) -> AdminAnswer + Send + 'static) {
        self.inlet.send(Arrival::Question(Box::new(question), respond));
    }

    /// Serves an admin request, mostly outside the event loop.
    fn administer(&self, from: &PeerIdentity, request: AdminRequest, respond: Responder) {
        let answer = match request {
            AdminRequest::UpgradeStatus => {
                let (level, mounts) = (*self.level.borrow(), self.mounts.list());
                let extensions = self.ignored.get().into_iter().fold(Extensions::default(), Extensions::with);
                AdminAnswer::Upgrade(ServerUpgrade { level, mounts, extensions })
            }
            AdminRequest::ReportMount(report) => {
                self.mounts.reported(respond.link().id(), &report);
                AdminAnswer::Noted
            }
            AdminRequest::ReportPaths(report) => {
                self.inlet.send(Arrival::Input(Input::Paths { from: caller(from), report }));
                AdminAnswer::Noted
            }
            AdminRequest::ReportDisks(reports) if from.role == Role::Storage => {
                self.inlet.send(Arrival::Input(Input::Disks { from: NodeId(from.id), reports }));
                AdminAnswer::Noted
            }
            AdminRequest::ReportDisks(_) => AdminAnswer::Refused("only a storage node reports on disks".into()),
            AdminRequest::Admission => {
                return self.ask(respond, |core| AdminAnswer::Admission { waiting: core.waiting() });
            }
            AdminRequest::Findings => return self.ask(respond, |core| AdminAnswer::Findings(core.own_findings())),
            AdminRequest::Usage { name } => {
                return self.ask(respond, move |core| AdminAnswer::Usage {
                    volumes: core.usage(name.as_deref()),
                    current: core.leads(ShardId::VOLUMES),
                });
            }
            AdminRequest::Authority(request) if from.role == Role::Admin || request.is_for_anyone() => {
                let keeper = Arc::clone(&self.keeper);
                return drop(tokio::spawn(async move {
                    let (answer, audit) = keeper.answer(&respond.link(), request).await;
                    audit.into_iter().for_each(|(code, _, message)| tracing::info!(code, "{message}"));
                    respond.send(codec::encode(&AdminAnswer::Authority(answer)), bytes::Bytes::new());
                }));
            }
            AdminRequest::Authority(_) => AdminAnswer::Refused("this needs the administrator's certificate".into()),
            _ if from.role != Role::Admin => {
                AdminAnswer::Refused("this needs the administrator's certificate (admin/cert.pem)".into())
            }
            AdminRequest::Proceed { without } => {
                self.inlet.send(Arrival::Input(Input::Proceed { without }));
                AdminAnswer::Noted
            }
            AdminRequest::Traffic => AdminAnswer::Traffic(Box::new(self.metrics.traffic())),
            AdminRequest::Events { after } => {
                return self.ask(respond, move |core| AdminAnswer::Events(core.events(after)));
            }
            AdminRequest::CheckBegin => self.checks.begin(),
            AdminRequest::CheckPoll { check } => self.checks.poll(check),
            AdminRequest::BackupBegin { at_least } => self.snapshots.begin(at_least),
            AdminRequest::BackupJoin { backup, at_least } => self.snapshots.join(backup, at_least),
            AdminRequest::BackupEnd { backup } => self.snapshots.end(backup),
            // These read the disk, which must not block a connection's task.
            AdminRequest::BackupRows { backup, shard, after } => {
                let snapshots = self.snapshots.clone();
                return in_the_background(respond, move || snapshots.rows(backup, shard, after));
            }
            AdminRequest::ListFiles { after, limit } => {
                let checks = self.checks.clone();
                return in_the_background(respond, move || checks.files(after, limit));
            }
            AdminRequest::ServerStatus
            | AdminRequest::ListChunks { .. }
            | AdminRequest::HeldMap
            | AdminRequest::ScrubStatus
            | AdminRequest::ScrubNow => {
                AdminAnswer::Refused("this request is for a storage node, but was sent to a metadata server".into())
            }
        };
        respond.send(codec::encode(&answer), bytes::Bytes::new());
    }
}

fn unsupported(from: &PeerIdentity, error: &codec::CodecError, respond: Responder) {
    tracing::warn!(%from, build = %respond.link().build(), %error, "cannot decode a request");
    respond.refuse(Refusal::Unsupported);
}

fn in_the_background(respond: Responder, answer: impl FnOnce() -> AdminAnswer + Send + 'static) {
    tokio::task::spawn_blocking(move || respond.send(codec::encode(&answer()), bytes::Bytes::new()));
}

impl Handler for Service {
    fn connected(&self, from: &PeerIdentity, link: &Link) {
        self.keeper.connected(link);
        if matches!(from.role, Role::Metadata | Role::Storage) {
            let (build, level) = (link.build(), *self.level.borrow());
            if !build.speaks(level) {
                tracing::error!(%from, %build, %level, "peer is too old for the cluster's feature level and is ignored; upgrade it");
            }
            self.inlet.send(Arrival::Input(Input::Connected { from: caller(from), build }));
        }
    }

    fn handle(&self, from: &PeerIdentity, request: Incoming, respond: Responder) {
        let arrival = match Kind::from_u16(request.kind) {
            Some(Kind::Metadata) => match codec::decode::<Envelope>(&request.message) {
                Ok(envelope) => {
                    if matches!(envelope.request, Request::Attach { .. } | Request::Resume(_) | Request::Renew { .. }) {
                        self.mounts.renewed(envelope.session, request.link.id(), request.link.build());
                    }
                    let (envelope, arrived) = (Box::new(envelope), std::time::Instant::now());
                    let Incoming { deadline, trace, .. } = request;
                    Arrival::Request { from: caller(from), envelope, arrived, deadline, respond, trace }
                }
                Err(error) => return unsupported(from, &error, respond),
            },
            Some(Kind::Admin) => match codec::decode::<AdminRequest>(&request.message) {
                Ok(AdminRequest::ServerStatus) => Arrival::Status(respond),
                Ok(request) => return self.administer(from, request, respond),
                Err(error) => return unsupported(from, &error, respond),
            },
            Some(Kind::Chunk | Kind::Group | Kind::Peer | Kind::Locate | Kind::Probe) | None => {
                return respond.refuse(Refusal::Unsupported);
            }
        };
        self.inlet.send(arrival);
    }

    fn disconnected(&self, _: &PeerIdentity, link: &Link) {
        self.keeper.disconnected(link);
    }

    fn one_way(&self, from: &PeerIdentity, message: Incoming) {
        if message.kind != Kind::Peer as u16 || from.role != Role::Metadata {
            return tracing::warn!(%from, kind = message.kind, "ignoring a one-way message of an unexpected kind");
        }
        match codec::decode(&message.message) {
            Ok(decoded) => self.inlet.send(Arrival::Peer(ServerId(from.id), decoded, message.trace)),
            Err(error) => tracing::warn!(%from, %error, "cannot decode a peer's message"),
        }
    }
}
