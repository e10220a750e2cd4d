//! Marks what a shard's files have lost in the groups that an operator has given up ([`holdfast_wire::loss`]).
//!
//! * One *walk* over the inodes serves all unmarked groups of a set. It plans a page at a time, and a new leader starts
//!   it again. No mount can use the groups meanwhile.
//! * A page's requests go before those of any later trim or purge, so no mark outlives its bytes.
//! * A mount may have stored bytes above a file's committed size, and only its next commit says how many. The leader
//!   therefore watches the *tail* of each file with a size reservation or staged content, and marks what the size rises
//!   over.

use super::marks::{Members, stored_end};
use crate::api::ticks;
use crate::error::Applied;
use crate::forwards::ShardRequest;
use crate::leftovers::InodeVersions;
use crate::tables::inode::{self, InodeRow};
use crate::tables::purge::Content;
use crate::tables::session::{self, SessionRow};
use crate::tables::{Key, mark, number_at};
use crate::txn::Txn;
use crate::volumes::context::VolumesContext;
use holdfast_store::KeyRange;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, GroupId, InodeId, SessionId, SetId, SnapshotNumber as Layer, VolumeId,
};
use holdfast_wire::async_ops::STAGED_BYTES_MAX;
use holdfast_wire::blocks::whole_blocks;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::loss::Marks;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// A page ends after this many inodes or requests. By eye: some milliseconds of the leader's time.
const PAGE_MAX: usize = 1024;
/// Where a walk begins.
const START: (VolumeId, InodeId, u64) = (VolumeId(0), InodeId(0), 0);
/// The part of a file that is planned at once.
const WINDOW_BYTES: u64 = PAGE_MAX as u64 * CHUNK_BYTES;
/// The time between two reports of a finished walk, while this server's replica of shard 0 does not show the first.
const REPORT_TICKS: u64 = ticks(Duration::from_secs(1));

/// The requests to send, in order.
pub(super) type Requests = Vec<(ChunkKey, Marks)>;

/// The unmarked groups of one set.
#[derive(Debug)]
struct Lost {
    set: SetId,
    groups: BTreeMap<GroupId, Epoch>,
    /// The number of groups that the cluster was formed with.
    formed: u32,
}

impl Lost {
    fn has(&self, family: VolumeId, inode: InodeId, index: ChunkIndex) -> bool {
        self.groups.contains_key(&GroupId::of(family, inode, index, self.formed))
    }
}

/// The walks and the watched tails. In the leader's memory only.
#[derive(Debug, Default)]
pub(super) struct Marker {
    walks: BTreeMap<SetId, Walk>,
    /// At most one for each size reservation or staged file at the time of a walk.
    tails: Vec<Tail>,
}

impl Marker {
    /// Whether a size commit may call for marks.
    pub(super) fn watches_tails(&self) -> bool {
        !self.tails.is_empty()
    }

    /// The requests that are due. `is_busy` says whether a set has unanswered ones. The map must have this leader's term.
    pub(super) fn advance(&mut self, cx: &mut VolumesContext<'_>, is_busy: impl Fn(SetId) -> bool) -> Requests {
        let mut unmarked: BTreeMap<SetId, BTreeMap<GroupId, Epoch>> = BTreeMap::new();
        for (group, epoch) in cx.cluster.machine.unmarked.of(cx.volumes.shard) {
            unmarked.entry(group.set()).or_default().insert(group, epoch);
        }
        self.walks.retain(|set, walk| unmarked.get(set) == Some(&walk.lost.groups));
        let mut requests = Requests::new();
        // A table that cannot be read halts the replica at its next command.
        self.tails.retain_mut(|tail| cx.look(|txn| tail.follow(txn, &mut requests)).unwrap_or(true));
        for (set, groups) in unmarked.into_iter().filter(|(set, _)| !is_busy(*set)) {
            let lost = Lost { set, groups, formed: cx.cluster.machine.settings.groups };
            let walk = self.walks.entry(set).or_insert_with(|| Walk::new(lost));
            if walk.next.is_some() {
                let _ = cx.look(|txn| walk.page(txn, &mut requests, &mut self.tails));
            } else if requests.is_empty() && cx.ticks >= walk.report_due {
                walk.report_due = cx.ticks + REPORT_TICKS;
                let groups = walk.lost.groups.clone().into_iter().collect();
                cx.forwards.ask(ShardRequest::Marked(cx.volumes.term(), groups), cx.cluster, cx.ticks, cx.out);
            }
        }
        requests
    }
}

#[derive(Debug)]
struct Walk {
    lost: Arc<Lost>,
    /// The family, inode and offset at which it goes on. `None` once everything is planned.
    next: Option<(VolumeId, InodeId, u64)>,
    report_due: u64,
}

impl Walk {
    fn new(lost: Lost) -> Self {
        Self { lost: Arc::new(lost), next: Some(START), report_due: 0 }
    }

    fn page(&mut self, txn: &Txn<'_>, requests: &mut Requests, tails: &mut Vec<Tail>) -> Applied<()> {
        if self.next == Some(START) {
            tails.extend(Tail::of_staged(txn, &self.lost)?);
        }
        let mut known: Option<Members> = None;
        for _ in 0..PAGE_MAX {
            let Some((from_family, from_inode, offset)) = self.next.filter(|_| requests.len() < PAGE_MAX) else {
                break;
            };
            let Some((family, inode)) = first_inode(txn, from_family, from_inode)? else {
                self.next = None;
                break;
            };
            if SetId::of(family) != self.lost.set {
                self.next = Some((VolumeId(family.0 + 1), InodeId(0), 0));
                continue;
            }
            let members = match known.take().filter(|members| members.family() == family) {
                Some(members) => known.insert(members),
                None => known.insert(Members::read(txn, family)?),
            };
            let start = if (family, inode) == (from_family, from_inode) { offset } else { 0 };
            let rows = InodeVersions::read(txn, family, inode)?;
            let window = ByteRange::new(start, start + WINDOW_BYTES);
            let planned = members.plan(txn, inode, &rows, window, &|index| self.lost.has(family, inode, index))?;
            requests.extend(planned.marks);
            for (volume, path) in members.paths().iter().filter(|_| start == 0) {
                if let Some(row) = rows.on(path).filter(|row| !row.bounds.is_empty()) {
                    // The service takes over the reservation of an ended session, and may recover a greater size.
                    let writers = row.bounds.iter().map(|(session, _)| *session).chain([SessionId::SERVICE]);
                    tails.push(Tail {
                        lost: Arc::clone(&self.lost),
                        content: Content { family, inode, generation: row.generation },
                        volume: *volume,
                        layer: path.tip(),
                        unmarked: ByteRange::new(stored_end(row), row.end()),
                        right: Right::Reserved(writers.collect()),
                    });
                }
            }
            self.next = Some(match planned.next {
                Some(next) => (family, inode, next - next % CHUNK_BYTES),
                None => (family, InodeId(inode.0 + 1), 0),
            });
        }
        Ok(())
    }
}

/// The first stored inode at or after a key.
fn first_inode(txn: &Txn<'_>, family: VolumeId, inode: InodeId) -> Applied<Option<(VolumeId, InodeId)>> {
    let mut range = KeyRange::prefix(vec![inode::INODE]);
    range.start = Bound::Included(Key::of(inode::INODE).number(family.0).number(inode.0).done().into());
    let found = txn.stored_range(range, 1)?;
    Ok(found.first().map(|(key, _)| (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)))))
}

/// Bytes that a mount may have stored, and had not committed when a walk came by.
#[derive(Debug)]
struct Tail {
    lost: Arc<Lost>,
    content: Content,
    volume: VolumeId,
    /// The volume's layer at that time. Later snapshots of it need the marks too.
    layer: Layer,
    unmarked: ByteRange,
    right: Right,
}

/// What lets a session commit a tail.
#[derive(Debug)]
enum Right {
    Reserved(Vec<SessionId>),
    Staged(SessionId),
}

impl Tail {
    /// The content that is staged in lost groups. Its files may not exist yet.
    fn of_staged(txn: &Txn<'_>, lost: &Arc<Lost>) -> Applied<Vec<Self>> {
        let mut tails = Vec::new();
        for (key, _) in txn.prefix(vec![mark::STAGED], usize::MAX)? {
            let writer = SessionId(number_at(&key, 0));
            let content = mark::staged_content(&key);
            if lost.has(content.family, content.inode, ChunkIndex(0))
                && let Some(SessionRow { volume, .. }) = txn.get::<SessionRow>(&session::key(writer))?
            {
                let (_, layer) = txn.place_of(volume)?;
                let unmarked = ByteRange::new(0, STAGED_BYTES_MAX);
                tails.push(Self {
                    lost: Arc::clone(lost),
                    content,
                    volume,
                    layer,
                    unmarked,
                    right: Right::Staged(writer),
                });
            }
        }
        Ok(tails)
    }

    /// Marks what the size has risen over. Returns whether it can still rise over bytes that were lost.
    fn follow(&mut self, txn: &Txn<'_>, requests: &mut Requests) -> Applied<bool> {
        let Content { family, inode, generation } = self.content;
        let row = txn.get::<InodeRow>(&inode::key(self.volume, inode))?.filter(|row| row.generation == generation);
        let end = row.as_ref().map_or(0, stored_end).min(self.unmarked.end);
        if end > self.unmarked.start {
            let mut members = Members::read(txn, family)?;
            members.retain(|path| path.contains(self.layer));
            let rows = InodeVersions::read(txn, family, inode)?;
            let range = ByteRange::new(self.unmarked.start, whole_blocks(end));
            let planned = members.plan(txn, inode, &rows, range, &|index| self.lost.has(family, inode, index))?;
            let own = planned.marks.into_iter().filter(|(chunk, _)| chunk.generation == generation);
            requests.extend(own.map(|(chunk, marks)| (chunk, Marks { clears_others: false, ..marks })));
            self.unmarked.start = end;
        }
        let may_commit = match &self.right {
            Right::Reserved(writers) => row.is_some_and(|row| writers.iter().any(|writer| row.reaches(*writer))),
            Right::Staged(writer) => txn.get_raw(&mark::staged(*writer, self.content))?.is_some(),
        };
        Ok(may_commit && !self.unmarked.is_empty())
    }
}
