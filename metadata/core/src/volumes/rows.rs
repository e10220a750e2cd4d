//! Scans that several commands share.

use crate::error::Applied;
use crate::tables::Row;
use crate::tables::session::SessionRow;
use crate::txn::{Txn, decode};
use holdfast_types::{SessionId, VolumeId};

/// All rows of a type under a prefix, with their keys.
pub(super) fn rows<R: Row>(txn: &Txn<'_>, prefix: Vec<u8>, limit: usize) -> Applied<Vec<(Vec<u8>, R)>> {
    let pairs = txn.prefix(prefix, limit)?;
    pairs.into_iter().map(|(key, value)| Ok((key.to_vec(), decode(&key, &value)?))).collect()
}

/// Attached and ending sessions of a volume.
pub(super) fn others(txn: &Txn<'_>, volume: VolumeId, but: SessionId) -> Applied<Vec<(SessionId, SessionRow)>> {
    Ok(txn.sessions_of(volume)?.into_iter().filter(|(id, _)| *id != but).collect())
}
