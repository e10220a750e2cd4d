//! Turns each message on the control transport into an [`Arrival`] for the node. Runs on the connections' tasks.
//!
//! The core authorizes every request, including those about this server itself.

use crate::authority::Keeper;
use crate::check::Checks;
use crate::directories::Register;
use crate::launches::Launches;
use crate::metrics::Metrics;
use crate::mounts::Mounts;
use crate::node::{self, Arrival, Desk, Inlet};
use crate::snapshots::Snapshots;
use holdfast_metadata_core::{Caller, Input, MetadataCore};
use holdfast_rpc::{Handler, Incoming, Link, PeerIdentity, Refusal, Responder, Role};
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest};
use holdfast_wire::codec;
use holdfast_wire::control::ControlMessage;
use holdfast_wire::encryption::DiskKeyRequest;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::kind::Kind;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::Envelope;
use holdfast_wire::shards::HeldShard;
use holdfast_wire::upgrade::ServerUpgrade;
use std::sync::Arc;
use tokio::sync::watch;

/// Gives requests and peers' messages to the node.
pub struct Service(pub Arc<Parts>);

/// What serves requests.
pub struct Parts {
    /// The node's inbox.
    pub inlet: Inlet,
    /// The certificate authority.
    pub keeper: Arc<Keeper>,
    /// Checks of this server's tables.
    pub checks: Checks,
    /// Tables held for backups.
    pub snapshots: Snapshots,
    /// The builds of mounts.
    pub mounts: Arc<Mounts>,
    /// How the servers were started.
    pub(crate) launches: Arc<Launches>,
    /// How the servers' directories are encrypted.
    pub(crate) register: Arc<Register>,
    /// This server's own directory.
    pub(crate) disk_keeper: Arc<holdfast_datadir::Keeper>,
    /// The feature level that this server has applied.
    pub level: watch::Receiver<Level>,
    /// What this server has counted.
    pub metrics: Arc<Metrics>,
    /// Runs what blocks. The loop also runs on threads outside the runtime.
    pub runtime: tokio::runtime::Handle,
}

impl Parts {
    fn in_the_background(&self, respond: Responder, answer: impl FnOnce() -> AdminAnswer + Send + 'static) {
        self.runtime.spawn_blocking(move || respond.send(answer().encode(), bytes::Bytes::new()));
    }

    /// Answers outside the loop, because signing takes a millisecond and a change waits for the disk.
    fn ask_keeper(&self, from: Caller, request: AuthorityRequest, respond: Responder) {
        let keeper = Arc::clone(&self.keeper);
        let inlet = self.inlet.clone();
        self.runtime.spawn(async move {
            let (answer, change) = keeper.answer(&respond.link(), request).await;
            if let Some(change) = change {
                inlet.send(Arrival::Input(Input::Audited { from, change }));
            } else if let AuthorityAnswer::Refused(reason) = &answer {
                inlet.send(Arrival::Input(Input::Refused { from, reason: reason.clone() }));
            }
            respond.send(AdminAnswer::Authority(answer).encode(), bytes::Bytes::new());
        });
    }

    fn about_disk_keys(&self, core: &MetadataCore, request: DiskKeyRequest, respond: Responder) {
        let answer = match request {
            DiskKeyRequest::Report(report) => {
                self.register.hear(respond.link().peer().into(), *report);
                AdminAnswer::Noted
            }
            DiskKeyRequest::List => AdminAnswer::Directories(self.register.all()),
            DiskKeyRequest::Unseal(seal) => {
                let pair = core.sealing_pairs().find(|pair| pair.public == seal.recipient);
                let secret = pair.and_then(|pair| holdfast_sealed::archive::shared_secret(pair, seal.sender));
                secret.map_or_else(
                    || AdminAnswer::Refused("it was not sealed with this cluster's key".into()),
                    AdminAnswer::Unsealed,
                )
            }
            DiskKeyRequest::Keys(action) => {
                let keeper = Arc::clone(&self.disk_keeper);
                return self.in_the_background(respond, move || keeper.act(action));
            }
        };
        respond.send(answer.encode(), bytes::Bytes::new());
    }

    fn noted(&self, input: Input) -> AdminAnswer {
        self.inlet.send(Arrival::Input(input));
        AdminAnswer::Noted
    }
}

impl Desk for Parts {
    fn refused(&self, link: &Link) {
        // It can get no new certificate, so a rotation must not wait for it.
        self.keeper.disconnected(link);
    }

    fn serve(&self, core: &MetadataCore, from: Caller, request: AdminRequest, respond: Responder) {
        let _runtime = self.runtime.enter();
        let answer = match request {
            AdminRequest::ServerStatus => AdminAnswer::Server(node::status(core)),
            AdminRequest::UpgradeStatus => {
                let level = core.level();
                let mounts = self.mounts.list();
                let extensions = Extensions::default().with(&HeldShard(core.shard())).with(&core.shard_list());
                AdminAnswer::Upgrade(ServerUpgrade { level, mounts, extensions })
            }
            AdminRequest::ReportMount(report) => {
                self.mounts.reported(respond.link().id(), &report);
                AdminAnswer::Noted
            }
            AdminRequest::ReportPaths(report) => self.noted(Input::Paths { from, report }),
            AdminRequest::ReportDisks(reports) => {
                self.noted(Input::Disks { from: NodeId(respond.link().peer().id), reports })
            }
            AdminRequest::ReportLaunches(launches) => {
                self.launches.hear(respond.link().peer().into(), launches);
                AdminAnswer::Noted
            }
            AdminRequest::Launches(servers) => AdminAnswer::Launches(self.launches.of(&servers)),
            AdminRequest::DiskKeys(request) => return self.about_disk_keys(core, request, respond),
            // The core has done all that these ask for.
            AdminRequest::Authorize { .. } | AdminRequest::ReportAudit(_) => AdminAnswer::Noted,
            AdminRequest::Admission => AdminAnswer::Admission { waiting: core.waiting() },
            AdminRequest::Findings => AdminAnswer::Findings(core.own_findings()),
            AdminRequest::Usage { name } => {
                AdminAnswer::Usage { volumes: core.usage(name.as_deref()), current: core.is_usage_current() }
            }
            AdminRequest::Authority(request) => return self.ask_keeper(from, request, respond),
            AdminRequest::Proceed { without } => self.noted(Input::Proceed { without }),
            AdminRequest::Traffic => AdminAnswer::Traffic(Box::new(self.metrics.traffic())),
            AdminRequest::Events { after } => AdminAnswer::Events(core.events(after)),
            AdminRequest::CheckBegin => self.checks.begin(),
            AdminRequest::CheckPoll { check } => self.checks.poll(check),
            AdminRequest::BackupBegin { at_least } => self.snapshots.begin(at_least),
            AdminRequest::BackupJoin { backup, at_least } => self.snapshots.join(backup, at_least),
            AdminRequest::BackupEnd { backup } => self.snapshots.end(backup),
            // These read the disk, which must not block the loop.
            AdminRequest::BackupRows { backup, shard, after } => {
                let snapshots = self.snapshots.clone();
                return self.in_the_background(respond, move || snapshots.rows(backup, shard, after));
            }
            AdminRequest::ListFiles { after, limit } => {
                let checks = self.checks.clone();
                return self.in_the_background(respond, move || checks.files(after, limit));
            }
            AdminRequest::FindPaths { volume, .. } if volume.shard() != core.shard() => {
                AdminAnswer::Refused(format!("this server does not hold metadata shard {}", volume.shard().0))
            }
            AdminRequest::FindPaths { volume, inodes, after } => {
                let checks = self.checks.clone();
                return self.in_the_background(respond, move || checks.paths(volume, &inodes, after));
            }
            AdminRequest::ListChunks { .. }
            | AdminRequest::ListDamage
            | AdminRequest::ListGivenUp { .. }
            | AdminRequest::ListKept
            | AdminRequest::DropKept
            | AdminRequest::ListIntact { .. }
            | AdminRequest::ReadBlocks { .. }
            | AdminRequest::HeldMap
            | AdminRequest::HeldFamilies
            | AdminRequest::MetadataCopies(_)
            | AdminRequest::HeldRevocations
            | AdminRequest::ListVersions { .. }
            | AdminRequest::ListNumberedChunks { .. }
            | AdminRequest::ScrubStatus
            | AdminRequest::ScrubNow => {
                AdminAnswer::Refused("this request is for a storage node, but was sent to a metadata server".into())
            }
        };
        respond.send(answer.encode(), bytes::Bytes::new());
    }
}

fn unsupported(from: &PeerIdentity, error: &codec::CodecError, respond: Responder) {
    tracing::warn!(%from, build = %respond.link().build(), %error, "cannot decode a request");
    respond.refuse(Refusal::Unsupported);
}

impl Handler for Service {
    fn connected(&self, from: &PeerIdentity, link: &Link) {
        self.0.keeper.connected(link);
        if matches!(from.role, Role::Metadata | Role::Storage) {
            let build = link.build();
            let level = *self.0.level.borrow();
            if !build.speaks(level) {
                tracing::error!(%from, %build, %level, "peer is too old for the cluster's feature level and is ignored; upgrade it");
            }
            self.0.inlet.send(Arrival::Input(Input::Connected { from: from.caller(), build }));
        }
    }

    fn handle(&self, from: &PeerIdentity, request: Incoming, respond: Responder) {
        let arrival = match Kind::from_u16(request.kind) {
            Some(Kind::Metadata) => match Envelope::decode(&request.message) {
                Ok(envelope) => {
                    let envelope = Box::new(envelope);
                    let arrived = std::time::Instant::now();
                    let Incoming { deadline, trace, .. } = request;
                    Arrival::Request { from: from.caller(), envelope, arrived, deadline, respond, trace }
                }
                Err(error) => return unsupported(from, &error, respond),
            },
            Some(Kind::Admin) => match AdminRequest::decode(&request.message) {
                Ok(request) => Arrival::Admin(from.caller(), request, respond, self.0.clone()),
                Err(error) => return unsupported(from, &error, respond),
            },
            Some(Kind::Chunk | Kind::ChunkEnvelope | Kind::Group | Kind::Peer | Kind::Locate | Kind::Probe) | None => {
                return respond.refuse(Refusal::Unsupported);
            }
        };
        self.0.inlet.send(arrival);
    }

    fn disconnected(&self, _: &PeerIdentity, link: &Link) {
        self.0.keeper.disconnected(link);
    }

    fn one_way(&self, from: &PeerIdentity, message: Incoming) {
        if message.kind != Kind::Peer as u16 || from.role != Role::Metadata {
            return tracing::warn!(%from, kind = message.kind, "ignoring a one-way message of an unexpected kind");
        }
        match codec::decode(&message.message) {
            Ok(decoded) => self.0.inlet.send(Arrival::Peer(ServerId(from.id), decoded, message.trace)),
            Err(error) => tracing::warn!(%from, %error, "cannot decode a peer's message"),
        }
    }
}
