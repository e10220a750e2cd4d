//! What the writers of the absences' rows share.

use crate::error::Applied;
use crate::txn::Txn;
use holdfast_types::Timestamp;

/// A deadline for a row, in whole seconds.
pub(super) fn seconds_after(stamp: Timestamp, seconds: i64) -> Timestamp {
    Timestamp { seconds: stamp.seconds.saturating_add(seconds), nanos: 0 }
}

/// A command must not write the keys of a higher feature level.
pub(super) fn remove_if_present(txn: &mut Txn<'_>, key: Vec<u8>) -> Applied<()> {
    if txn.get_raw(&key)?.is_some() {
        txn.remove(key);
    }
    Ok(())
}
