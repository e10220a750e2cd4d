//! Answers an [`AdminRequest`]. Mirrors `service` in `metadata/server` and `inspect` in `storage-node/server`.
//!
//! These requests need no leader, so they bypass the network. A server that is down or paused does not answer.

use crate::node::DISK;
use crate::snapshots::hands::Hands;
use crate::{Sim, replicas};
use holdfast_metadata_core::{Caller, Input, fsck, inspect, invariants};
use holdfast_storage_core::local::{LocalCommand, LocalError};
use holdfast_store::{KeyRange, Table, View};
use holdfast_types::{LogIndex, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ChunkFacts, DamagedChunk, HeldTable, ServerStatus, TableCheck};
use holdfast_wire::metadata::Request;
use std::ops::Bound;

/// Rows in one page of a backup or a search.
const PAGE_ROWS: usize = 100;

impl Hands {
    /// Sends a request to the metadata server in a slot. `None` if that is unreachable or refuses.
    pub(super) async fn ask_server(&self, at: usize, request: AdminRequest) -> Option<AdminAnswer> {
        self.ask_server_as(Caller::Admin, at, request).await
    }

    pub(super) async fn ask_server_as(&self, from: Caller, at: usize, request: AdminRequest) -> Option<AdminAnswer> {
        let sent = request.clone();
        let answer = self.with(move |sim| sim.serve_at_server(at, from, sent)).await?;
        self.album().issued.count_admin(&request);
        Some(answer)
    }

    /// Sends a request to a storage node. `None` if that is unreachable or refuses.
    pub(super) async fn ask_node(&self, at: usize, request: AdminRequest) -> Option<AdminAnswer> {
        let sent = request.clone();
        let answer = self.with(move |sim| sim.serve_at_node(at, &sent)).await?;
        self.album().issued.count_admin(&request);
        Some(answer)
    }
}

impl Sim {
    /// The operator also does the scheduler's work, with the certificate that the server would give that.
    pub(crate) fn operators_role(&self, at: usize, request: &Request) -> Caller {
        let is_schedulers = matches!(request, Request::Schedule(request) if request.is_schedulers());
        let process = self.servers[at].process.as_ref().filter(|_| is_schedulers);
        process.and_then(|process| process.core.overview()?.seen.scheduler).map_or(Caller::Admin, Caller::Issued)
    }

    fn serve_at_server(&mut self, at: usize, from: Caller, request: AdminRequest) -> Option<AdminAnswer> {
        let (is_running, mut effects) = (self.world.is_running(self.servers[at].actor), Vec::new());
        let permit =
            self.servers[at].process.as_mut().filter(|_| is_running)?.core.permit(from, &request, &mut effects);
        effects.into_iter().for_each(|effect| self.server_effect(at, effect));
        permit.ok()?;
        let server = &self.servers[at];
        let core = &server.process.as_ref()?.core;
        Some(match request {
            AdminRequest::ServerStatus => {
                let (shards, halted) = (core.shards().into(), core.halted());
                AdminAnswer::Server(ServerStatus { id: server.id, pid: 0, shards, halted })
            }
            AdminRequest::Admission => AdminAnswer::Admission { waiting: core.waiting() },
            AdminRequest::Findings => AdminAnswer::Findings(core.own_findings()),
            AdminRequest::Events { after } => AdminAnswer::Events(core.events(after)),
            AdminRequest::Usage { name } => {
                AdminAnswer::Usage { volumes: core.usage(name.as_deref()), current: core.is_usage_current() }
            }
            AdminRequest::Proceed { without } => self.noted(at, Input::Proceed { without }),
            AdminRequest::ReportPaths(report) => self.noted(at, Input::Paths { from, report }),
            AdminRequest::ReportDisks(reports) => {
                let Caller::Storage(from) = from else { return None };
                self.noted(at, Input::Disks { from, reports })
            }
            // The core has done its part of these. The simulator has no connections, metrics, certificates or processes.
            AdminRequest::Authorize { .. }
            | AdminRequest::ReportAudit(_)
            | AdminRequest::ReportMount(_)
            | AdminRequest::UpgradeStatus
            | AdminRequest::Traffic
            | AdminRequest::ReportLaunches(_)
            | AdminRequest::Launches(_)
            | AdminRequest::DiskKeys(_)
            | AdminRequest::Authority(_) => AdminAnswer::Noted,
            AdminRequest::CheckBegin => AdminAnswer::Check(TableCheck::default()),
            AdminRequest::CheckPoll { .. } => AdminAnswer::Check(check_tables(&server.tables[0], &server.tables[1])),
            AdminRequest::ListFiles { after, limit } => match fsck::files(&server.tables[1], after, limit) {
                Ok((files, next)) => AdminAnswer::Files { files, next },
                Err(reason) => AdminAnswer::Refused(reason),
            },
            AdminRequest::FindPaths { volume, inodes, after } => {
                let found = fsck::paths(&server.tables[1], volume, &inodes, after, PAGE_ROWS);
                found.map_or_else(AdminAnswer::Refused, AdminAnswer::Paths)
            }
            AdminRequest::BackupBegin { at_least } => self.hold_table(at, 1, at_least)?,
            AdminRequest::BackupJoin { at_least, .. } => self.hold_table(at, 0, at_least)?,
            AdminRequest::BackupRows { shard, after, .. } => {
                let view = server.process.as_ref()?.held[shard.slot()].as_ref()?;
                let range = KeyRange { start: Bound::Excluded(after), end: Bound::Unbounded };
                let rows: Vec<_> = view.range(range).flatten().take(PAGE_ROWS).collect();
                AdminAnswer::Rows { last: rows.len() < PAGE_ROWS, rows }
            }
            AdminRequest::BackupEnd { .. } => {
                self.servers[at].process.as_mut()?.held = Default::default();
                AdminAnswer::Held(HeldTable::default())
            }
            AdminRequest::ListChunks { .. }
            | AdminRequest::HeldMap
            | AdminRequest::HeldFamilies
            | AdminRequest::MetadataCopies(_)
            | AdminRequest::HeldRevocations
            | AdminRequest::ListDamage
            | AdminRequest::ListGivenUp { .. }
            | AdminRequest::ListKept
            | AdminRequest::DropKept
            | AdminRequest::ListIntact { .. }
            | AdminRequest::ReadBlocks { .. }
            | AdminRequest::ListNumberedChunks { .. }
            | AdminRequest::ListVersions { .. }
            | AdminRequest::ScrubStatus
            | AdminRequest::ScrubNow => return None,
        })
    }

    fn noted(&mut self, at: usize, input: Input) -> AdminAnswer {
        self.server_input(at, input);
        AdminAnswer::Noted
    }

    fn hold_table(&mut self, at: usize, shard: usize, at_least: LogIndex) -> Option<AdminAnswer> {
        let view = self.servers[at].tables[shard].snapshot();
        let applied = inspect::applied(&*view).ok().filter(|applied| applied.index >= at_least)?;
        self.servers[at].process.as_mut()?.held[shard] = Some(view);
        Some(AdminAnswer::Held(HeldTable { index: applied.index, term: applied.term, ..HeldTable::default() }))
    }

    fn serve_at_node(&mut self, at: usize, request: &AdminRequest) -> Option<AdminAnswer> {
        let actor = self.nodes[at].actor;
        let process = self.nodes[at].process.as_ref().filter(|_| self.world.is_running(actor))?;
        process.cores.all[0].permit(Caller::Admin, request).ok()?;
        let scrubs = || AdminAnswer::Scrubs(process.cores.scrubs(self.world.local_now(actor)));
        let reader = process.store.reader();
        match *request {
            AdminRequest::ListKept => Some(AdminAnswer::Kept(process.cores.kept())),
            AdminRequest::DropKept => {
                let answer = AdminAnswer::Kept(process.cores.kept());
                self.node_input(at, holdfast_storage_core::Input::DropKept);
                Some(answer)
            }
            AdminRequest::ListIntact { member, group, chunk } if member.incarnation == process.incarnation => {
                reader.list_intact(group, chunk).ok().map(AdminAnswer::Intact)
            }
            AdminRequest::ReadBlocks { member, group, chunk, ref blocks }
                if member.incarnation == process.incarnation =>
            {
                reader.read_intact(group, chunk, blocks.clone()).ok().map(AdminAnswer::Blocks)
            }
            AdminRequest::HeldMap => Some(AdminAnswer::Node(Box::new(process.cores.all[0].held()))),
            AdminRequest::HeldFamilies => Some(AdminAnswer::Families(self.nodes[at].families.clone())),
            AdminRequest::ListVersions { member, group, range } => {
                self.list_versions(member, group, range).ok().map(AdminAnswer::Versions)
            }
            AdminRequest::ListNumberedChunks { member, group, .. } if member.incarnation == process.incarnation => {
                let numbered = replicas::list(&process.store, group).ok()?.into_iter().map(|found| {
                    let (chunk, length, digest) = (found.chunk, found.length, found.digest);
                    (ChunkFacts { chunk, length, digest, damaged: false }, found.number)
                });
                Some(AdminAnswer::NumberedChunks(numbered.collect()))
            }
            AdminRequest::ListDamage => {
                let damaged = process.store.reader().damaged(PAGE_ROWS).into_iter().map(|(group, chunk, block)| {
                    DamagedChunk { disk: DISK, group, chunk, layers: vec![chunk.born], blocks: vec![block] }
                });
                Some(AdminAnswer::Damage(damaged.collect()))
            }
            AdminRequest::ListGivenUp { after } => {
                let page = reader.given_up(after.map(|(_, group, chunk)| (group, chunk)), PAGE_ROWS);
                let listed = page.into_iter().map(|(group, chunk, blocks)| DamagedChunk {
                    disk: DISK,
                    group,
                    chunk,
                    layers: reader.list_intact(group, chunk).iter().flatten().map(|it| it.layer).collect(),
                    blocks: blocks.blocks().collect(),
                });
                Some(AdminAnswer::Damage(listed.collect()))
            }
            AdminRequest::ScrubStatus => Some(scrubs()),
            AdminRequest::ScrubNow => {
                let answer = scrubs();
                self.node_input(at, holdfast_storage_core::Input::ScrubNow);
                Some(answer)
            }
            AdminRequest::ListChunks { member, group, verify, .. } if member.incarnation == process.incarnation => {
                let facts = replicas::list(&process.store, group).ok()?.into_iter().map(|found| {
                    let (chunk, length) = (found.chunk, found.length);
                    // Workloads write only near the ends of a chunk, and most of all at its start.
                    let read = LocalCommand::Read { group, chunk, offset: 0, length: length.min(replicas::ENDS_BYTES) };
                    let damaged = verify && process.store.reader().serve(&read) == Err(LocalError::BadBlock);
                    ChunkFacts { chunk, length, digest: found.digest, damaged }
                });
                Some(AdminAnswer::Chunks(facts.collect()))
            }
            _ => None,
        }
    }
}

/// The table check of `holdfast admin fsck`.
pub(super) fn check_tables(cluster: &dyn View, volumes: &dyn View) -> TableCheck {
    struct Findings(Vec<String>);

    impl fsck::Watch for Findings {
        fn looked_at(&mut self, _: u64, _: u64) -> bool {
            true
        }

        fn found(&mut self, what: String) {
            self.0.push(what);
        }
    }

    let mut findings = Findings(Vec::new());
    let result = invariants::check(ShardId::CLUSTER, cluster).and_then(|found| {
        findings.0 = found;
        findings.0.extend(fsck::check_snapshots(cluster, volumes)?);
        fsck::check_volumes(volumes, &mut findings)
    });
    TableCheck { findings: findings.0, done: true, failed: result.err(), ..TableCheck::default() }
}
