//! Answers `holdfast admin`: lists and verifies a disk's chunks for `fsck`, and reports the node's map and groups for a
//! restore of the metadata service.
//!
//! It runs on its own threads, outside the core. It changes no data and no client waits for it. Requests run one at a
//! time, so a check takes only one reader's share of the disks.

use crate::chunk_store::Reader;
use crate::clock::now;
use crate::disk::Disk;
use crate::map_file::MapFile;
use crate::medium::Medium;
use crate::metrics::Metrics;
use crate::owner::Owner;
use holdfast_rpc::{PeerIdentity, Responder, Role};
use holdfast_storage_core::Input;
use holdfast_storage_core::local::{LocalCommand, LocalError, LocalOutcome};
use holdfast_types::{DiskId, Incarnation, NodeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ChunkFacts};
use holdfast_wire::codec;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

/// The most chunks listed in one answer.
const CHUNKS_MAX: u32 = 1000;

/// Answers questions about this node's chunks.
pub(crate) struct Inspector {
    node: NodeId,
    disks: Vec<(DiskId, Incarnation, Reader<Medium>)>,
    turn: Mutex<()>,
    owner: Arc<OnceLock<Weak<Owner>>>,
    map_file: Arc<MapFile>,
    metrics: Arc<Metrics>,
    runtime: tokio::runtime::Handle,
}

impl Inspector {
    /// Must be called within a tokio runtime. `owner` may be set later.
    pub fn new(
        node: NodeId,
        disks: &[Disk],
        owner: Arc<OnceLock<Weak<Owner>>>,
        map_file: Arc<MapFile>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            node,
            disks: disks.iter().map(|disk| (disk.id, disk.incarnation, disk.reader())).collect(),
            turn: Mutex::new(()),
            owner,
            map_file,
            metrics,
            runtime: tokio::runtime::Handle::current(),
        }
    }

    fn scrubs(&self, begin: bool) -> AdminAnswer {
        let Some(owner) = self.owner.get().and_then(Weak::upgrade) else {
            return AdminAnswer::Refused("the node is starting or stopping".into());
        };
        if begin {
            owner.submit([Input::ScrubNow]);
        }
        AdminAnswer::Scrubs(owner.look(|core| core.scrubs(now())))
    }

    /// Answers later, from a thread that may wait. Administrators only.
    pub fn handle(self: &Arc<Self>, from: &PeerIdentity, message: &[u8], respond: Responder) {
        let send = |answer: &AdminAnswer, respond: Responder| respond.send(codec::encode(answer), bytes::Bytes::new());
        if from.role != Role::Admin {
            let answer = AdminAnswer::Refused("this needs the administrator's certificate (admin/cert.pem)".into());
            return send(&answer, respond);
        }
        match codec::decode::<AdminRequest>(message) {
            Err(_) => respond.refuse(holdfast_rpc::Refusal::Unsupported),
            // It reads no disk, so it need not wait for a running check.
            Ok(request @ AdminRequest::Traffic) => send(&self.answer(&request), respond),
            Ok(request) => {
                let inspector = Arc::clone(self);
                self.runtime.spawn_blocking(move || {
                    let _turn = inspector.turn.lock().unwrap_or_else(PoisonError::into_inner);
                    if !respond.cancelled() {
                        send(&inspector.answer(&request), respond);
                    }
                });
            }
        }
    }

    fn answer(&self, request: &AdminRequest) -> AdminAnswer {
        match *request {
            AdminRequest::ListChunks { member, group, range, limit, verify } => {
                let found = self
                    .disks
                    .iter()
                    .find(|(id, incarnation, _)| (*id, *incarnation) == (member.disk, member.incarnation));
                let Some((.., reader)) = found.filter(|_| member.node == self.node) else {
                    return AdminAnswer::Refused(format!("{member} is not in service here"));
                };
                let limit = limit.clamp(1, CHUNKS_MAX);
                match list(reader, &LocalCommand::List { group, range, limit }, verify) {
                    Ok(chunks) => AdminAnswer::Chunks(chunks),
                    Err(error) => AdminAnswer::Refused(format!("{member}: {error}")),
                }
            }
            AdminRequest::Traffic => AdminAnswer::Traffic(Box::new(self.metrics.traffic())),
            AdminRequest::ScrubNow => self.scrubs(true),
            AdminRequest::ScrubStatus => self.scrubs(false),
            AdminRequest::HeldMap => match self.owner.get().and_then(Weak::upgrade) {
                Some(owner) => {
                    let mut held = owner.held();
                    // The node may not have received a map since it started.
                    let kept = self.map_file.read();
                    if kept.version > held.map.version {
                        held.map = kept;
                    }
                    AdminAnswer::Node(Box::new(held))
                }
                None => AdminAnswer::Refused("the node is starting or stopping; try again".into()),
            },
            AdminRequest::ServerStatus
            | AdminRequest::UpgradeStatus
            | AdminRequest::ReportMount(_)
            | AdminRequest::ReportPaths(_)
            | AdminRequest::Findings
            | AdminRequest::Events { .. }
            | AdminRequest::Usage { .. }
            | AdminRequest::ReportDisks(_)
            | AdminRequest::Admission
            | AdminRequest::Authority(_)
            | AdminRequest::Proceed { .. }
            | AdminRequest::CheckBegin
            | AdminRequest::CheckPoll { .. }
            | AdminRequest::BackupBegin { .. }
            | AdminRequest::BackupJoin { .. }
            | AdminRequest::BackupRows { .. }
            | AdminRequest::BackupEnd { .. }
            | AdminRequest::ListFiles { .. } => AdminAnswer::Refused("send this request to a metadata server".into()),
        }
    }
}

fn list(reader: &Reader<Medium>, command: &LocalCommand, verify: bool) -> Result<Vec<ChunkFacts>, LocalError> {
    let LocalOutcome::Chunks { chunks } = reader.serve(command)? else { unreachable!("a listing lists") };
    let LocalCommand::List { group, .. } = *command else { unreachable!("called with a listing") };
    let mut facts = Vec::with_capacity(chunks.len());
    for summary in chunks {
        let (chunk, length) = (summary.chunk, summary.length);
        let damaged = match verify.then(|| reader.serve(&LocalCommand::Read { group, chunk, offset: 0, length })) {
            None | Some(Ok(_)) => false,
            Some(Err(LocalError::BadBlock)) => true,
            Some(Err(error)) => return Err(error),
        };
        facts.push(ChunkFacts { chunk, length, digest: summary.digest, damaged });
    }
    Ok(facts)
}
