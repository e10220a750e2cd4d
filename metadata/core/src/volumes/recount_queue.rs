//! Applies the commands that queue files for a recount, and that record its results.

use super::rows::rows;
use crate::command::Recounted;
use crate::error::Applied;
use crate::ops::{Op, block_map};
use crate::revisions::Revision;
use crate::tables::blocks::{self as table, SearchRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{Key, number_at};
use crate::txn::{Txn, decode};
use holdfast_types::{InodeId, SessionId, Timestamp, VolumeId};
use holdfast_wire::metadata::Response;

/// Starts a search of some volumes.
pub(super) fn search_all(txn: &mut Txn<'_>, is_wanted: fn(&VolumeRow) -> bool) -> Applied<()> {
    for (_, row) in rows::<VolumeRow>(txn, Key::of(volume::VOLUME).done(), usize::MAX)? {
        if is_wanted(&row) {
            txn.put(table::search(row.record.id), &SearchRow { after: InodeId(0) });
        }
    }
    Ok(())
}

/// Passes unfinished work on to a snapshot, and from there to a volume that starts from it.
pub(super) fn inherit(txn: &mut Txn<'_>, from: VolumeId, to: VolumeId) -> Applied<()> {
    if txn.get_raw(&table::search(from))?.is_some() || !txn.prefix(table::recounts(from), 1)?.is_empty() {
        txn.put(table::search(to), &SearchRow { after: InodeId(0) });
    }
    Ok(())
}

/// Queues the files to recount among a volume's next `limit` inodes, and indexes the lost ones.
pub(super) fn search(txn: &mut Txn<'_>, stamp: Timestamp, volume: VolumeId, limit: usize) -> Applied<Response> {
    let Some(SearchRow { after }) = txn.get(&table::search(volume))? else { return Ok(Response::Done) };
    let found = txn.prefix_after(Key::of(inode::INODE).number(volume.0).done(), inode::key(volume, after), limit)?;
    // A snapshot records only that some files were queued, so each file with a block map may be one of them.
    let includes_mapped = Revision::InheritedRecounts.holds_at(txn.level()?);
    for (key, value) in &found {
        let row: InodeRow = decode(key, value)?;
        if row.lost_from().is_some() {
            service(txn, volume, stamp).index_lost(InodeId(number_at(key, 1)), true)?;
        }
        if row.awaits_recount() || (includes_mapped && row.allocation().is_mapped()) {
            block_map::request_recount(&mut service(txn, volume, stamp), InodeId(number_at(key, 1)))?;
        }
    }
    match found.last().filter(|_| found.len() == limit) {
        Some((key, _)) => txn.put(table::search(volume), &SearchRow { after: InodeId(number_at(key, 1)) }),
        None => txn.remove(table::search(volume)),
    }
    Ok(Response::Done)
}

/// Applies what storage has reported.
pub(super) fn recounted(txn: &mut Txn<'_>, stamp: Timestamp, files: &[Recounted]) -> Applied<Response> {
    for file in files {
        if txn.get_raw(&volume::dropped(file.volume))?.is_none() {
            block_map::recounted(&mut service(txn, file.volume, stamp), file)?;
        }
    }
    Ok(Response::Done)
}

fn service<'t, 'a>(txn: &'t mut Txn<'a>, volume: VolumeId, stamp: Timestamp) -> Op<'t, 'a> {
    Op::at(txn, volume, SessionId::SERVICE, stamp)
}
