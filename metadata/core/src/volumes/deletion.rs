//! Volume deletion: the rows are removed in bounded steps, then the chunks, and then shard 0 forgets the volume.
//!
//! A family's sweep removes the rows and chunks of its members instead.
//!
//! ```text
//! (in use) ──DropVolume──▶ Rows ──DropStep…──▶ Chunks ──Dropped──▶ Done
//! ```

use crate::error::{Applied, Fail};
use crate::tables::session;
use crate::tables::volume::{self, DroppedRow};
use crate::tables::{Key, absence, blocks, lock, mark, overwrites, purge, taking, versions};
use crate::txn::Txn;
use holdfast_types::{SessionId, VolumeId, check};
use holdfast_wire::metadata::Response;

/// The tables whose keys begin with the volume, other than those that a family shares.
const OWN: &[u8] = &[
    absence::USES,
    taking::SLOT,
    overwrites::UNTIMED,
    blocks::RECOUNT,
    blocks::SEARCH,
    mark::OPENER,
    mark::ORPHAN,
    lock::LOCK,
    purge::TRIM,
    session::GENERATION,
];

pub(super) fn drop_volume(txn: &mut Txn<'_>, volume: VolumeId) -> Applied<Response> {
    if check!("a volume's deletion waits for its sessions", !txn.sessions_of(volume)?.is_empty()) {
        return Err(Fail::Wait);
    }
    let key = volume::dropped(volume);
    if txn.get_raw(&key)?.is_none() {
        txn.put(key, &DroppedRow::Rows);
        super::absences::forget_volume(txn, volume)?;
    }
    Ok(Response::Done)
}

pub(super) fn drop_step(txn: &mut Txn<'_>, volume: VolumeId, limit: usize) -> Applied<Response> {
    if txn.get(&volume::dropped(volume))? != Some(DroppedRow::Rows) {
        return Ok(Response::Done);
    }
    let mut left = limit.max(1);
    let is_shared = txn.get_raw(&versions::member(volume))?.or(txn.get_raw(&versions::family(volume))?).is_some();
    let shared = versions::VERSIONED.iter().chain(&[purge::PURGE]).filter(|_| !is_shared);
    let tables = OWN.iter().chain(shared).map(|table| Key::of(*table).number(volume.0).done());
    for prefix in tables.chain([mark::bounds_in(SessionId::SERVICE, volume)]) {
        for (key, _) in txn.prefix(prefix, left)? {
            txn.remove(key.to_vec());
            left -= 1;
        }
    }
    if left > 0 {
        txn.remove(volume::key(volume));
        txn.remove(absence::watch(volume));
        txn.put(volume::dropped(volume), &if is_shared { DroppedRow::Done } else { DroppedRow::Chunks });
    }
    Ok(Response::Done)
}

pub(super) fn dropped(txn: &mut Txn<'_>, volume: VolumeId) -> Applied<Response> {
    if txn.get(&volume::dropped(volume))? == Some(DroppedRow::Chunks) {
        txn.put(volume::dropped(volume), &DroppedRow::Done);
    }
    Ok(Response::Done)
}
