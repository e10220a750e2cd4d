//! Fits the restored table of a shard of volumes to the families and chunks that the storage nodes hold, before any server runs.
//!
//! | since the backup | the restore |
//! | --- | --- |
//! | a file lost bytes | marks it, so that they read as an error and not as zeros |
//! | a file grew | raises its size, because its older bytes may have been overwritten to match |
//! | a file's holes were filled | has their blocks counted |
//! | a file was emptied and written again | queues its new chunks for removal, which counts as a loss of its volume |
//! | a file or a volume was made | queues its chunks for removal |
//!
//! A file that rolled-back servers have made gets none of the stored bytes.
//!
//! What depends on a group that was not listed is left to the running cluster (`volumes/purge/comparer.rs`).

use super::error::RestoreError;
use super::inventory::{FileKey, Inventory, Lister};
use super::leap::Leap;
use super::outcome::Outcome;
use crate::api::{Counters, LogPosition};
use crate::block_pages::BlockMap;
use crate::command::{Command, FamilyChange, FamilyCommand, VolumesCommand};
use crate::contents::{Contents, IsListed};
use crate::error::Applied;
use crate::leftovers::{self, InodeVersions};
use crate::machine::{Context, Machine};
use crate::ops::{Op, block_map};
use crate::tables::inode::{self, InodeRow};
use crate::tables::session::{self, SessionRow};
use crate::tables::volume::{self, DroppedRow, VolumeRow};
use crate::tables::{Key, number_at, versions};
use crate::txn::{Hot, Txn, decode};
use crate::volumes::{Volumes, groups_of, make_root};
use holdfast_store::{Batch, KeyRange, Table};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, GroupId, InjectedBugs, InodeId, MemberId, SessionId, ShardId, Timestamp, VolumeId};
use holdfast_wire::family::{Family, Readers};
use holdfast_wire::inventory::StoredVersion;
use holdfast_wire::level::Level;
use holdfast_wire::namespace::FileKind;
use holdfast_wire::volume::VolumeRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The rows that are read or removed at a time.
const ROWS_AT_A_TIME: usize = 1024;

/// What shard 0 has decided, and the other shards must follow.
#[derive(Default)]
pub(super) struct Decided {
    /// The volumes that keep their data.
    pub(super) volumes: Vec<VolumeRecord>,
    /// The volumes that are being purged.
    pub(super) purged: BTreeSet<VolumeId>,
    /// Empty below feature level 2.
    pub(super) families: BTreeMap<VolumeId, Family>,
    /// The disks to ask about each group, in order. A group without any never had a change, or no member of it answers.
    pub(super) sources: BTreeMap<GroupId, Vec<MemberId>>,
    /// The groups that have no chunk, although they may have had some before data was given up.
    pub(super) emptied: BTreeSet<GroupId>,
    /// The number of groups that the pool was formed with.
    pub(super) groups: u32,
    /// When the servers began to go on from older copies of their directories, if the backup is of such servers.
    pub(super) forked: Option<Timestamp>,
}

impl Decided {
    fn is_listed(&self, group: GroupId) -> bool {
        self.sources.contains_key(&group) || self.emptied.contains(&group)
    }
}

/// A shard's table, while only the restore uses it. It leaves the volumes and chunks of other shards alone.
pub(super) struct Namespace<'a> {
    shard: ShardId,
    table: &'a dyn Table,
    hot: Hot,
    at: LogPosition,
    stamp: Timestamp,
}

impl<'a> Namespace<'a> {
    pub(super) fn open(shard: ShardId, table: &'a dyn Table, at: LogPosition, stamp: Timestamp) -> Applied<Self> {
        Ok(Self { shard, table, hot: Hot::load(table)?, at, stamp })
    }

    /// Runs a transaction and commits it.
    fn change<T>(&mut self, work: impl FnOnce(&mut Txn<'_>) -> Applied<T>) -> Applied<T> {
        let nothing = Batch::new();
        let mut txn = Txn::new(self.table, &self.hot, &nothing);
        let result = work(&mut txn)?;
        let batch = txn.into_batch()?;
        if !batch.is_empty() {
            self.hot.follow(&batch);
            self.table.commit(batch)?;
        }
        Ok(result)
    }

    fn apply(&mut self, command: VolumesCommand) -> Applied<()> {
        let LogPosition { index, term } = self.at;
        let counters = &mut Counters::default();
        let mut context = Context { index, term, stamp: self.stamp, bugs: InjectedBugs::default(), counters };
        self.change(|txn| Volumes::default().apply(txn, &mut context, &Command::Volumes(command)).map(drop))
    }

    pub(super) fn raise_level(&mut self, to: Level) -> Applied<()> {
        if self.change(|txn| txn.level())? < to { self.apply(VolumesCommand::RaiseLevel { to }) } else { Ok(()) }
    }

    /// Gives a root to each volume that was never mounted before the backup, so that its counters leap too. Gives the
    /// others their current names, under which `fsck` reports lost files: an undeletion renames only in shard 0.
    pub(super) fn make_roots(&mut self, volumes: &[VolumeRecord], leap: Leap) -> Result<(), RestoreError> {
        let stamp = self.stamp;
        let shard = self.shard;
        for record in volumes.iter().filter(|record| record.id.shard() == shard) {
            let key = volume::key(record.id);
            let made = self.change(|txn| {
                if let Some(mut row) = txn.get::<VolumeRow>(&key)? {
                    row.record.name.clone_from(&record.name);
                    txn.put(key.clone(), &row);
                    return Ok(None);
                }
                make_root(txn, record, stamp);
                txn.get::<VolumeRow>(&key)
            })?;
            if let Some(row) = made.map(|row| leap.volume_row(row)).transpose()? {
                self.change(|txn| {
                    txn.put(key, &row);
                    Ok(())
                })?;
            }
        }
        Ok(())
    }

    /// Follows the families. It first releases the sessions of the members that leave or lose their rows.
    pub(super) fn follow(&mut self, families: &BTreeMap<VolumeId, Family>) -> Applied<()> {
        for (key, value) in self.change(|txn| txn.prefix(vec![session::SESSION], usize::MAX))? {
            let session = SessionId(number_at(&key, 0));
            let volume = decode::<SessionRow>(&key, &value)?.volume;
            let (id, tip) = self.change(|txn| txn.place_of(volume))?;
            let stays = |family: &Family| family.layer(volume).is_some_and(|now| family.ancestry(now).contains(tip));
            while !families.get(&id).is_none_or(stays) && self.change(|txn| txn.get_raw(&key))?.is_some() {
                self.apply(VolumesCommand::EndStep { session, rows: ROWS_AT_A_TIME as u32 })?;
            }
        }
        let shard = self.shard;
        for family in families.values().filter(|family| family.id.shard() == shard) {
            let change = FamilyChange { family: family.clone(), records: Vec::new() };
            self.apply(VolumesCommand::Family(Box::new(FamilyCommand::Follow(change))))?;
        }
        Ok(())
    }

    /// Compares every inode with its chunks.
    pub(super) fn compare(
        &mut self,
        decided: &Decided,
        list: Lister<'_>,
        outcome: &mut Outcome,
    ) -> Result<(), RestoreError> {
        let mut inventory = Inventory::new(list, &decided.sources)?;
        let single_volumes = decided.volumes.iter().map(|record| (record.family(), Family::of(record.id)));
        let families: BTreeMap<_, _> = single_volumes.chain(decided.families.clone()).collect();
        let families: BTreeMap<_, _> = families.into_iter().map(|(id, family)| (id, Readers::new(family))).collect();
        let mut inodes = self.inodes_after(None)?;
        while let Some(file) = inodes.first().copied().into_iter().chain(inventory.next_file()).min() {
            if inodes.remove(&file) && inodes.is_empty() {
                inodes = self.inodes_after(Some(file))?;
            }
            let stored = inventory.take(file)?;
            let stamp = self.stamp;
            match families.get(&file.0) {
                _ if file.0.shard() != self.shard => {}
                Some(readers) => {
                    let file = File { readers, inode: file.1, stored: &stored, decided, stamp };
                    self.change(|txn| file.fit(txn, outcome))?;
                }
                None if stored.is_empty() || decided.purged.contains(&file.0) => {}
                None => self.change(|txn| drop_unknown(txn, file.0, &stored, outcome))?,
            }
        }
        Ok(())
    }

    /// The next inodes that have a stored row.
    fn inodes_after(&self, after: Option<FileKey>) -> Applied<BTreeSet<FileKey>> {
        let mut range = KeyRange::prefix(vec![inode::INODE]);
        if let Some((family, inode)) = after {
            // Every layer begins with a 0.
            range.start =
                Bound::Included(Key::of(inode::INODE).number(family.0).number(inode.0).name(&[1]).done().into());
        }
        let keys = self.table.range(range).take(ROWS_AT_A_TIME).map(|pair| pair.map(|(key, _)| key));
        keys.map(|key| Ok(key.map(|key| (VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1))))?)).collect()
    }
}

/// Queues the removal of a volume that was made after the backup. An emptied family is swept as usual.
fn drop_unknown(txn: &mut Txn<'_>, id: VolumeId, stored: &[StoredVersion], outcome: &mut Outcome) -> Applied<()> {
    if txn.get_raw(&versions::family(id))?.is_none() {
        outcome.files_dropped += u64::from(stored.iter().any(|version| version.extent() > 0));
        if txn.get(&volume::dropped(id))? != Some(DroppedRow::Chunks) {
            txn.put(volume::dropped(id), &DroppedRow::Chunks);
        }
    }
    Ok(())
}

/// The end of a file's last used block. Of a file with holes, only the listed chunks count.
fn listed_used_end(txn: &Txn<'_>, map: BlockMap, row: &InodeRow, is_listed: IsListed<'_>) -> Applied<u64> {
    let mut end = row.untrimmed_end();
    while row.sparse && !row.awaits_recount() {
        if row.allocation().is_mapped() {
            end = map.used_end(txn, end)?;
        }
        match end.checked_sub(1).map(|last| last / CHUNK_BYTES) {
            Some(index) if !is_listed(index) => end = index * CHUNK_BYTES,
            Some(_) | None => break,
        }
    }
    Ok(end)
}

/// An inode of a family, with all versions of its chunks.
struct File<'a> {
    readers: &'a Readers,
    inode: InodeId,
    stored: &'a [StoredVersion],
    decided: &'a Decided,
    stamp: Timestamp,
}

impl File<'_> {
    /// Fits the file of each volume. That of a snapshot cannot have changed.
    fn fit(&self, txn: &mut Txn<'_>, outcome: &mut Outcome) -> Applied<()> {
        let family = self.readers.family();
        let inode = self.inode;
        let rows = InodeVersions::read(txn, family.id, inode)?;
        let is_listed =
            |index| self.decided.is_listed(GroupId::of(family.id, inode, ChunkIndex(index), self.decided.groups));
        let of = |member: &VolumeId| {
            let path = self.readers.path(*member)?;
            let row = rows.on(path).filter(|row| row.kind == FileKind::File)?;
            Some((*member, row, Contents::new(self.stored, path, row.generation)))
        };
        for (volume, row, contents) in family.volumes().keys().filter_map(of).filter(|(_, row, _)| row.links > 0) {
            let mut op = Op::at(txn, volume, SessionId::SERVICE, self.stamp);
            let used_end = listed_used_end(op.txn, BlockMap(volume, inode), row, &is_listed)?;
            // Preallocated space stays with one volume, so its clones may lack used blocks.
            let is_unchanged =
                || family.snapshots().keys().filter_map(of).any(|(_, same, other)| contents.is_same(row, &other, same));
            let lost_from = contents.lost_from(row, used_end, &is_listed).filter(|_| !is_unchanged());
            // Its inode number may have been given out before the rollback too, so the chunks may be another file's.
            let is_namesake = self.decided.forked.is_some_and(|forked| row.btime >= forked);
            let lost_from = if is_namesake && row.size > 0 && contents.written_end() > 0 { Some(0) } else { lost_from };
            let lost_from = self.defer(&mut op, row, lost_from, outcome)?;
            if let Some(from) = lost_from {
                op.lose_tail(inode, from)?;
            }
            let is_lost = lost_from.or(row.lost_from()).is_some();
            outcome.files_lost += u64::from(is_lost);
            let is_extended = self.fit_end(&mut op, row, &contents, is_lost || is_namesake, &is_listed)?;
            outcome.files_extended += u64::from(is_extended);
            // The trimmed bytes may be appends that a backup or a standby has.
            let is_trimmed = contents.written_end() > row.size && !is_extended;
            outcome.volumes_with_losses.extend((is_lost || is_trimmed).then_some(volume));
            op.count_stored(inode, contents.written_end())?;
            op.cover_emptied(inode, contents.emptied_end())?;
        }
        let found = leftovers::find(txn, self.readers, self.stored)?;
        outcome.files_dropped += u64::from(!found.is_empty());
        // The file keeps its name and its inode, so a later write would hide from the backups that its content is gone.
        let loses_content = |volume: &&VolumeId| {
            let path = self.readers.path(**volume).filter(|path| rows.on(path).is_some_and(|row| row.links > 0));
            path.is_some_and(|path| found.iter().any(|leftover| path.contains(leftover.layer)))
        };
        outcome.volumes_with_losses.extend(family.volumes().keys().filter(loses_content));
        if found.is_empty() { Ok(()) } else { leftovers::reclaim(txn, &found) }
    }

    /// Leaves to a later comparison what depends on the groups that were not listed. Returns `lost_from` if it is certain.
    fn defer(
        &self,
        op: &mut Op<'_, '_>,
        row: &InodeRow,
        lost_from: Option<u64>,
        outcome: &mut Outcome,
    ) -> Applied<Option<u64>> {
        let groups = |start: u64, end: u64| {
            let family = self.readers.family().id;
            groups_of(family, self.inode, start / CHUNK_BYTES, end.div_ceil(CHUNK_BYTES), self.decided.groups)
        };
        let used = groups(0, row.untrimmed_end());
        if !row.sparse {
            // Even if all its members have answered, such a group cannot be one that never had a change.
            outcome.uncompared.extend(used.iter().filter(|group| !self.decided.is_listed(**group)));
        }
        if !used.is_disjoint(&outcome.uncompared) {
            outcome.volumes_uncompared.insert(op.volume);
            if row.allocation().is_mapped() {
                block_map::request_recount(op, self.inode)?;
            }
        }
        // The end of their sessions would trim what the file has grown by there.
        if !row.bounds.is_empty() && row.trim.is_none() && !groups(row.size, row.end()).is_disjoint(&outcome.uncompared)
        {
            op.forget_bounds(self.inode)?;
        }
        // A chunk may just have been punched, so the rest of a file with holes is marked block by block.
        let rest = lost_from.filter(|_| row.sparse).map(|from| groups(from, row.untrimmed_end())).unwrap_or_default();
        if rest.iter().any(|group| outcome.uncompared.contains(group) && !self.decided.is_listed(*group)) {
            outcome.uncompared.extend(rest);
            return Ok(None);
        }
        Ok(lost_from)
    }

    /// Adopts or trims what is stored above a file's size. Returns whether the size has risen.
    fn fit_end(
        &self,
        op: &mut Op<'_, '_>,
        row: &InodeRow,
        contents: &Contents,
        is_lost: bool,
        is_listed: IsListed<'_>,
    ) -> Applied<bool> {
        let written = contents.written_end();
        let extent = contents.extent(u64::MAX);
        // Such bytes may be from before a truncation.
        let may_be_stale = row.trim.is_some() || row.stale_bound > 0;
        let is_extended = written > row.size && !is_lost && !may_be_stale;
        if is_extended {
            op.extend_over_stored(self.inode, written, contents.first_gap(row.size, written, is_listed).is_some())?;
        }
        let now = op.inode(self.inode)?;
        if written > now.size || extent > now.extent().max(now.tail()) {
            op.trim_stored(self.inode, extent)?;
        }
        Ok(is_extended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::blocks;
    use crate::testing::World;
    use holdfast_types::{ChunkKey, DiskId, Generation, Incarnation, NodeId, SnapshotNumber as Layer};
    use holdfast_wire::allocation::Allocation;
    use holdfast_wire::inventory::Listing;
    use holdfast_wire::metadata::ClientRecord;
    use holdfast_wire::namespace::NewNode;

    /// The outcome of a comparison, and the state in which it leaves the file.
    struct Compared {
        outcome: Outcome,
        row: InodeRow,
        is_queued_for_recount: bool,
    }

    /// Compares an empty file, after `change`, with a chunk of 100 bytes that was written after some truncations to zero.
    fn compare_written_file(change: impl FnOnce(&mut InodeRow), truncations: u64) -> Compared {
        let mut world = World::formed(1, 3);
        let (session, _) = world.attach();
        let (_, record) = world.open(ClientRecord::default());
        let file = world.create(session, InodeId::ROOT, "log", NewNode::File);
        let (volume, inode, stamp) = (record.id, file.inode, file.ctime);
        let table = world.table(1, ShardId::VOLUMES);
        let mut namespace = Namespace::open(ShardId::VOLUMES, &table, LogPosition::default(), stamp).unwrap();
        let change_row = |txn: &mut Txn<'_>| {
            let mut op = Op::at(txn, volume, SessionId::SERVICE, stamp);
            let mut row = op.inode(inode)?;
            change(&mut row);
            op.put_inode(inode, &row);
            Ok(())
        };
        namespace.change(change_row).unwrap();

        let generation = Generation(file.generation.0 + truncations);
        let chunk = ChunkKey { volume, inode, generation, index: ChunkIndex(0), born: Layer(0) };
        let member = MemberId { node: NodeId(1), disk: DiskId(1), incarnation: Incarnation(1) };
        let sources = [(GroupId(0), vec![member])].into();
        let decided = Decided { volumes: vec![record], sources, groups: 1, ..Decided::default() };
        let mut list = |_, _, range: holdfast_wire::group::KeyRange| {
            let version = StoredVersion { chunk, length: 100, reserved_end: 0, has_contenders: false };
            Ok(Listing { versions: vec![version], through: range.last })
        };
        let mut outcome = Outcome::default();
        namespace.compare(&decided, &mut list, &mut outcome).unwrap();
        let row = namespace.change(|txn| txn.get(&inode::key(volume, inode))).unwrap().unwrap();
        let queued = namespace.change(|txn| txn.get_raw(&blocks::recount(volume, inode))).unwrap();
        Compared { outcome, row, is_queued_for_recount: queued.is_some() }
    }

    #[test]
    fn a_hole_that_was_filled_since_the_backup_is_counted() {
        let make_hole = |row: &mut InodeRow| {
            (row.size, row.sparse) = (1 << 20, true);
            row.set_allocation(Allocation::Mapped(0));
        };
        let Compared { row, is_queued_for_recount, .. } = compare_written_file(make_hole, 0);
        assert_eq!((row.allocation(), is_queued_for_recount), (Allocation::Mapped(4096), true));
    }

    #[test]
    fn bytes_above_the_size_are_adopted_or_count_as_a_loss() {
        let counts = |outcome: Outcome| (outcome.files_extended, outcome.volumes_with_losses.len());
        assert_eq!(counts(compare_written_file(|_| {}, 0).outcome), (1, 0));
        assert_eq!(counts(compare_written_file(|row| row.trim = Some((0, 50)), 0).outcome), (0, 1));
    }

    #[test]
    fn a_newer_generation_that_is_dropped_counts_as_a_loss() {
        let outcome = compare_written_file(|_| {}, 1).outcome;
        assert_eq!((outcome.files_lost, outcome.files_dropped, outcome.volumes_with_losses.len()), (0, 1, 1));
    }
}
