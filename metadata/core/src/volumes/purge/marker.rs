//! Marks what a shard's files have lost in the groups that an operator has given up ([`holdfast_wire::loss`]).
//!
//! * One *walk* over the inodes serves all unmarked groups of a set. It plans a page at a time, and a new leader starts
//!   it again. No mount can use the groups meanwhile.
//! * A page's requests go before those of any later trim or purge, so no mark outlives its bytes.
//! * A walk also finds the files that may have lost uncommitted bytes (`tails.rs`).

use super::marks::{Members, PAGE_MAX, Requests, WINDOW_BYTES, first_inode, stored_end};
use super::tails::Tails;
use crate::api::ticks;
use crate::error::Applied;
use crate::forwards::ShardRequest;
use crate::leftovers::InodeVersions;
use crate::tables::loss::{TailId, TailRow};
use crate::tables::purge::Content;
use crate::tables::session::{self, SessionRow};
use crate::tables::{mark, number_at};
use crate::txn::Txn;
use crate::volumes::context::VolumesContext;
use crate::volumes::lengths::groups_of;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, Epoch, GroupId, InodeId, SessionId, SetId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::async_ops::STAGED_BYTES_MAX;
use holdfast_wire::chunk::ByteRange;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Where a walk begins.
const START: (VolumeId, InodeId, u64) = (VolumeId(0), InodeId(0), 0);
/// The time between two reports of a finished walk, while this server's replica of shard 0 does not show the first.
const REPORT_TICKS: u64 = ticks(Duration::from_secs(1));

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

    /// The tail that `writers` may have stored in a range, unless none of it was lost.
    fn tail(&self, id: TailId, layer: Layer, range: ByteRange, writers: BTreeSet<SessionId>) -> Option<TailRow> {
        let (_, Content { family, inode, .. }) = id;
        let (first, end) = (range.start / CHUNK_BYTES, range.end.div_ceil(CHUNK_BYTES));
        let mut groups = groups_of(family, inode, first, end, self.formed);
        groups.retain(|group| self.groups.contains_key(group));
        (!range.is_empty() && !groups.is_empty()).then_some(TailRow { id, layer, range, groups, writers })
    }

    /// Watches the content that is staged in these groups. Its files may not exist yet.
    fn watch_staged(&self, txn: &Txn<'_>, tails: &mut Tails) -> Applied<()> {
        for (key, _) in txn.prefix(vec![mark::STAGED], usize::MAX)? {
            let writer = SessionId(number_at(&key, 0));
            let Some(SessionRow { volume, .. }) = txn.get::<SessionRow>(&session::key(writer))? else { continue };
            let (_, layer) = txn.place_of(volume)?;
            let id = (volume, mark::staged_content(&key));
            if let Some(tail) = self.tail(id, layer, ByteRange::new(0, STAGED_BYTES_MAX), BTreeSet::from([writer])) {
                tails.watch(tail);
            }
        }
        Ok(())
    }
}

/// The walks and the watched tails.
#[derive(Debug, Default)]
pub(super) struct Marker {
    walks: BTreeMap<SetId, Walk>,
    tails: Tails,
}

impl Marker {
    /// Whether a size commit may call for marks.
    pub(super) fn watches_tails(&self) -> bool {
        !self.tails.is_empty()
    }

    /// Whether this leader may have to send marks.
    pub(super) fn has_work(&mut self, cx: &VolumesContext<'_>) -> bool {
        self.tails.load(cx);
        self.watches_tails() || cx.cluster.machine.unmarked.of(cx.volumes.shard).next().is_some()
    }

    /// The requests that are due. `is_busy` says whether a set has unanswered ones. The map must have this leader's term.
    pub(super) fn advance(&mut self, cx: &mut VolumesContext<'_>, is_busy: impl Fn(SetId) -> bool) -> Requests {
        let mut unmarked: BTreeMap<SetId, BTreeMap<GroupId, Epoch>> = BTreeMap::new();
        for (group, epoch) in cx.cluster.machine.unmarked.given_up(cx.volumes.shard) {
            unmarked.entry(group.set()).or_default().insert(group, epoch);
        }
        self.walks.retain(|set, walk| unmarked.get(set) == Some(&walk.lost.groups));
        self.tails.load(cx);
        let mut requests = self.tails.follow(cx);
        if requests.is_empty() {
            self.tails.save(cx, &is_busy);
        }
        for (set, groups) in unmarked.into_iter().filter(|(set, _)| !is_busy(*set)) {
            let lost = Lost { set, groups, formed: cx.cluster.machine.settings.groups };
            let walk = self.walks.entry(set).or_insert_with(|| Walk::new(lost));
            if walk.next.is_some() {
                let _ = cx.look(|txn| walk.page(txn, &mut requests, &mut self.tails));
            } else if requests.is_empty() && self.tails.are_saved(set) && cx.ticks >= walk.report_due {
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
    lost: Lost,
    /// The family, inode and offset at which it goes on. `None` once everything is planned.
    next: Option<(VolumeId, InodeId, u64)>,
    report_due: u64,
}

impl Walk {
    fn new(lost: Lost) -> Self {
        Self { lost, next: Some(START), report_due: 0 }
    }

    fn page(&mut self, txn: &Txn<'_>, requests: &mut Requests, tails: &mut Tails) -> Applied<()> {
        if self.next == Some(START) {
            self.lost.watch_staged(txn, tails)?;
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
                    let id = (*volume, Content { family, inode, generation: row.generation });
                    let range = ByteRange::new(stored_end(row), row.end());
                    if let Some(tail) = self.lost.tail(id, path.tip(), range, writers.collect()) {
                        tails.watch(tail);
                    }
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
