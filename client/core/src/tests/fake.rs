//! A metadata service and storage in one struct: correct, simple, and strict about what the client must not do.

use super::block_map::BlockMap;
use bytes::Bytes;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{
    ChunkIndex, ChunkKey, DiskId, Epoch, FileName, Generation, GroupId, Incarnation, InodeId, LogIndex, MapVersion,
    MemberId, NodeId, OpNumber, Sequence, ServerId, SessionId, ShardId, SnapshotNumber, Term, Timestamp, VolumeId,
};
use holdfast_wire::async_ops::{AsyncOp, BOUND_FIRST};
use holdfast_wire::chunk::{ByteRange, ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::guard::{Guard, Intent};
use holdfast_wire::lease::{FileLease, FileUse, Leased, ReadRecall, Reservation};
use holdfast_wire::lock::Lock;
use holdfast_wire::map::{ClusterMap, MapUpdate, NodeRecord, View};
use holdfast_wire::metadata::{Answer, Envelope, Event, MetadataError, Request, Response};
use holdfast_wire::namespace::{
    Attributes, DirectoryEntry, FileKind, LogEnd, Mutation, NamespaceError, NewNode, Outcome, Query, SetAttributes,
    SetTime, SizeCommit, Staged, VolumeUsage,
};
use holdfast_wire::open::{Access, OpenPolicy};
use holdfast_wire::overwrites::LastChange;
use holdfast_wire::rates::{Allowance, Spent};
use holdfast_wire::replay::Regained;
use holdfast_wire::resume::{Claim, Resumed, UseReport};
use holdfast_wire::volume::VolumeRecord;
use std::collections::{BTreeMap, BTreeSet};

pub const GROUPS: u32 = 8;
pub const SESSION: SessionId = SessionId(7);

/// An inode.
pub struct Row {
    pub attributes: Attributes,
    pub bound: u64,
    pub blocks: BlockMap,
    pub opener: bool,
    pub orphan: bool,
}

pub struct Service {
    pub index: u64,
    pub leader: Option<ServerId>,
    pub inodes: BTreeMap<InodeId, Row>,
    pub entries: BTreeMap<(InodeId, FileName), (InodeId, u64)>,
    pub xattrs: BTreeMap<(InodeId, Bytes), Bytes>,
    inode_next: u64,
    answers: BTreeMap<Sequence, Answer>,
    /// Answers below are not kept.
    pub floor: Sequence,
    /// Of mutations that may have to wait for other sessions each one whose sequence is a multiple of this is aborted; 0: none.
    pub aborts: u64,
    pub holds_volume: bool,
    pub events: Vec<(u64, Event)>,
    pub stopped: Option<Vec<(InodeId, Access)>>,
    /// The last report of what the session did under the volume lease.
    pub use_report: Option<UseReport>,
    /// What is answered to a session that does not cache may be kept.
    pub leases: bool,
    /// No other session writes to any file.
    pub leases_data: bool,
    /// These get no read lease.
    pub unleased: Vec<InodeId>,
    /// Renewals time out, while all other requests are answered.
    pub ignores_renewals: bool,
    /// The entries that listings have returned with their attributes.
    pub listed_attributes: std::cell::Cell<usize>,
    /// Files that are opened for writing are delegated.
    pub delegates: bool,
    pub delegated: BTreeMap<InodeId, LogIndex>,
    /// Others wait for all of them.
    pub wants_back: bool,
    /// Write leases are granted, and who holds them makes changes early.
    pub write_leases: Option<BTreeSet<InodeId>>,
    /// Turns are granted, and these are held.
    pub turns: Option<Vec<InodeId>>,
    /// What each `TakeFile` has asked for.
    pub taken_for: Vec<FileUse>,
    /// A `TakeFile` brings no lease.
    pub withholds_turns: bool,
    /// The pages that another host guards in every file.
    pub guarded: Vec<holdfast_wire::chunk::ByteRange>,
    /// The files that a replay has claimed as logs.
    pub regained_logs: Vec<InodeId>,
    /// The newest inspection of locks, and the newest that the session has confirmed.
    pub inspection: (u64, u64),
    /// The flush or pause that the leader asks for, and the newest that the session has confirmed.
    pub snapshot: Option<(u64, Event)>,
    /// What each renewal and each report of spending is told, and those reports.
    pub allowance: Allowance,
    pub spent: Vec<Spent>,
    pub confirmed: u64,
    /// The `map_min` that the end of a pause brings, and that of the last data request.
    pub map_min: (MapVersion, MapVersion),
    /// Removed files are never deleted, as in a grace period.
    pub keeps_files: bool,
    /// Requests for the map get no answer.
    pub holds_map: bool,
    pub term: u64,
    /// What is to be forgotten, and up to which number it is.
    pub recalls: Vec<ReadRecall>,
    pub recalled: u64,
    /// Leases that were given back.
    pub unused: Vec<InodeId>,
    /// Mutations wait until so much is.
    pub change_waits: u64,
    pub detached: bool,
    /// A resume is admitted, and told that no mutation from this sequence on was applied.
    pub resumes: Option<Sequence>,
    /// That of the last resume.
    pub claim: Claim,
    /// The answer to a request for the write leases of a replay. Without one, that is refused.
    pub regained: Option<Regained>,
    /// The write leases that a recovery finds.
    pub regained_leases: Vec<InodeId>,
    /// The nonce of the last `OpenSession`.
    nonce: u128,
    pub chunks: BTreeMap<ChunkKey, Vec<u8>>,
    /// Where the file ended by what was said with the bytes.
    pub ends: BTreeMap<ChunkKey, u64>,
    pub map: ClusterMap,
    data_seen: BTreeSet<Sequence>,
    /// A mutation that cannot be made now, while all others can.
    pub refused: Option<Sequence>,
    /// A group that serves nothing.
    pub stuck: Option<GroupId>,
    /// Storage nodes have not heard yet whose primaries they are.
    pub uninformed: bool,
    /// Only primaries serve reads.
    pub members_refuse: bool,
    /// The newest floor that each group was told.
    pub floors: BTreeMap<GroupId, Sequence>,
    pub full: bool,
    /// Storage has no space even for the record of a hole.
    pub refuses_zeroing: bool,
    /// Although it is `full`, its reserve takes acknowledged writes.
    pub has_reserve: bool,
    /// Every write meets a damaged block.
    pub refuses_writes: bool,
    /// The volume's limit, and bytes that storage takes yet.
    pub bytes_max: u64,
    pub pool: u64,
    /// Queries for the free space that have arrived.
    pub space_queries: u64,
    /// Bytes that storage has preallocated.
    pub preallocated: u64,
    /// Requests to storage that were marked as retries.
    pub retries: u64,
    /// Copy requests that have reached a primary.
    pub copies: u64,
    /// Size commits of files with a block map whose writes were not counted.
    pub recounts: u64,
    /// Reads answered with a wrong byte.
    pub damaged: u32,
    /// Reads of the byte at this offset of any chunk are refused.
    pub lost_at: Option<u32>,
    pub now: Timestamp,
    /// Requests executed, by kind.
    pub queries: u64,
    pub mutations: u64,
    /// The requests that only a service at feature level 5 can decode, by their names.
    pub of_level_5: Vec<&'static str>,
    /// The files that the session may overwrite, each with the newest mutation that says so.
    pub declared: BTreeMap<InodeId, Sequence>,
    /// Of the request that is being answered.
    sequence: Sequence,
    /// Each session's last tracked change of each chunk.
    pub tracked: BTreeMap<(ChunkKey, SessionId), Sequence>,
    /// Those that set access times.
    pub access_times: u64,
    /// Another session holds a lock that excludes every other.
    pub locked_elsewhere: bool,
    /// Another session has this open and may not share it; and it lives.
    pub open_elsewhere: Option<InodeId>,
    pub holder_lives: bool,
    /// What was opened and closed half, in this order.
    pub opens: Vec<(InodeId, Access)>,
    /// How long those who waited for a file had waited before, in milliseconds.
    pub open_waits: Vec<u32>,
    /// The guards on record.
    pub guards: BTreeMap<InodeId, Guard>,
    /// What was granted and given back, in order.
    pub locks: Vec<Lock>,
    /// How often a request that waits for a lock was checked.
    pub lock_waits: u64,
    /// Inodes have extended attributes, as far as the mount can tell.
    pub xattrs_unknown: bool,
    /// Numbers of early changes, in the order in which they were made.
    pub early: Vec<u64>,
    /// The generations that may be written before they are committed.
    staged: BTreeSet<(InodeId, Generation)>,
    /// They are not made.
    pub stall_early: bool,
    /// The early change that is being made.
    making: Option<AsyncOp>,
    /// Of each read, whether it asked for no round to the other members.
    pub unconfirmed_reads: Vec<bool>,
}

impl Service {
    pub fn new() -> Self {
        let mut service = Self {
            index: 10,
            leader: Some(ServerId(1)),
            inodes: BTreeMap::new(),
            entries: BTreeMap::new(),
            xattrs: BTreeMap::new(),
            inode_next: 1,
            answers: BTreeMap::new(),
            floor: Sequence(0),
            aborts: 0,
            unconfirmed_reads: Vec::new(),
            holds_volume: true,
            events: Vec::new(),
            stopped: None,
            use_report: None,
            leases: false,
            leases_data: true,
            unleased: Vec::new(),
            ignores_renewals: false,
            listed_attributes: 0.into(),
            delegates: false,
            delegated: BTreeMap::new(),
            wants_back: false,
            write_leases: None,
            turns: None,
            taken_for: Vec::new(),
            withholds_turns: false,
            guarded: Vec::new(),
            regained_logs: Vec::new(),
            inspection: (0, 0),
            snapshot: None,
            allowance: Allowance::new(),
            spent: Vec::new(),
            confirmed: 0,
            map_min: (MapVersion(1), MapVersion(0)),
            keeps_files: false,
            holds_map: false,
            term: 1,
            recalls: Vec::new(),
            recalled: 0,
            unused: Vec::new(),
            change_waits: 0,
            detached: false,
            resumes: None,
            claim: Claim::default(),
            regained: None,
            regained_leases: Vec::new(),
            nonce: 0,
            chunks: BTreeMap::new(),
            ends: BTreeMap::new(),
            map: ClusterMap::default(),
            data_seen: BTreeSet::new(),
            of_level_5: Vec::new(),
            declared: BTreeMap::new(),
            sequence: Sequence(0),
            tracked: BTreeMap::new(),
            refused: None,
            stuck: None,
            uninformed: false,
            members_refuse: false,
            floors: BTreeMap::new(),
            full: false,
            refuses_zeroing: false,
            has_reserve: false,
            refuses_writes: false,
            bytes_max: u64::MAX,
            pool: u64::MAX,
            space_queries: 0,
            damaged: 0,
            lost_at: None,
            now: Timestamp { seconds: 1000, nanos: 0 },
            queries: 0,
            mutations: 0,
            access_times: 0,
            locked_elsewhere: false,
            open_elsewhere: None,
            holder_lives: false,
            opens: Vec::new(),
            open_waits: Vec::new(),
            guards: BTreeMap::new(),
            locks: Vec::new(),
            lock_waits: 0,
            xattrs_unknown: true,
            early: Vec::new(),
            staged: BTreeSet::new(),
            stall_early: false,
            making: None,
            preallocated: 0,
            retries: 0,
            copies: 0,
            recounts: 0,
        };
        service.make(FileKind::Directory, InodeId(1));
        service.map.feature_level = holdfast_wire::level::Level::NEWEST.0;
        service.publish_map(1);
        service
    }

    /// A map in which node `primary` leads every group.
    pub fn publish_map(&mut self, primary: u64) {
        let version = MapVersion(self.map.version.0 + 1);
        let member = |node| MemberId { node: NodeId(node), disk: DiskId(1), incarnation: Incarnation(1) };
        let view = View {
            epoch: Epoch(version.0),
            primary: member(primary),
            in_sync: vec![member(1), member(2)],
            syncing: Vec::new(),
        };
        let node = |id| NodeRecord {
            id: NodeId(id),
            address: format!("node-{id}:1"),
            labels: Vec::new(),
            disks: Vec::new(),
            alive: true,
        };
        self.map.version = version;
        self.map.nodes = (1..=2).map(|id| (NodeId(id), node(id))).collect();
        self.map.views = vec![view; GROUPS as usize];
    }

    pub fn make(&mut self, kind: FileKind, parent: InodeId) -> InodeId {
        let inode = match &self.making {
            Some(early) => early.inode,
            None => {
                self.inode_next += 1;
                InodeId(self.inode_next - 1)
            }
        };
        assert!(!self.inodes.contains_key(&inode), "{inode} is made once");
        let attributes = Attributes {
            inode,
            kind,
            mode: 0o755,
            links: if kind == FileKind::Directory { 2 } else { 1 },
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            atime: self.now,
            mtime: self.now,
            ctime: self.now,
            btime: self.now,
            generation: Generation(1),
            cuts: 0,
            sparse: false,
            xattrs: self.xattrs_unknown,
            trim_from: None,
            size_bound: 0,
            parent: if kind == FileKind::Directory { parent } else { InodeId(0) },
        };
        self.inodes
            .insert(inode, Row { attributes, blocks: BlockMap::default(), bound: 0, opener: false, orphan: false });
        inode
    }

    /// Whether the session has it on record as open.
    pub fn is_opener(&self, inode: InodeId) -> bool {
        self.inodes.get(&inode).is_some_and(|row| row.opener)
    }

    pub fn attributes(&self, inode: InodeId) -> Result<Attributes, NamespaceError> {
        let row = self.inodes.get(&inode).ok_or(NamespaceError::Stale)?;
        Ok(Attributes { size_bound: row.bound, ..row.attributes.clone() })
    }

    /// How long a file is for others if the client is gone.
    fn length(&self, inode: InodeId) -> u64 {
        let row = &self.inodes[&inode];
        let of = |key: &ChunkKey| (key.inode, key.generation) == (inode, row.attributes.generation);
        let told = self.ends.iter().filter(|(key, _)| self.holds_volume && of(key));
        told.map(|(key, end)| key.index.0 * CHUNK_BYTES + end).chain([row.attributes.size]).max().unwrap_or(0)
    }

    /// What a reader elsewhere would see of a file if the client were gone.
    pub fn content(&self, inode: InodeId) -> Vec<u8> {
        let attributes = Attributes { size: self.length(inode), ..self.inodes[&inode].attributes.clone() };
        let mut bytes = vec![0; attributes.size as usize];
        for (key, chunk) in &self.chunks {
            if key.inode == inode && key.generation == attributes.generation {
                let start = (key.index.0 * CHUNK_BYTES) as usize;
                let take = chunk.len().min(bytes.len().saturating_sub(start));
                bytes[start.min(attributes.size as usize)..][..take].copy_from_slice(&chunk[..take]);
            }
        }
        bytes
    }

    /// The session has ended: each file keeps the length that storage knows, and loses its reservation and the rest.
    pub fn trim_reservations(&mut self) {
        let lengths: BTreeMap<InodeId, u64> = self.inodes.keys().map(|inode| (*inode, self.length(*inode))).collect();
        for (key, chunk) in &mut self.chunks {
            let length = lengths.get(&key.inode).copied().unwrap_or(0);
            chunk.truncate(length.saturating_sub(key.index.0 * CHUNK_BYTES) as usize);
        }
        for (inode, row) in &mut self.inodes {
            row.attributes.size = lengths[inode];
            row.bound = 0;
        }
    }

    /// Another host appends to a small file, which it may only while we have no room beyond the end.
    pub fn append(&mut self, inode: InodeId, data: &[u8]) {
        let mut content = self.content(inode);
        content.extend_from_slice(data);
        let row = self.inodes.get_mut(&inode).expect("there");
        assert_eq!(row.bound, 0, "a session may be writing there");
        row.attributes.size = content.len() as u64;
        let key = ChunkKey {
            volume: VolumeId(3),
            inode,
            generation: row.attributes.generation,
            index: holdfast_types::ChunkIndex(0),
            born: SnapshotNumber(0),
        };
        self.chunks.insert(key, content);
    }

    // ---- metadata ----

    /// Answers a request; `None`: it is held until the deadline.
    pub fn metadata(&mut self, server: ServerId, envelope: &Envelope) -> Option<Answer> {
        let term = Term(self.term);
        let leased = self.leased(&envelope.request);
        let answer = |index, result| {
            Some(Answer { term, applied: LogIndex(index), result, leased: leased.clone(), delegated: None })
        };
        if Some(server) != self.leader {
            return answer(0, Err(MetadataError::NotLeader { hint: self.leader }));
        }
        let is_map = matches!(envelope.request, Request::GetMap { .. });
        self.sequence = envelope.sequence;
        match &envelope.request {
            request @ Request::EndPredecessor(_) => {
                self.of_level_5.push(request.into());
                return answer(0, Ok(Response::Done));
            }
            Request::Query(query @ (Query::Take { .. } | Query::Reread { .. })) => self.of_level_5.push(query.into()),
            Request::Mutate(mutation @ (Mutation::ReserveAppend { .. } | Mutation::FenceStrictly)) => {
                self.of_level_5.push(mutation.into());
            }
            _ => {}
        }
        if is_map && self.holds_map {
            return answer(0, Err(MetadataError::Unavailable { reason: "not handled".into() }));
        }
        if envelope.shard == ShardId::VOLUMES {
            assert_eq!(envelope.session, SESSION, "requests to the volumes are a session's");
        }
        if let Request::OpenSession { nonce, .. } = envelope.request
            && std::mem::replace(&mut self.nonce, nonce) != nonce
        {
            // A new session numbers its requests from the start.
            self.answers = Default::default();
            self.floor = Default::default();
            self.data_seen = Default::default();
            self.declared = Default::default();
            self.floors = Default::default();
        }
        let Request::Mutate(mutation) = &envelope.request else {
            assert_eq!(envelope.sequence, Sequence(0), "only mutations have a sequence");
            let result = self.plain(envelope.term, &envelope.request)?;
            return answer(self.index, result);
        };
        assert!(envelope.sequence > Sequence(0) && envelope.answered_below <= envelope.sequence);
        self.floor = self.floor.max(envelope.answered_below);
        let floor = self.floor;
        self.answers.retain(|sequence, _| *sequence >= floor);
        if envelope.sequence < self.floor {
            return answer(self.index, Err(MetadataError::StaleSequence));
        }
        if let Some(old) = self.answers.get(&envelope.sequence) {
            return Some(old.clone());
        }
        if self.recalled < self.change_waits {
            return None;
        }
        if self.refused == Some(envelope.sequence) || self.stall_early && matches!(mutation, Mutation::AsyncOps { .. })
        {
            return answer(self.index, Err(MetadataError::Unavailable { reason: "stalled".into() }));
        }
        self.index += 1;
        if self.aborts > 0 && envelope.sequence.0.is_multiple_of(self.aborts) && self.may_wait(mutation) {
            let aborted = answer(self.index, Ok(Response::Outcome(Outcome::Aborted)));
            self.answers.extend(aborted.clone().map(|answer| (envelope.sequence, answer)));
            return aborted;
        }
        self.now.nanos += 1000;
        self.mutations += 1;
        let result = self.mutate(mutation).map(Response::Outcome).map_err(MetadataError::from);
        let delegated = self.delegate(mutation, &result, LogIndex(self.index));
        let answer = Answer { term, applied: LogIndex(self.index), result, leased, delegated };
        self.answers.insert(envelope.sequence, answer.clone());
        assert!(self.answers.len() <= 4096, "the client confirms what it has");
        Some(answer)
    }

    /// Whether a mutation may have to wait for what another session has: not for a file that this one has open.
    fn may_wait(&self, mutation: &Mutation) -> bool {
        match mutation {
            Mutation::Reserve { .. } | Mutation::ReserveAppend { .. } | Mutation::TakeTurn { .. } => true,
            Mutation::Create { .. } | Mutation::Unlink { .. } | Mutation::Rename { .. } | Mutation::SetXattr { .. } => {
                !self.holds_volume
            }
            Mutation::Open { inode, .. } | Mutation::SetAttributes { inode, .. } | Mutation::Resize { inode, .. } => {
                !self.holds_volume && !self.is_opener(*inode)
            }
            _ => false,
        }
    }

    /// No other session has anything open: whatever is opened for writing is delegated, if files are.
    fn delegate(
        &mut self,
        mutation: &Mutation,
        result: &Result<Response, MetadataError>,
        at: LogIndex,
    ) -> Option<LogIndex> {
        match mutation {
            Mutation::Open { access: Access::Write, .. } | Mutation::Create { open: Some(Access::Write), .. }
                if self.delegates =>
            {
                let Ok(Response::Outcome(outcome)) = result else { return None };
                let opened = outcome.attributes().next()?.inode;
                Some(*self.delegated.entry(opened).or_insert(at))
            }
            Mutation::ReturnDelegation { inode, since } => {
                self.delegated.retain(|known, at| (known, &*at) != (inode, since));
                None
            }
            Mutation::Release { inodes } => {
                self.delegated.retain(|known, _| inodes.iter().all(|(inode, _)| inode != known));
                None
            }
            Mutation::Close { inode, .. } | Mutation::CommitAndClose(SizeCommit { inode, .. }) => {
                self.delegated.remove(inode);
                None
            }
            _ => None,
        }
    }

    /// Delegated files that others wait for.
    fn wanted(&self) -> Vec<(InodeId, LogIndex)> {
        self.delegated.iter().filter(|_| self.wants_back).map(|(inode, since)| (*inode, *since)).collect()
    }

    fn leased(&self, request: &Request) -> Option<Leased> {
        let file = match request {
            Request::Query(
                Query::GetAttributes { inode }
                | Query::Take { inode }
                | Query::Reread { inode }
                | Query::ReadDirectory { inode, .. },
            )
            | Request::Mutate(Mutation::Open { inode, .. }) => Some(*inode),
            _ => None,
        };
        self.leases.then(|| Leased { but: self.unleased.clone(), data: file.filter(|_| self.leases_data) })
    }

    /// The answer to a wait that cannot be held any longer.
    pub fn ask_again(&self, request: &Request) -> Answer {
        let reason = "another owner still holds the lock".into();
        let result = match request {
            Request::Query(Query::AwaitOpen { .. } | Query::AwaitAccess { .. }) => Ok(Response::Outcome(Outcome::Done)),
            _ => Err(MetadataError::Unavailable { reason }),
        };
        Answer { term: Term(self.term), applied: LogIndex(self.index), result, leased: None, delegated: None }
    }

    /// The session has forgotten what was called back up to a number, if not more: an earlier renewal may still be held.
    fn forgotten(&mut self, recalled: u64) {
        self.recalled = self.recalled.max(recalled);
        let recalled = self.recalled;
        self.recalls.retain(|recall| recall.number > recalled);
    }

    /// Leases that the session has no use for.
    fn call_back(&mut self, unused: &[InodeId]) {
        for inode in unused {
            self.unused.push(*inode);
            let number = self.recalls.last().map_or(self.recalled, |last| last.number) + 1;
            self.recalls.push(ReadRecall { number, what: holdfast_wire::lease::Recalled::Inode(*inode) });
        }
    }

    fn volume(&self) -> VolumeRecord {
        VolumeRecord {
            id: VolumeId(3),
            name: "main".into(),
            groups: GROUPS,
            placement_version: 1,
            snapshot: SnapshotNumber(0),
            origin: None,
            bytes_max: (self.bytes_max < u64::MAX).then_some(self.bytes_max),
            inodes_max: None,
            open: OpenPolicy::default(),
            limits_version: 0,
            shard: ShardId::VOLUMES,
        }
    }

    fn plain(&mut self, term: Term, request: &Request) -> Option<Result<Response, MetadataError>> {
        let volume = self.volume();
        Some(Ok(match request {
            Request::OpenSession { volume: name, .. } if name != "main" => {
                return Some(Err(MetadataError::NoVolume { name: name.clone() }));
            }
            Request::OpenSession { .. } => Response::SessionOpened { session: SESSION, volume, map_min: MapVersion(1) },
            Request::GetMap { have, .. } if *have < self.map.version => {
                Response::Map(MapUpdate::Full(self.map.clone().into()))
            }
            Request::GetMap { wait: true, .. } => return None,
            Request::GetMap { .. } => Response::Map(MapUpdate::Unchanged),
            Request::Attach { .. } => Response::Attached {
                root: self.attributes(InodeId::ROOT).expect("the root"),
                holds_volume: self.holds_volume,
                now: self.now,
                event: 0,
            },
            Request::Renew { seen, wait, recalled, unused } => {
                self.call_back(unused);
                let mut events: Vec<_> = self.events.iter().filter(|(number, _)| number > seen).cloned().collect();
                let (asked, confirmed) = self.inspection;
                events.extend((asked > confirmed).then_some((asked, Event::RecordLocks)));
                events.extend(self.snapshot.clone().filter(|(number, _)| *number > self.confirmed));
                if term == Term(self.term) {
                    self.forgotten(*recalled);
                    if *wait && events.is_empty() && self.recalls.is_empty() && self.wanted().is_empty() {
                        return None;
                    }
                }
                events.extend((!self.allowance.is_empty()).then(|| (0, Event::Limited(self.allowance.clone()))));
                let recalls = self.recalls.clone();
                let wanted = self.wanted();
                Response::Renewed { events, recalls, wanted, holds_volume: self.holds_volume, now: self.now }
            }
            Request::ReleaseVolume { event, open } => {
                if self.events.last().is_some_and(|(number, e)| number == event && *e == Event::RecallVolume) {
                    self.holds_volume = false;
                    self.stopped = Some(open.clone());
                    for (inode, _) in open {
                        self.inodes.get_mut(inode).expect("open inodes exist").opener = true;
                    }
                }
                Response::Done
            }
            Request::ReportUses(report) => {
                self.use_report = Some(report.clone());
                Response::Done
            }
            Request::Resume(resume) | Request::ResumeV2(resume, _) => {
                self.claim = resume.claim.clone();
                return Some(self.resume(&resume.claim));
            }
            Request::Detach => {
                self.detached = true;
                Response::Done
            }
            Request::Query(Query::AwaitGrowth { .. }) => return None,
            Request::Query(Query::AwaitLock { .. }) => {
                self.lock_waits += 1;
                if self.locked_elsewhere {
                    return None;
                }
                Response::Outcome(Outcome::Done)
            }
            Request::Query(Query::AwaitAccess { intent: Intent::Pages(_), .. }) if !self.guarded.is_empty() => {
                return self.holder_lives.then(|| Err(NamespaceError::Busy.into()));
            }
            Request::Query(Query::AwaitAccess { inode, intent: Intent::Execute, .. })
                if self.open_elsewhere == Some(*inode) =>
            {
                return self.holder_lives.then(|| Err(NamespaceError::TextBusy.into()));
            }
            Request::Query(Query::AwaitOpen { inode, waited_ms, .. } | Query::AwaitAccess { inode, waited_ms, .. }) => {
                self.open_waits.push(*waited_ms);
                if self.open_elsewhere == Some(*inode) {
                    return if self.holder_lives { Some(Err(NamespaceError::Busy.into())) } else { None };
                }
                Response::Outcome(Outcome::Done)
            }
            Request::Query(Query::Flushed { number }) => {
                self.confirmed = self.confirmed.max(*number);
                Response::Outcome(Outcome::Done)
            }
            Request::Query(Query::Paused { number }) => {
                self.confirmed = self.confirmed.max(*number);
                if self.snapshot == Some((*number, Event::Pause)) {
                    return Some(Err(MetadataError::Unavailable { reason: "paused".into() }));
                }
                Response::Outcome(Outcome::Unpaused { map_min: self.map_min.0 })
            }
            Request::Query(Query::Spent(spent)) => {
                self.spent.push(spent.clone());
                Response::Outcome(Outcome::Allowed(self.allowance.clone()))
            }
            Request::Query(Query::LocksRecorded { number }) => {
                self.inspection.1 = *number;
                Response::Outcome(Outcome::Done)
            }
            Request::Query(query) => {
                self.queries += 1;
                self.space_queries += u64::from(*query == Query::StatVolume);
                return Some(self.query(query).map(Response::Outcome).map_err(MetadataError::from));
            }
            other => panic!("a client does not ask {other:?}"),
        }))
    }

    fn resume(&self, claim: &Claim) -> Result<Response, MetadataError> {
        let unapplied_from =
            self.resumes.ok_or(MetadataError::SessionEnded { reason: EndReason::Other("cannot resume".into()) })?;
        let gone: BTreeSet<InodeId> = claim.inodes().filter(|inode| !self.inodes.contains_key(inode)).collect();
        let root = self.attributes(InodeId::ROOT)?;
        let gone = gone.into_iter().collect();
        let resumed = Resumed { root, holds_volume: self.holds_volume, now: self.now, event: 0, unapplied_from, gone };
        Ok(Response::Resumed(Box::new(resumed)))
    }

    fn query(&self, query: &Query) -> Result<Outcome, NamespaceError> {
        match query {
            Query::Lookup { parent, name } => {
                let (inode, _) = self.entries.get(&(*parent, name.clone())).ok_or(NamespaceError::NotFound)?;
                Ok(Outcome::Entry { attributes: self.attributes(*inode)? })
            }
            Query::GetAttributes { inode }
            | Query::Take { inode }
            | Query::Reread { inode }
            | Query::AwaitTrim { inode } => Ok(Outcome::Attributes { attributes: self.attributes(*inode)? }),
            Query::ReadDirectory { inode, after, limit, plus } => {
                let mut entries: Vec<DirectoryEntry> = self
                    .entries
                    .range((*inode, FileName::new(&[1]).expect("the lowest name"))..)
                    .take_while(|((parent, _), _)| parent == inode)
                    .filter(|(_, (_, cookie))| cookie > after)
                    .map(|((_, name), (inode, cookie))| DirectoryEntry {
                        name: name.clone(),
                        inode: *inode,
                        kind: self.inodes[inode].attributes.kind,
                        cookie: *cookie,
                        attributes: plus.then(|| self.attributes(*inode).expect("named").into()),
                    })
                    .collect();
                entries.sort_by_key(|e| e.cookie);
                let end = entries.len() <= *limit as usize;
                entries.truncate(*limit as usize);
                self.listed_attributes.set(self.listed_attributes.get() + if *plus { entries.len() } else { 0 });
                let parent = self.inodes[inode].attributes.parent;
                Ok(Outcome::Directory { entries, end, parent })
            }
            Query::GetXattr { inode, name } => self
                .xattrs
                .get(&(*inode, name.clone()))
                .map(|v| Outcome::Bytes(v.clone()))
                .ok_or(NamespaceError::NoAttribute),
            Query::AwaitGrowth { .. } | Query::Spent(_) => unreachable!("answered above"),
            Query::AwaitChanges { .. } | Query::AwaitChangesOf { .. } | Query::ReportWrites(_) | Query::Peek(_) => {
                unreachable!("no mount subscribes")
            }
            Query::Revalidate { files } => Ok(Outcome::Leases(files.iter().map(|(inode, _)| *inode).collect())),
            Query::ListLeases => Ok(Outcome::Leases(self.regained_leases.clone())),
            Query::StatVolume => {
                let bytes_max = self.bytes_max;
                let bytes_used = self.charged(|_| 0);
                let bytes_free = bytes_max.saturating_sub(bytes_used);
                Ok(Outcome::Usage(VolumeUsage {
                    bytes_max: bytes_max.max(bytes_used),
                    bytes_available: bytes_free.min(self.pool),
                    bytes_used,
                    bytes_free,
                    pool_share: self.pool / 2,
                    ..VolumeUsage::default()
                }))
            }
            other => panic!("not asked in these tests: {other:?}"),
        }
    }

    /// Bytes of all files, each with this reservation.
    fn charged(&self, bound: impl Fn(&Row) -> u64) -> u64 {
        let files = self.inodes.values().filter(|row| row.attributes.kind == FileKind::File);
        files.map(|row| row.blocks.cost(row.attributes.size, bound(row))).sum()
    }

    /// Whether the limit lets a file be so long.
    fn affords(&self, inode: InodeId, end: u64) -> bool {
        let length =
            |row: &Row| row.attributes.size.max(row.bound).max(if row.attributes.inode == inode { end } else { 0 });
        let most = self.bytes_max.max(self.charged(|row| row.attributes.size.max(row.bound)));
        self.bytes_max == u64::MAX || self.making.is_some() || self.charged(length) <= most
    }

    fn mutate(&mut self, mutation: &Mutation) -> Result<Outcome, NamespaceError> {
        let attributes = |attributes| Ok(Outcome::Attributes { attributes });
        match mutation {
            Mutation::SetLock { inode, .. } if !self.inodes.contains_key(inode) => Err(NamespaceError::Stale),
            Mutation::Reserve { inode, least: end, .. }
            | Mutation::SetAttributes { inode, set: SetAttributes { size: Some(end), .. } }
                if !self.affords(*inode, *end) =>
            {
                Err(NamespaceError::Quota)
            }
            Mutation::SetLock { lock, .. } => {
                let in_the_way = (self.locked_elsewhere && lock.kind.is_some()).then_some(SessionId(99));
                let replaced = self.locks.last().is_some_and(|last| last.kind.is_some());
                if in_the_way.is_none() {
                    self.locks.push(*lock);
                }
                Ok(Outcome::Locked { in_the_way, replaced })
            }
            Mutation::Create { parent, name, node, exclusive, open, .. } => {
                if let Some((inode, _)) = self.entries.get(&(*parent, name.clone())).copied() {
                    if *exclusive {
                        return Err(NamespaceError::Exists);
                    }
                    self.inodes.get_mut(&inode).expect("named").opener |= open.is_some() && !self.holds_volume;
                    return Ok(Outcome::Created { attributes: self.attributes(inode)?, new: false, inherited: false });
                }
                let kind = if *node == NewNode::Directory { FileKind::Directory } else { FileKind::File };
                let inode = self.make(kind, *parent);
                if let NewNode::Written(content) = node {
                    self.adopt(inode, content);
                }
                if open.is_some() {
                    let row = self.inodes.get_mut(&inode).expect("just made");
                    if self.bytes_max == u64::MAX {
                        row.bound = if self.making.is_some() { BOUND_FIRST } else { 64 << 20 };
                    }
                    row.opener = !self.holds_volume;
                }
                self.entries.insert((*parent, name.clone()), (inode, self.index));
                self.change_directory(*parent, 1);
                self.inodes.get_mut(parent).expect("a directory").attributes.links +=
                    u32::from(kind == FileKind::Directory);
                Ok(Outcome::Created { attributes: self.attributes(inode)?, new: true, inherited: false })
            }
            Mutation::Link { inode, parent, name } => {
                self.inodes.get_mut(inode).ok_or(NamespaceError::Stale)?.attributes.links += 1;
                self.entries.insert((*parent, name.clone()), (*inode, self.index));
                self.change_directory(*parent, 1);
                Ok(Outcome::Attributes { attributes: self.attributes(*inode)? })
            }
            Mutation::Unlink { parent, name, open } => {
                let (inode, _) = self.entries.remove(&(*parent, name.clone())).ok_or(NamespaceError::NotFound)?;
                self.change_directory(*parent, -1);
                let (removed, orphan) = self.lose(inode, *open == Some(inode));
                Ok(Outcome::Removed { attributes: removed, orphan })
            }
            Mutation::RemoveDirectory { parent, name } | Mutation::RemoveFoundDirectory { parent, name, .. } => {
                let (inode, _) = self.entries.remove(&(*parent, name.clone())).ok_or(NamespaceError::NotFound)?;
                if self.entries.keys().any(|(parent, _)| *parent == inode) {
                    return Err(NamespaceError::NotEmpty);
                }
                self.change_directory(*parent, -1);
                self.inodes.get_mut(parent).expect("a directory").attributes.links -= 1;
                let (removed, orphan) = self.lose(inode, false);
                Ok(Outcome::Removed { attributes: removed, orphan })
            }
            Mutation::Rename { from_parent, from_name, to_parent, to_name, open, .. } => {
                let moved = self.entries.remove(&(*from_parent, from_name.clone())).ok_or(NamespaceError::NotFound)?;
                let old = self.entries.insert((*to_parent, to_name.clone()), moved);
                self.change_directory(*from_parent, -1);
                self.change_directory(*to_parent, if old.is_some() { 0 } else { 1 });
                self.inodes.get_mut(&moved.0).expect("named").attributes.ctime = self.now;
                if mutation.leaves_whiteout() {
                    let whiteout = self.make(FileKind::CharDevice, *from_parent);
                    self.entries.insert((*from_parent, from_name.clone()), (whiteout, self.index));
                    self.change_directory(*from_parent, 1);
                }
                let lost = old.map(|(inode, _)| self.lose(inode, *open == Some(inode)));
                let (replaced, orphan) = lost.map_or((None, false), |(a, orphan)| (Some(a), orphan));
                Ok(Outcome::Renamed { moved: self.attributes(moved.0)?, replaced, orphan })
            }
            Mutation::Count { inode, count } => {
                let others = self.charged(|row| row.bound);
                let most = self.bytes_max;
                let row = self.inodes.get_mut(inode).filter(|row| row.attributes.generation == count.generation);
                let row = row.ok_or(NamespaceError::Stale)?;
                let mut blocks = row.blocks.clone();
                let mut file = row.attributes.clone();
                let added = blocks.count(&mut file, count, row.bound);
                let bound = row.bound.min(count.keep.unwrap_or(u64::MAX).max(1));
                let before = row.blocks.cost(file.size, row.bound);
                let after = blocks.cost(file.size, bound);
                if after > before && others - before + after > most && !count.overdraw {
                    return Err(NamespaceError::Quota);
                }
                let tail = blocks.tail(file.size);
                row.blocks = blocks;
                row.attributes = file;
                row.bound = bound;
                Ok(Outcome::Counted { attributes: self.attributes(*inode)?, tail, nearby: Vec::new(), added })
            }
            Mutation::SetAttributes { inode, set } | Mutation::Resize { inode, set, .. } => {
                let now = self.now;
                let row = self.inodes.get_mut(inode).ok_or(NamespaceError::Stale)?;
                if let Some(size) = set.size {
                    let end = row.attributes.size.max(row.bound);
                    let (written, is_cut) = match mutation {
                        Mutation::Resize { written, is_cut, .. } => (row.bound.min(*written), *is_cut),
                        _ => (size, size <= row.attributes.size),
                    };
                    if size == 0 && end > 0 {
                        row.bound *= u64::from(!row.attributes.sparse);
                        row.attributes.generation = row.attributes.generation.next();
                    } else if size < end && !(size >= row.attributes.size && row.bound == 0) {
                        row.bound = 0;
                        cut(&mut self.chunks, *inode, row.attributes.generation, size);
                        self.ends.retain(|key, _| key.inode != *inode);
                    }
                    let grows = size.div_ceil(BLOCK_BYTES) > row.attributes.size.div_ceil(BLOCK_BYTES);
                    row.attributes.sparse = size > 0 && (row.attributes.sparse || grows);
                    row.blocks.resize(&mut row.attributes, size, written, is_cut);
                    row.attributes.mtime = now;
                }
                let time = |set: SetTime| match set {
                    SetTime::Now => now,
                    SetTime::At(at) => at,
                };
                row.attributes.mtime = set.mtime.map_or(row.attributes.mtime, time);
                row.attributes.atime = set.atime.map_or(row.attributes.atime, time);
                row.attributes.mode = set.mode_from(row.attributes.mode).unwrap_or(row.attributes.mode);
                row.attributes.ctime = now;
                attributes(self.attributes(*inode)?)
            }
            Mutation::Reserve { inode, generation, bound, least } => {
                let bound = if self.affords(*inode, *bound) { bound } else { least };
                let row = self.inodes.get_mut(inode).ok_or(NamespaceError::Stale)?;
                if row.attributes.generation != *generation {
                    return Err(NamespaceError::Stale);
                }
                row.bound = row.bound.max(*bound);
                attributes(self.attributes(*inode)?)
            }
            Mutation::CommitSize { inode, generation, size, mtime, release, sparse, clear_set_ids } => {
                let row = self.inodes.get_mut(inode).ok_or(NamespaceError::Stale)?;
                if row.attributes.generation == *generation {
                    if *size > row.attributes.size && row.bound < *size {
                        return Err(NamespaceError::Stale);
                    }
                    if *mtime != holdfast_wire::namespace::MTIME_UNCHANGED {
                        row.attributes.mtime = *mtime;
                    }
                    row.attributes.sparse |= sparse;
                    let size = row.attributes.size.max(*size);
                    row.blocks.resize(&mut row.attributes, size, size, false);
                    self.recounts += u64::from(row.attributes.allocation().is_mapped() && !sparse);
                    row.attributes.mode &= !(0o6000 * u16::from(*clear_set_ids));
                    row.bound = if *release { 0 } else { row.bound };
                }
                attributes(self.attributes(*inode)?)
            }
            Mutation::CommitAndClose(size) => {
                let outcome = self.mutate(&(*size).into())?;
                self.mutate(&Mutation::Close { inode: size.inode, keep_reading: false })?;
                Ok(outcome)
            }
            Mutation::CommitSizes { sizes } => {
                assert!(self.map.feature_level >= 2, "release 0.1.0 cannot decode it");
                let results =
                    sizes.iter().map(|size| self.mutate(&(*size).into()).and_then(|_| self.attributes(size.inode)));
                Ok(Outcome::SizesCommitted(results.collect()))
            }
            Mutation::SetAccessTimes { times } => {
                self.access_times += 1;
                for time in times {
                    if let Some(row) = self.inodes.get_mut(&time.inode)
                        && row.attributes.ctime == time.ctime
                    {
                        row.attributes.atime = row.attributes.atime.max(time.atime);
                    }
                }
                Ok(Outcome::Done)
            }
            Mutation::Open { inode, .. } | Mutation::Guard { inode, guard: Some(_), .. }
                if self.open_elsewhere == Some(*inode) =>
            {
                Ok(Outcome::OpenElsewhere { inode: *inode, holder: SessionId(99) })
            }
            Mutation::Open { inode, access } => {
                self.opens.push((*inode, *access));
                self.inodes.get_mut(inode).ok_or(NamespaceError::Stale)?.opener = true;
                attributes(self.attributes(*inode)?)
            }
            Mutation::Guard { inode, guard: Some(guard), .. } => {
                self.inodes.get_mut(inode).ok_or(NamespaceError::Stale)?.opener = true;
                self.guards.insert(*inode, guard.clone());
                Ok(Outcome::Done)
            }
            Mutation::Guard { inode, guard: None, .. } => {
                self.guards.remove(inode);
                Ok(Outcome::Done)
            }
            Mutation::Close { inode, keep_reading: true } => {
                self.opens.push((*inode, Access::Read));
                Ok(Outcome::Done)
            }
            Mutation::Close { inode, .. } => {
                self.guards.remove(inode);
                if let Some(row) = self.inodes.get_mut(inode) {
                    row.opener = false;
                    row.bound = 0;
                    if row.orphan && !self.keeps_files {
                        self.inodes.remove(inode);
                    }
                }
                Ok(Outcome::Done)
            }
            Mutation::ReturnDelegation { .. } => Ok(Outcome::Done),
            Mutation::Acquire { inodes } => {
                let granted = self.write_leases.as_mut().map(|held| held.extend(inodes)).map(|()| inodes.clone());
                Ok(Outcome::Leases(granted.unwrap_or_default()))
            }
            Mutation::ReserveAppend { inode, end } => self.mutate(&Mutation::reserve(*inode, *end)),
            Mutation::FenceStrictly | Mutation::HonorPageGuards => Ok(Outcome::Done),
            Mutation::Declare(declaration) => {
                assert!(self.map.feature_level >= 5);
                self.declared.retain(|inode, by| *by > self.sequence || !declaration.withdrawn.contains(inode));
                self.declared.extend(declaration.added.iter().map(|(inode, _)| (*inode, self.sequence)));
                Ok(Outcome::Done)
            }
            Mutation::TakeTurn { inode, end } => {
                let without_turn = match *end {
                    Some(Reservation { generation, bound, least }) => {
                        self.mutate(&Mutation::Reserve { inode: *inode, generation, bound, least })?
                    }
                    None => Outcome::Done,
                };
                let Some(turns) = self.turns.as_mut().filter(|turns| !turns.contains(inode)) else {
                    return Ok(without_turn);
                };
                turns.push(*inode);
                Ok(Outcome::Turn { attributes: self.attributes(*inode)? })
            }
            Mutation::TakeFile { .. } if self.withholds_turns => Ok(Outcome::Done),
            Mutation::TakeFile { inode, terms } => {
                self.taken_for.push(terms.usage);
                let lease = FileLease::Turn { terms: *terms, has_other_writers: true };
                Ok(Outcome::FileTaken { attributes: self.attributes(*inode)?, lease, guarded: self.guarded.clone() })
            }
            Mutation::Release { inodes } => {
                let released = inodes.iter().map(|(inode, _)| *inode);
                if let Some(turns) = &mut self.turns {
                    turns.retain(|held| released.clone().all(|inode| inode != *held));
                }
                let was_held = |inode: &InodeId| self.write_leases.as_mut().is_some_and(|held| held.remove(inode));
                Ok(Outcome::Leases(released.filter(was_held).collect()))
            }
            Mutation::AsyncOps { first, changes } => {
                let has_turn = self.turns.as_ref().is_some_and(|turns| !turns.is_empty());
                let only_reserves = changes.iter().all(|early| matches!(early.mutation, Mutation::Reserve { .. }));
                let is_leased = self.holds_volume || self.write_leases.is_some() || has_turn;
                assert!(is_leased || (self.delegates && only_reserves), "early changes need a lease");
                let now = self.now;
                let mut refused = Vec::new();
                for (place, early) in (0..).zip(changes) {
                    self.early.push(first + u64::from(place));
                    self.now = early.stamp;
                    self.making = Some(early.clone());
                    let new = Some(early.inode).filter(|inode| *inode != InodeId(0));
                    if let Some(held) = &mut self.write_leases {
                        held.extend(new);
                    }
                    refused.extend(self.mutate(&early.mutation).err().map(|error| (place, error)));
                }
                self.now = now;
                self.making = None;
                Ok(Outcome::AsyncOps { refused, limited: self.bytes_max < u64::MAX })
            }
            Mutation::RegainShared(_, footprint) => {
                let regained = self.regained.ok_or(NamespaceError::Stale)?;
                let mut ends = Vec::new();
                for log in &footprint.logs {
                    // The flag stands for whichever request was unanswered.
                    let is_commit_applied = regained.is_batch_applied && log.commit.is_some();
                    ends.push(LogEnd { attributes: self.attributes(log.inode)?, is_commit_applied });
                }
                self.regained_logs = footprint.logs.iter().map(|log| log.inode).collect();
                self.turns = Some(self.regained_logs.clone());
                Ok(Outcome::RegainedShared(regained, ends))
            }
            Mutation::Regain(_) => self.regained.map(Outcome::Regained).ok_or(NamespaceError::Stale),
            Mutation::Stage { inodes } => {
                assert!(self.map.feature_level >= 3, "release 0.2.0 cannot decode it");
                // Above every generation that truncations can have reached.
                let generation = Generation(self.index << 20);
                self.staged.extend(inodes.iter().map(|inode| (*inode, generation)));
                Ok(Outcome::Staged { generation })
            }
            Mutation::Rewrite { inode, set, content } => {
                self.mutate(&Mutation::SetAttributes { inode: *inode, set: set.clone() })?;
                self.inodes.get_mut(inode).expect("just truncated").bound = 0;
                self.adopt(*inode, content);
                attributes(self.attributes(*inode)?)
            }
            Mutation::TakeNumbers { count } => {
                let first = InodeId(self.inode_next);
                self.inode_next += u64::from(*count);
                Ok(Outcome::Numbers { first, count: *count })
            }
            Mutation::SetXattr { inode, name, value, .. } => {
                self.xattrs.insert((*inode, name.clone()), value.clone());
                Ok(Outcome::Done)
            }
            other => panic!("not asked in these tests: {other:?}"),
        }
    }

    fn adopt(&mut self, inode: InodeId, content: &Staged) {
        assert!(self.staged.remove(&(inode, content.generation)), "{inode} was not staged");
        content.show(&mut self.inodes.get_mut(&inode).expect("there").attributes);
    }

    fn change_directory(&mut self, inode: InodeId, by: i64) {
        let directory = &mut self.inodes.get_mut(&inode).expect("a directory").attributes;
        directory.size = directory.size.saturating_add_signed(by);
        directory.mtime = self.now;
        directory.ctime = self.now;
    }

    fn lose(&mut self, inode: InodeId, open: bool) -> (Attributes, bool) {
        let row = self.inodes.get_mut(&inode).expect("named");
        row.attributes.links = 0;
        row.attributes.ctime = self.now;
        row.opener |= open;
        row.orphan = row.opener || self.keeps_files;
        let attributes = Attributes { size_bound: row.bound, ..row.attributes.clone() };
        let orphan = row.orphan;
        if !orphan {
            self.inodes.remove(&inode);
        }
        (attributes, orphan)
    }

    // ---- storage ----

    pub fn chunk(&mut self, node: NodeId, request: &ChunkRequest, payload: &[u8]) -> (ChunkAnswer, Bytes) {
        self.map_min.1 = request.map_min;
        self.retries += u64::from(request.repeated);
        let view = &self.map.views[request.group.0 as usize];
        if request.epoch != view.epoch {
            let refusal = Refusal::WrongEpoch { asked: request.epoch, current: view.epoch, version: self.map.version };
            return (ChunkAnswer::Refused(refusal), Bytes::new());
        }
        if self.uninformed {
            return (ChunkAnswer::Refused(Refusal::NotPrimary), Bytes::new());
        }
        let is_read = matches!(request.op, ChunkOp::Read { .. });
        if is_read {
            self.unconfirmed_reads.push(request.term > Term(0));
        }
        if view.primary.node != node && (!is_read || self.members_refuse) {
            return (ChunkAnswer::Refused(Refusal::NotPrimary), Bytes::new());
        }
        if request.op.is_change() {
            assert!(request.sequence > Sequence(0) && request.floor <= request.sequence);
            let floor = request.floor;
            self.data_seen.retain(|sequence| *sequence >= floor);
        }
        let floor = self.floors.entry(request.group).or_default();
        *floor = request.floor.max(*floor);
        if request.op.is_change() && request.sequence < *floor {
            return (ChunkAnswer::Refused(Refusal::StaleSequence), Bytes::new());
        }
        if self.stuck == Some(request.group) {
            return (ChunkAnswer::Refused(Refusal::NotServing { reason: "stuck".into() }), Bytes::new());
        }
        if let Some(chunk) = request.op.chunk().filter(|_| request.tracking != Tracking::Untracked) {
            let last = self.tracked.entry((chunk, request.session)).or_default();
            // A late duplicate may follow the withdrawal.
            let is_allowed = request.tracking == Tracking::Contended || request.sequence <= *last;
            assert!(is_allowed || self.declared.contains_key(&chunk.inode), "undeclared");
            *last = request.sequence.max(*last);
        }
        let done = ChunkAnswer::Done { number: OpNumber::default() };
        match &request.op {
            ChunkOp::Write { .. } | ChunkOp::Patch { .. } if self.data_seen.contains(&request.sequence) => {
                (done, Bytes::new())
            }
            ChunkOp::Write { .. } if self.refuses_writes => (ChunkAnswer::Refused(Refusal::BadBlock), Bytes::new()),
            ChunkOp::Write { chunk, offset, sums } => {
                assert_eq!(*sums, holdfast_types::checksum::piece_sums(*offset, payload), "sums fit the bytes");
                self.full |= self.pool < payload.len() as u64;
                self.pool = self.pool.saturating_sub(payload.len() as u64);
                if self.full && !(self.has_reserve && request.is_acknowledged()) {
                    return (ChunkAnswer::Refused(Refusal::NoSpace), Bytes::new());
                }
                self.check_bound(chunk, u64::from(*offset) + payload.len() as u64);
                self.data_seen.extend((request.tracking == Tracking::Contended).then_some(request.sequence));
                let bytes = self.chunks.entry(*chunk).or_default();
                let end = *offset as usize + payload.len();
                bytes.resize(bytes.len().max(end), 0);
                bytes[*offset as usize..end].copy_from_slice(payload);
                if request.ends {
                    let known = self.ends.entry(*chunk).or_default();
                    *known = (*known).max(end as u64);
                }
                (done, Bytes::new())
            }
            ChunkOp::Patch { .. } if self.full => (ChunkAnswer::Refused(Refusal::NoSpace), Bytes::new()),
            ChunkOp::Patch { chunk, runs } => {
                assert!(self.map.feature_level >= 4 && holdfast_wire::patch::is_valid(runs, payload.len()));
                let mut answer = (done, Bytes::new());
                for (run, bytes) in holdfast_wire::patch::parts(runs, Bytes::copy_from_slice(payload)) {
                    let op = ChunkOp::Write { chunk: *chunk, offset: run.offset, sums: run.sums.clone() };
                    answer = self.chunk(
                        node,
                        &ChunkRequest { op, tracking: Tracking::Untracked, ..request.clone() },
                        &bytes,
                    );
                }
                self.data_seen.extend((request.tracking == Tracking::Contended).then_some(request.sequence));
                answer
            }
            &ChunkOp::Copy { chunk, offset, source, source_offset, length } => {
                self.copies += 1;
                if self.lost_at.is_some_and(|at| (source_offset..source_offset + length).contains(&at)) {
                    return (ChunkAnswer::Refused(Refusal::SourceUnread), Bytes::new());
                }
                let stored = self.chunks.get(&source).and_then(|bytes| bytes.get(source_offset as usize..));
                let mut bytes = stored.unwrap_or_default().to_vec();
                bytes.resize(length as usize, 0);
                let op = ChunkOp::Write { chunk, offset, sums: holdfast_types::checksum::piece_sums(offset, &bytes) };
                self.chunk(node, &ChunkRequest { op, ..request.clone() }, &bytes)
            }
            ChunkOp::Allocate { .. } if self.full => (ChunkAnswer::Refused(Refusal::NoSpace), Bytes::new()),
            ChunkOp::Allocate { length, .. } => {
                self.preallocated += u64::from(*length);
                (done, Bytes::new())
            }
            &ChunkOp::Delete { inode, generation, .. } => {
                self.chunks.retain(|key, _| (key.inode, key.generation) != (inode, generation));
                (done, Bytes::new())
            }
            ChunkOp::Zero { .. } if self.refuses_zeroing => (ChunkAnswer::Refused(Refusal::NoSpace), Bytes::new()),
            ChunkOp::Zero { chunk, offset, length } => {
                if let Some(bytes) = self.chunks.get_mut(chunk) {
                    let end = bytes.len().min((*offset + *length) as usize);
                    bytes[(*offset as usize).min(end)..end].fill(0);
                }
                (done, Bytes::new())
            }
            ChunkOp::Read { offset, length, .. }
                if self.lost_at.is_some_and(|at| (*offset..offset + length).contains(&at)) =>
            {
                (ChunkAnswer::Refused(Refusal::BadBlock), Bytes::new())
            }
            ChunkOp::Read { chunk, offset, length } => {
                let empty = Vec::new();
                let bytes = self.chunks.get(chunk).unwrap_or(&empty);
                let start = *offset as usize;
                let end = (*offset + *length) as usize;
                let end = end.min(bytes.len());
                let mut data = bytes[start.min(end)..end].to_vec();
                let sums = holdfast_types::checksum::piece_sums(*offset, &data);
                if self.damaged > 0 && !data.is_empty() {
                    self.damaged -= 1;
                    data[0] ^= 1;
                }
                (ChunkAnswer::Data { sums }, data.into())
            }
            ChunkOp::Allocated { inode, generation, from, upto, .. } => {
                (self.allocated(request.group, (*inode, *generation), *from..=*upto), Bytes::new())
            }
            &ChunkOp::LastChange { volume, inode, generation, from, session, .. } => {
                let chunk = ChunkKey { volume, inode, generation, index: from, born: Default::default() };
                let sequence = self.tracked.get(&(chunk, session)).copied().unwrap_or_default();
                (ChunkAnswer::LastChange(LastChange { sequence, may_be_dropped: false }), Bytes::new())
            }
            // Cuts are made at once here, so what was made before is gone, and what came after them stands.
            ChunkOp::Made { chunk, .. } => (
                ChunkAnswer::Made { stands: self.chunks.get(chunk).is_some_and(|bytes| !bytes.is_empty()) },
                Bytes::new(),
            ),
            other => panic!("a client does not ask {other:?}"),
        }
    }

    /// Where a file has blocks that are not zeros, in chunks of one group.
    fn allocated(
        &self,
        group: GroupId,
        (inode, generation): (InodeId, Generation),
        indices: std::ops::RangeInclusive<ChunkIndex>,
    ) -> ChunkAnswer {
        let of = |key: &ChunkKey| {
            (key.inode, key.generation) == (inode, generation)
                && indices.contains(&key.index)
                && GroupId::of(key.volume, key.inode, key.index, GROUPS) == group
        };
        let mut ranges = Vec::new();
        for (count, (key, bytes)) in self.chunks.iter().filter(|(key, _)| of(key)).enumerate() {
            // Short answers, so that there are second ones.
            if count == 2 {
                return ChunkAnswer::Allocated { ranges, through: ChunkIndex(key.index.0 - 1) };
            }
            let block = |(n, block): (usize, &[u8])| {
                let start = key.index.0 * CHUNK_BYTES + n as u64 * BLOCK_BYTES;
                let range = ByteRange { start, end: start + block.len() as u64 };
                block.iter().any(|byte| *byte != 0).then_some(range)
            };
            ranges.extend(bytes.chunks(BLOCK_BYTES as usize).enumerate().filter_map(block));
        }
        ChunkAnswer::Allocated { ranges, through: ChunkIndex(u64::MAX) }
    }

    /// No write goes beyond its reservation.
    fn check_bound(&self, chunk: &ChunkKey, end: u64) {
        if let Some(row) = self.inodes.get(&chunk.inode)
            && row.attributes.generation == chunk.generation
        {
            let end = chunk.index.0 * CHUNK_BYTES + end;
            assert!(end <= row.attributes.size.max(row.bound), "{chunk}: a write to {end} without a bound");
        }
    }
}

/// Removes the bytes of a file at or above `size`.
fn cut(chunks: &mut BTreeMap<ChunkKey, Vec<u8>>, inode: InodeId, generation: Generation, size: u64) {
    for (key, bytes) in chunks.iter_mut().filter(|(key, _)| key.inode == inode && key.generation == generation) {
        let keep = size.saturating_sub(key.index.0 * CHUNK_BYTES) as usize;
        bytes.truncate(keep);
    }
}
