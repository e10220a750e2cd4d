//! Applies shard 1's commands about families: it follows shard 0's, commits snapshots, and removes garbage rows.
//!
//! Invariants:
//! * Every member that can be mounted has a `MemberRow`, and a snapshot has a `VolumeRow` if and only if it is committed.
//! * A snapshot has no orphan, size reservation or trim, so a volume can start from it as it is.

use super::recount_queue;
use super::rows::others;
use super::sessions::make_root;
use crate::command::{FamilyChange, TakeSnapshot};
use crate::error::{Applied, Fail, ensure};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::inode::{self, InodeRow};
use crate::tables::session::{self, Phase, SessionRow};
use crate::tables::versions::{self, FamilyRow, MemberRow, VERSIONED};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{Key, absence, blocks, held, loss, mark, number_at, overwrites, purge, taking};
use crate::txn::{Txn, decode};
use bytes::Bytes;
use holdfast_store::{KeyRange, Pair};
use holdfast_types::{InodeId, SessionId, SnapshotNumber as Layer, VolumeId, check};
use holdfast_wire::family::{Family, MEMBERS_MAX, Readers, branch};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::volume::VolumeRecord;
use std::ops::Bound;

/// Follows a newer version of a family. Waits while a member that leaves or is rolled back has a session.
pub(super) fn follow(txn: &mut Txn<'_>, change: &FamilyChange) -> Applied<Response> {
    let new = &change.family;
    let first = || FamilyRow { family: Family::of(new.id), rows_swept: 0, sweep: None, chunks_swept: 0 };
    let row: FamilyRow = txn.get(&versions::family(new.id))?.unwrap_or_else(first);
    let old = &row.family;
    if old.version >= new.version {
        return Ok(Response::Done);
    }
    let is_moved = |member, layer| old.layer(member).is_none_or(|before| branch(before) != branch(layer));
    // First, because the snapshot that a volume starts from may be gone by now.
    for (volume, layer) in new.volumes().iter().filter(|(volume, layer)| is_moved(**volume, **layer)) {
        // After a metadata restore, a volume may have been rolled back to a snapshot that is newer than its rows.
        match old.origin(*volume, &new.ancestry(*layer)) {
            Some(origin) if origin == *volume => {}
            origin => start(txn, *volume, origin, &change.records)?,
        }
    }
    for (member, _) in old.members().filter(|(member, _)| new.layer(*member).is_none()) {
        stop(txn, member)?;
        txn.remove(versions::member(member));
        if old.snapshots().contains_key(&member) {
            txn.remove(volume::key(member));
            remove_all(txn, session::generations(member))?;
            remove_all(txn, Key::of(absence::USES).number(member.0).done())?;
            remove_all(txn, Key::of(taking::SLOT).number(member.0).done())?;
        }
    }
    for (member, layer) in new.snapshots().iter().filter(|(member, _)| old.layer(**member).is_none()) {
        let row =
            MemberRow { family: new.id, path: new.ancestry(*layer), private_from: *layer, new_from: InodeId(u64::MAX) };
        txn.put(versions::member(*member), &row);
    }
    for (member, layer, private_from) in new.private_layers() {
        let before: Option<MemberRow> = txn.get(&versions::member(member))?;
        let new_from = match before.as_ref().filter(|before| before.path.tip() == layer) {
            Some(before) => before.new_from,
            None => txn.get::<VolumeRow>(&volume::key(member))?.map_or(InodeId::ROOT.next(), |row| row.inode_next),
        };
        let row = MemberRow { family: new.id, path: new.ancestry(layer), private_from, new_from };
        if before.as_ref() != Some(&row) {
            txn.put(versions::member(member), &row);
        }
    }
    txn.put(versions::family(new.id), &FamilyRow { family: new.clone(), ..row });
    Ok(Response::Done)
}

/// Gives a clone, or a volume that is rolled back, the totals of its snapshot.
fn start(txn: &mut Txn<'_>, volume: VolumeId, origin: Option<VolumeId>, records: &[VolumeRecord]) -> Applied<()> {
    super::absences::note_rollback(txn, volume)?;
    stop(txn, volume)?;
    let from: Option<VolumeRow> = origin.map(|origin| txn.get(&volume::key(origin))).transpose()?.flatten();
    let own: Option<VolumeRow> = txn.get(&volume::key(volume))?;
    let record = own.as_ref().map(|own| &own.record).or_else(|| records.iter().find(|record| record.id == volume));
    let (Some(mut row), Some(record)) = (from, record) else {
        return Err(Fail::Unkept(MetadataError::Unavailable { reason: format!("the origin of {volume} is unknown") }));
    };
    row.record = record.clone();
    if let Some(own) = own {
        // Inode numbers are never reused.
        row.inode_next = row.inode_next.max(own.inode_next);
        row.generation_floor = row.generation_floor.max(own.generation_floor);
    }
    txn.put(volume::key(volume), &row);
    origin.map_or(Ok(()), |origin| recount_queue::inherit(txn, origin, volume))
}

/// Ends the work on a member's present contents.
fn stop(txn: &mut Txn<'_>, member: VolumeId) -> Applied<()> {
    if !others(txn, member, SessionId::NONE)?.is_empty() {
        return Err(Fail::Wait);
    }
    remove_all(txn, Key::of(purge::TRIM).number(member.0).done())?;
    remove_all(txn, mark::bounds_in(SessionId::SERVICE, member))?;
    remove_all(txn, overwrites::untimed_in(member))?;
    remove_all(txn, blocks::recounts(member))?;
    txn.remove(blocks::search(member));
    // No mount may resume with what it knew.
    txn.remove(absence::watch(member));
    remove_all(txn, mark::orphans(member))?;
    super::absences::forget_volume(txn, member)
}

fn remove_all(txn: &mut Txn<'_>, prefix: Vec<u8>) -> Applied<()> {
    for (key, _) in txn.prefix(prefix, usize::MAX)? {
        txn.remove(key.to_vec());
    }
    Ok(())
}

/// Whether storage holds no bytes of a volume that the service has yet to remove, to count or to give a time.
pub(super) fn is_storage_settled(txn: &Txn<'_>, volume: VolumeId, writers: &[SessionId]) -> Applied<bool> {
    let trims = Key::of(purge::TRIM).number(volume.0).done();
    for prefix in [trims, mark::bounds_in(SessionId::SERVICE, volume), overwrites::untimed_in(volume)] {
        if check!("a snapshot waits for storage to settle", !txn.prefix(prefix, 1)?.is_empty()) {
            return Ok(false);
        }
    }
    Ok(reserved(txn, volume, writers)?.iter().all(|(_, row)| row.stale_bound <= row.size))
}

/// The files in which these sessions have size reservations.
fn reserved(txn: &Txn<'_>, volume: VolumeId, sessions: &[SessionId]) -> Applied<Vec<(InodeId, InodeRow)>> {
    let mut found = Vec::new();
    for session in sessions {
        for (key, _) in txn.prefix(mark::bounds_in(*session, volume), usize::MAX)? {
            let inode = mark::volume_and_inode(&key).1;
            found.extend(txn.get(&inode::key(volume, inode))?.map(|row| (inode, row)));
        }
    }
    Ok(found)
}

/// Commits the snapshots of one pause, unless something may have changed in one of their volumes since the seal.
pub(super) fn take_snapshots(txn: &mut Txn<'_>, context: &Context<'_>, takes: &[TakeSnapshot]) -> Applied<Response> {
    // All checks come first, because following a family for one member also follows it for the others.
    for take in takes {
        require_unchanged(txn, context, take)?;
    }
    for take in takes {
        follow(txn, &take.change)?;
        commit(txn, context, take)?;
    }
    Ok(Response::Done)
}

fn require_unchanged(txn: &Txn<'_>, context: &Context<'_>, take: &TakeSnapshot) -> Applied<()> {
    let TakeSnapshot { term, change, volume: source, snapshot, writers } = take;
    let (family, volume, id) = (&change.family, source.id, snapshot.id);
    let known: Option<FamilyRow> = txn.get(&versions::family(family.id))?;
    let sessions: Vec<(SessionId, SessionRow)> = others(txn, volume, SessionId::NONE)?;
    let mut writing = sessions.iter().filter(|(_, row)| !row.read_only);
    let is_unchanged = *term == context.term
        && known.is_none_or(|known| known.family.version < family.version && known.family.layer(id).is_none())
        && family.layer(id).is_some_and(|layer| family.layer(volume) == Some(layer.next()))
        && writing.clone().map(|(session, _)| session).eq(writers)
        && writing.all(|(_, row)| row.phase == Phase::Attached)
        && is_storage_settled(txn, volume, writers)?;
    if check!("a snapshot fails after a change", !is_unchanged) {
        let reason = "the volume's mounts or the leader changed meanwhile".into();
        return Err(Fail::Unkept(MetadataError::SnapshotFailed { reason }));
    }
    Ok(())
}

/// Gives a snapshot its totals, and the rows in which it differs from its volume.
fn commit(txn: &mut Txn<'_>, context: &Context<'_>, take: &TakeSnapshot) -> Applied<()> {
    let TakeSnapshot { volume: source, snapshot, writers, .. } = take;
    let (volume, id) = (source.id, snapshot.id);
    let Some(totals) = txn.get::<VolumeRow>(&volume::key(volume))? else {
        // The volume was never mounted. It reads this root too.
        make_root(txn, snapshot, context.stamp);
        let made: Option<VolumeRow> = txn.get(&volume::key(id))?;
        if let Some(made) = made {
            txn.put(volume::key(volume), &VolumeRow { record: source.clone(), ..made });
        }
        return Ok(());
    };
    let mut totals = VolumeRow { record: snapshot.clone(), bytes_granted: 0, ..totals };
    // The volume keeps its rows in its new layer, and the snapshot gets others in the sealed one.
    for (inode, row) in reserved(txn, volume, writers)? {
        txn.put(inode::key(volume, inode), &row);
        txn.put(inode::key(id, inode), &InodeRow { bounds: Vec::new(), late: Vec::new(), stale_bound: 0, ..row });
    }
    for (key, _) in txn.prefix(mark::orphans(volume), usize::MAX)? {
        leave_out(txn, volume, id, InodeId(number_at(&key, 1)), &mut totals)?;
    }
    txn.put(volume::key(id), &totals);
    recount_queue::inherit(txn, volume, id)
}

/// Removes an orphan from a new snapshot.
fn leave_out(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    snapshot: VolumeId,
    inode: InodeId,
    totals: &mut VolumeRow,
) -> Applied<()> {
    let row = crate::ops::find_inode(txn, volume, inode)?;
    let bytes = u128::from(row.charges().bytes);
    ensure!(totals.bytes_used >= bytes && totals.inodes_used > 0, "{volume}: totals fall below zero");
    totals.bytes_used -= bytes;
    totals.inodes_used -= 1;
    for table in VERSIONED {
        let prefix = |volume: VolumeId| Key::of(*table).number(volume.0).number(inode.0);
        let skipped = prefix(volume).done().len();
        for (key, value) in txn.prefix(prefix(volume).done(), usize::MAX)? {
            txn.remove(prefix(snapshot).name(&key[skipped..]).done());
            txn.put_raw(key.to_vec(), value);
        }
    }
    Ok(())
}

/// Removes the garbage among about `rows` stored rows of a family.
pub(super) fn sweep(txn: &mut Txn<'_>, id: VolumeId, rows: usize) -> Applied<Response> {
    let Some(mut row) = txn.get::<FamilyRow>(&versions::family(id))? else { return Ok(Response::Done) };
    // A server takes no step for a table that is newer than its release.
    let level = txn.level()?;
    let tables = VERSIONED.iter().filter(|table| match **table {
        loss::LOST => Revision::LostFileIndex.holds_at(level),
        held::BELOW => level.has(Feature::HeldNames),
        _ => true,
    });
    let mut tables = tables.map(|table| Bytes::from(Key::of(*table).number(id.0).done()));
    let (releases, from) =
        row.sweep.take().or_else(|| Some((row.family.releases(), tables.clone().next()?))).unwrap_or_default();
    let Some(table) = tables.find(|prefix| from.starts_with(prefix)) else {
        return Err(Fail::Broken(format!("the sweep of {id} is outside its tables")));
    };
    let range = KeyRange { start: Bound::Included(from), end: KeyRange::prefix(table).end };
    let mut found = txn.stored_range(range, rows.max(1))?;
    let next = match found.last().filter(|_| found.len() >= rows) {
        Some((last, _)) => {
            // The last row may have further versions.
            let after = Bytes::from([versions::split(last).0, &[1]].concat());
            let rest = KeyRange { start: Bound::Excluded(last.clone()), end: Bound::Excluded(after.clone()) };
            found.extend(txn.stored_range(rest, 4 * MEMBERS_MAX)?);
            Some(after)
        }
        None => tables.next(),
    };
    let readers = Readers::new(row.family.clone());
    for stored in found.chunk_by(|a, b| versions::split(&a.0).0 == versions::split(&b.0).0) {
        collect(txn, &readers, stored);
    }
    match next {
        Some(next) => row.sweep = Some((releases, next)),
        None => row.rows_swept = releases,
    }
    put_or_forget(txn, &row);
    Ok(Response::Done)
}

/// Removes the garbage among the versions of one row.
fn collect(txn: &mut Txn<'_>, readers: &Readers, stored: &[Pair]) {
    let layer = |pair: &Pair| versions::split(&pair.0).1;
    let find = |version: Layer| stored.iter().find(|pair| layer(pair) == version);
    let mut left: Vec<Layer> = stored.iter().map(layer).collect();
    loop {
        let garbage =
            readers.garbage(&left, |at| find(at).is_some_and(|pair| versions::value_of(at, &pair.1).is_none()));
        if garbage.is_empty() {
            return;
        }
        for (key, _) in garbage.iter().filter_map(|at| find(*at)) {
            txn.remove_stored(key.clone());
        }
        left.retain(|at| !garbage.contains(at));
    }
}

/// Records that the garbage chunks of a family's first `releases` are removed.
pub(super) fn chunks_swept(txn: &mut Txn<'_>, id: VolumeId, releases: u64) -> Applied<()> {
    if let Some(row) = txn.get::<FamilyRow>(&versions::family(id))? {
        put_or_forget(txn, &FamilyRow { chunks_swept: row.chunks_swept.max(releases), ..row });
    }
    Ok(())
}

/// Makes the survey of every family that has lost a member due. Below feature level 3, none looked for leftovers.
pub(super) fn sweep_chunks_again(txn: &mut Txn<'_>) -> Applied<()> {
    for (key, value) in txn.prefix(vec![versions::FAMILY], usize::MAX)? {
        txn.put(key.to_vec(), &FamilyRow { chunks_swept: 0, ..decode(&key, &value)? });
    }
    Ok(())
}

fn put_or_forget(txn: &mut Txn<'_>, row: &FamilyRow) {
    if row.family.is_empty() && row.rows_swept.min(row.chunks_swept) >= row.family.releases() {
        txn.remove(versions::family(row.family.id));
    } else {
        txn.put(versions::family(row.family.id), row);
    }
}
