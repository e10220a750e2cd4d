//! Scans that several commands share.

use crate::error::Applied;
use crate::tables::session::{self, SessionRow};
use crate::tables::{Key, Row, number_at};
use crate::txn::{Txn, decode};
use holdfast_types::{SessionId, VolumeId};

/// All rows of a type under a prefix, with their keys.
pub(super) fn rows<R: Row>(txn: &Txn<'_>, prefix: Vec<u8>, limit: usize) -> Applied<Vec<(Vec<u8>, R)>> {
    let pairs = txn.prefix(prefix, limit)?;
    pairs.into_iter().map(|(key, value)| Ok((key.to_vec(), decode(&key, &value)?))).collect()
}

/// Attached and ending sessions of a volume.
pub(super) fn others(txn: &Txn<'_>, volume: VolumeId, but: SessionId) -> Applied<Vec<(SessionId, SessionRow)>> {
    let all = rows::<SessionRow>(txn, Key::of(session::SESSION).done(), usize::MAX)?;
    let of_volume = all.into_iter().map(|(key, row)| (SessionId(number_at(&key, 0)), row));
    Ok(of_volume.filter(|(id, row)| row.volume == volume && *id != but).collect())
}
