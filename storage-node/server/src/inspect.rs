//! Answers `holdfast admin`: lists and verifies a disk's chunks for `fsck`, and reports the node's map, families and
//! chunks for a restore of the metadata service.
//!
//! It runs on its own threads, outside the core. It changes no data and no client waits for it. Requests run one at a
//! time, so a check takes only one reader's share of the disks.

use crate::audit::Audit;
use crate::chunk_store::Reader;
use crate::config::Config;
use crate::disk::Disk;
use crate::kept::map::MapFile;
use crate::kept::metadata_copies;
use crate::medium::Medium;
use crate::metrics::Metrics;
use crate::owner::Owner;
use crate::status::SharedStatus;
use holdfast_rpc::Responder;
use holdfast_storage_core::local::{ChunkSummary, KeyRange, LocalCommand, LocalError, LocalOutcome, Version};
use holdfast_storage_core::{Input, NotPermitted};
use holdfast_types::{ChunkKey, DiskId, GroupId, Incarnation, MemberId, NodeId, OpNumber};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ChunkFacts, DamagedChunk};
use holdfast_wire::build::Build;
use holdfast_wire::compat::without_later_fields;
use holdfast_wire::control::ControlMessage;
use holdfast_wire::credential::Caller;
use holdfast_wire::encryption::DiskKeyRequest;
use holdfast_wire::loss::LISTED_MAX;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

/// The most chunks listed in one answer.
const CHUNKS_MAX: u32 = 1000;
/// The most damaged blocks of one disk in an answer: those of sixteen whole chunks.
const DAMAGED_BLOCKS_MAX: usize = 16_384;
/// The refusal of every request that is not for a storage node.
const ELSEWHERE: &str = "send this request to a metadata server";

/// Answers questions about this node's chunks.
pub(crate) struct Inspector {
    node: NodeId,
    disks: Mutex<Vec<(DiskId, Incarnation, Reader<Medium>)>>,
    one_at_a_time: Mutex<()>,
    owner: Arc<OnceLock<Weak<Owner>>>,
    map_file: Arc<MapFile>,
    /// The directories of the disks that were opened.
    stores: BTreeMap<DiskId, PathBuf>,
    status: Arc<SharedStatus>,
    metrics: Arc<Metrics>,
    audit: Arc<Audit>,
    runtime: tokio::runtime::Handle,
}

impl Inspector {
    /// Must be called within a tokio runtime. `owner` may be set later.
    pub fn new(
        config: &Config,
        disks: &[Disk],
        owner: Arc<OnceLock<Weak<Owner>>>,
        map_file: Arc<MapFile>,
        status: Arc<SharedStatus>,
        metrics: Arc<Metrics>,
        audit: Arc<Audit>,
    ) -> Self {
        let open = config.disks.iter().filter(|known| disks.iter().any(|disk| disk.id == known.disk_id()));
        Self {
            node: config.node_id(),
            stores: open.map(|disk| (disk.disk_id(), disk.store())).collect(),
            disks: Mutex::new(disks.iter().map(|disk| (disk.id, disk.incarnation, disk.reader())).collect()),
            one_at_a_time: Mutex::new(()),
            owner,
            map_file,
            status,
            metrics,
            audit,
            runtime: tokio::runtime::Handle::current(),
        }
    }

    /// Stops answering from a disk.
    pub fn forget(&self, disk: DiskId) {
        self.disks.lock().retain(|(id, ..)| *id != disk);
    }

    fn disks(&self) -> Vec<(DiskId, Incarnation, Reader<Medium>)> {
        self.disks.lock().clone()
    }

    fn scrubs(&self, begin: bool) -> AdminAnswer {
        let Some(owner) = self.owner.get().and_then(Weak::upgrade) else {
            return AdminAnswer::Refused("the node is starting or stopping".into());
        };
        if begin {
            owner.submit([Input::ScrubNow]);
        }
        AdminAnswer::Scrubs(owner.scrubs())
    }

    fn kept(&self, drops: bool) -> AdminAnswer {
        let Some(owner) = self.owner.get().and_then(Weak::upgrade) else {
            return AdminAnswer::Refused("the node is starting or stopping".into());
        };
        let kept = owner.kept();
        if drops && !kept.0.is_empty() {
            tracing::warn!(replicas = kept.0.len(), "an administrator has dropped replicas with given-up blocks");
            owner.submit([Input::DropKept]);
        }
        AdminAnswer::Kept(kept)
    }

    /// Answers later, from a thread that may wait.
    pub fn handle(self: &Arc<Self>, from: Caller, message: &[u8], respond: Responder) {
        let send = |answer: &AdminAnswer, respond: Responder| respond.send(answer.encode(), bytes::Bytes::new());
        let Ok(request) = AdminRequest::decode(message) else {
            return respond.refuse(holdfast_rpc::Refusal::Unsupported);
        };
        let owner = self.owner.get().and_then(Weak::upgrade);
        let Some(owner) = owner.filter(|_| is_for_storage(&request)) else {
            let reason =
                if is_for_storage(&request) { "the node is starting or stopping; try again" } else { ELSEWHERE };
            return send(&AdminAnswer::Refused(reason.into()), respond);
        };
        if let Err(refusal) = owner.look(|core| core.permit(from, &request)) {
            let reason = match refusal {
                NotPermitted::Denied(reason) => {
                    self.audit.refused(from, &reason);
                    reason
                }
                NotPermitted::NoMap => "the node has no cluster map yet; try again".into(),
            };
            return send(&AdminAnswer::Refused(reason), respond);
        }
        if request == AdminRequest::ScrubNow {
            self.audit.scrub_started(from);
        }
        match request {
            // It reads no disk, so it need not wait for a running check.
            AdminRequest::Traffic => send(&self.answer(&request), respond),
            AdminRequest::DiskKeys(DiskKeyRequest::Keys(action)) => {
                let keeper = Arc::clone(&self.status.keeper);
                self.runtime.spawn_blocking(move || send(&keeper.act(action), respond));
            }
            _ => {
                let inspector = Arc::clone(self);
                self.runtime.spawn_blocking(move || {
                    let _guard = inspector.one_at_a_time.lock();
                    if !respond.cancelled() {
                        let answer = answer_for(&respond.link().build(), inspector.answer(&request));
                        send(&answer, respond);
                    }
                });
            }
        }
    }

    /// Answers from the disk of a member.
    fn on_disk(
        &self,
        member: MemberId,
        answer: impl FnOnce(&Reader<Medium>) -> Result<AdminAnswer, LocalError>,
    ) -> AdminAnswer {
        let found = self
            .disks()
            .into_iter()
            .find(|(id, incarnation, _)| (*id, *incarnation) == (member.disk, member.incarnation));
        let Some((.., reader)) = found.filter(|_| member.node == self.node) else {
            return AdminAnswer::Refused(format!("{member} is not in service here"));
        };
        answer(&reader).unwrap_or_else(|error| AdminAnswer::Refused(format!("{member}: {error}")))
    }

    /// A page of the chunks with given-up blocks, in the order of the disks' ids.
    fn given_up(&self, after: Option<(DiskId, GroupId, ChunkKey)>) -> Vec<DamagedChunk> {
        let mut disks: Vec<_> =
            self.disks().into_iter().filter(|(disk, ..)| after.is_none_or(|last| last.0 <= *disk)).collect();
        disks.sort_by_key(|(disk, ..)| *disk);
        let mut page = Vec::new();
        for (disk, _, reader) in &disks {
            let after = after.filter(|last| last.0 == *disk).map(|(_, group, chunk)| (group, chunk));
            for (group, chunk, blocks) in reader.given_up(after, LISTED_MAX - page.len()) {
                page.extend(describe(*disk, reader, group, chunk, blocks.blocks().collect()));
            }
        }
        page
    }

    fn answer(&self, request: &AdminRequest) -> AdminAnswer {
        match *request {
            AdminRequest::ListChunks { member, group, range, limit, verify } => {
                let command = LocalCommand::List { group, range, limit: limit.clamp(1, CHUNKS_MAX) };
                self.on_disk(member, |reader| {
                    Ok(AdminAnswer::Chunks(
                        list(reader, &command, verify)?.into_iter().map(|(facts, _)| facts).collect(),
                    ))
                })
            }
            AdminRequest::ListNumberedChunks { member, group, range, limit } => {
                let command = LocalCommand::List { group, range, limit: limit.clamp(1, CHUNKS_MAX) };
                self.on_disk(member, |reader| list(reader, &command, false).map(AdminAnswer::NumberedChunks))
            }
            AdminRequest::ListVersions { member, group, range } => self.on_disk(member, |reader| {
                let command = LocalCommand::Versions { group, range, limit: CHUNKS_MAX, measures: false };
                let LocalOutcome::Versions { versions, through } = reader.serve(&command)? else {
                    unreachable!("a listing lists")
                };
                Ok(AdminAnswer::Versions(Version::listing(&versions, through)))
            }),
            AdminRequest::HeldFamilies => AdminAnswer::Families(self.status.families.newest()),
            AdminRequest::MetadataCopies(ref request) => metadata_copies::answer(&self.stores, request),
            AdminRequest::HeldRevocations => AdminAnswer::Revocations(Box::new(self.status.revocations.newest())),
            AdminRequest::Traffic => AdminAnswer::Traffic(Box::new(self.metrics.traffic())),
            AdminRequest::ListDamage => {
                AdminAnswer::Damage(self.disks().iter().flat_map(|(disk, _, reader)| damage(*disk, reader)).collect())
            }
            AdminRequest::ListGivenUp { after } => AdminAnswer::Damage(self.given_up(after)),
            AdminRequest::ListKept => self.kept(false),
            AdminRequest::DropKept => self.kept(true),
            AdminRequest::ListIntact { member, group, chunk } => {
                self.on_disk(member, |reader| reader.list_intact(group, chunk).map(AdminAnswer::Intact))
            }
            AdminRequest::ReadBlocks { member, group, chunk, ref blocks } => {
                self.on_disk(member, |reader| reader.read_intact(group, chunk, blocks.clone()).map(AdminAnswer::Blocks))
            }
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
            _ => AdminAnswer::Refused(ELSEWHERE.into()),
        }
    }
}

/// Whether a storage node serves a request.
fn is_for_storage(request: &AdminRequest) -> bool {
    matches!(
        request,
        AdminRequest::ListChunks { .. }
            | AdminRequest::Traffic
            | AdminRequest::ScrubNow
            | AdminRequest::ScrubStatus
            | AdminRequest::HeldMap
            | AdminRequest::HeldFamilies
            | AdminRequest::MetadataCopies(_)
            | AdminRequest::HeldRevocations
            | AdminRequest::ListVersions { .. }
            | AdminRequest::ListDamage
            | AdminRequest::ListGivenUp { .. }
            | AdminRequest::ListKept
            | AdminRequest::DropKept
            | AdminRequest::ListIntact { .. }
            | AdminRequest::ReadBlocks { .. }
            | AdminRequest::DiskKeys(DiskKeyRequest::Keys(_))
            | AdminRequest::ListNumberedChunks { .. }
    )
}

/// The chunks in which a disk has found damaged blocks. A failed disk has none.
fn damage(disk: DiskId, reader: &Reader<Medium>) -> Vec<DamagedChunk> {
    let damaged = reader.damaged(DAMAGED_BLOCKS_MAX);
    let chunks = damaged.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)).filter_map(|blocks| {
        let (group, chunk, _) = blocks[0];
        describe(disk, reader, group, chunk, blocks.iter().map(|(.., block)| *block).collect())
    });
    chunks.take(CHUNKS_MAX as usize).collect()
}

/// Adds the layers of all the chunk's versions. `None` on a failed disk.
fn describe(
    disk: DiskId,
    reader: &Reader<Medium>,
    group: GroupId,
    chunk: ChunkKey,
    blocks: Vec<u32>,
) -> Option<DamagedChunk> {
    let command = LocalCommand::Versions { group, range: KeyRange::versions(chunk), limit: 1, measures: false };
    let Ok(LocalOutcome::Versions { versions, .. }) = reader.serve(&command) else { return None };
    let layers = versions.iter().map(|version| version.chunk.born).collect();
    Some(DamagedChunk { disk, group, chunk, layers, blocks })
}

fn list(
    reader: &Reader<Medium>,
    command: &LocalCommand,
    verify: bool,
) -> Result<Vec<(ChunkFacts, OpNumber)>, LocalError> {
    let LocalOutcome::Chunks { chunks } = reader.serve(command)? else { unreachable!("a listing lists") };
    let LocalCommand::List { group, .. } = *command else { unreachable!("called with a listing") };
    let damage = if verify { reader.are_damaged(group, &chunks)? } else { vec![false; chunks.len()] };
    let mut facts = Vec::with_capacity(chunks.len());
    for (summary, damaged) in chunks.into_iter().zip(damage) {
        let ChunkSummary { chunk, length, digest, number } = summary;
        facts.push((ChunkFacts { chunk, length, digest, damaged }, number));
    }
    Ok(facts)
}

/// An answer in the form that a tool can decode.
fn answer_for(tool: &Build, mut answer: AdminAnswer) -> AdminAnswer {
    if let AdminAnswer::Node(held) = &mut answer
        && let Some(known) = without_later_fields(tool, &held.map)
    {
        held.map = known;
    }
    answer
}
