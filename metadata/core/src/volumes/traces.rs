//! Records in what way sessions change a volume that has absences. Feature level 4.
//!
//! Invariants:
//! * Every written inode counts as altered, unless its mutation is known only to add to it.
//! * A volume's last removals are recorded even without an absence. Another host can break a lock name before the
//!   holder is fenced, because a name needs no lease.

use crate::error::Applied;
use crate::ops::remade_names::hash_of_name;
use crate::tables::absence::{self, NumberRow, RemovalsRow, UsesRow, WatchRow};
use crate::tables::entry::{self, EntryRow};
use crate::tables::{inode, number_at};
use crate::txn::Txn;
use holdfast_types::{FileName, InodeId, LogIndex, SessionId, VolumeId};
use holdfast_wire::namespace::Mutation;
use holdfast_wire::resume::Use;
use holdfast_wire::touches::{Target, Touch};
use std::collections::BTreeSet;

/// Stands for all inodes, which a session holds with the volume lease.
pub(super) const WHOLE_VOLUME: InodeId = InodeId(0);

/// Something that a session has done.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trace<'a> {
    /// It has changed an inode, other than by writing to the file or changing the directory's entries.
    Altered(InodeId),
    /// It has removed a name from a directory.
    Removed(InodeId, &'a FileName),
    /// It has made a removed name again.
    Remade(InodeId, &'a FileName),
    /// It has got the right to write a file. `possible_writes` records this one, also without an absence.
    Writable(InodeId),
    /// It held an inode when it was fenced for silence. Feature level 5.
    Held(InodeId),
    /// It has renamed a directory above an inode that was held. Feature level 6.
    Moved(InodeId),
}

impl Trace<'_> {
    /// The key of its slot, and its number there. Names with the same hash can only keep a mount out.
    fn place(self, volume: VolumeId) -> (Vec<u8>, InodeId) {
        let hash = |parent, name| InodeId(hash_of_name(parent, name));
        let (kind, subject) = match self {
            Self::Altered(inode) => (1, inode),
            Self::Removed(parent, name) => (2, hash(parent, name)),
            Self::Remade(parent, name) => (3, hash(parent, name)),
            Self::Writable(inode) => (4, inode),
            Self::Held(inode) => (5, inode),
            Self::Moved(inode) => (6, inode),
        };
        (absence::traces(volume, kind, subject), subject)
    }

    /// Whether it has happened after an index. `None` if its slot has overflowed.
    pub(super) fn is_after(self, txn: &Txn<'_>, volume: VolumeId, since: LogIndex) -> Applied<Option<bool>> {
        let (key, subject) = self.place(volume);
        let row: UsesRow = txn.get(&key)?.unwrap_or_default();
        let is_recorded = row.after(subject, since).next().is_some();
        Ok((is_recorded || row.evicted_write <= since).then_some(is_recorded))
    }

    /// Records that it has happened at `at`, unless it is already recorded after `newest`.
    pub(super) fn record(self, txn: &mut Txn<'_>, volume: VolumeId, at: LogIndex, newest: LogIndex) -> Applied<()> {
        let (key, subject) = self.place(volume);
        let mut row: UsesRow = txn.get(&key)?.unwrap_or_default();
        if row.add(subject, Use::Write, at, newest) {
            txn.put(key, &row);
        }
        Ok(())
    }
}

/// Notes that the shard has gained the feature at this index.
pub(super) fn begin(txn: &mut Txn<'_>, at: LogIndex) {
    txn.put(absence::traced_from(), &NumberRow(at.0));
}

/// Whether everything after an index was traced.
pub(super) fn covers(txn: &Txn<'_>, since: LogIndex) -> Applied<bool> {
    Ok(txn.get(&absence::traced_from())?.is_none_or(|NumberRow(from)| from <= since.0))
}

/// Whether a session other than this one has removed a name after an index.
pub(super) fn has_removal(txn: &Txn<'_>, volume: VolumeId, except: SessionId, since: LogIndex) -> Applied<bool> {
    let RemovalsRow(last) = txn.get(&absence::removals(volume))?.unwrap_or_default();
    Ok(last.iter().any(|(session, at)| *session != except && *at > since))
}

/// Records the traces of a mutation that `txn` has just applied.
pub(super) fn mutated(
    txn: &mut Txn<'_>,
    at: LogIndex,
    session: SessionId,
    volume: VolumeId,
    mutation: &Mutation,
) -> Applied<()> {
    if parts(mutation).any(|part| part.removed_entry().is_some()) {
        let RemovalsRow([newest, older]) = txn.get(&absence::removals(volume))?.unwrap_or_default();
        let other = if newest.0 == session { older } else { newest };
        txn.put(absence::removals(volume), &RemovalsRow([(session, at), other]));
    }
    let Some(watch) = txn.get::<WatchRow>(&absence::watch(volume))? else { return Ok(()) };
    for inode in altered(txn, volume, mutation)?.range(..watch.inode_next) {
        Trace::Altered(*inode).record(txn, volume, at, watch.newest)?;
    }
    let is_known = |(parent, _): &(InodeId, &FileName)| *parent < watch.inode_next;
    for part in parts(mutation) {
        if let Some((parent, name)) = part.added_entry().filter(is_known)
            && Trace::Removed(parent, name).is_after(txn, volume, watch.from)? != Some(false)
        {
            Trace::Remade(parent, name).record(txn, volume, at, watch.newest)?;
        }
        if let Some((parent, name)) = part.removed_entry().filter(is_known) {
            Trace::Removed(parent, name).record(txn, volume, at, watch.newest)?;
        }
    }
    Ok(())
}

/// A mutation, and the asynchronous operations in it.
pub(super) fn parts(mutation: &Mutation) -> impl Iterator<Item = &Mutation> {
    let changes = if let Mutation::AsyncOps { changes, .. } = mutation { changes.as_slice() } else { &[] };
    std::iter::once(mutation).chain(changes.iter().map(|change| &change.mutation))
}

fn altered(txn: &Txn<'_>, volume: VolumeId, mutation: &Mutation) -> Applied<BTreeSet<InodeId>> {
    let mut altered = BTreeSet::new();
    let mut added_to = BTreeSet::new();
    for part in parts(mutation) {
        // Readers send these too.
        if matches!(part, Mutation::SetAccessTimes { .. } | Mutation::Close { .. }) {
            return Ok(altered);
        }
        // One batch may both add to an inode and alter it.
        for (target, touch) in part.touches() {
            let Target::Inode(inode) = target else { continue };
            match touch {
                Touch::AddEntry(_) | Touch::RemoveEntry(_) | Touch::Reserve | Touch::TakeTurn | Touch::Extend => {
                    added_to.insert(inode);
                }
                Touch::Alter => _ = altered.insert(inode),
                _ => {}
            }
        }
        if let Mutation::Rename { to_parent, to_name, .. } = part {
            let moved: Option<EntryRow> = txn.get(&entry::key(volume, *to_parent, to_name))?;
            altered.extend(moved.map(|entry| entry.inode));
        }
    }
    let written = txn.written(inode::INODE).map(|key| InodeId(number_at(key, 1)));
    altered.extend(written.filter(|inode| !added_to.contains(inode)));
    Ok(altered)
}
