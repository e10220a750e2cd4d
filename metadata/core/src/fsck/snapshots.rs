//! Checks that shard 1 has committed every snapshot that shard 0 lists.
//!
//! The two tables may be at any two positions of their logs. Shard 1 commits a snapshot only in the command that first
//! shows it in its family, and removes both in one command. So a family's snapshot without a volume row was never
//! committed and never will be, and shard 0 must not list it at any time.

use crate::error::Applied;
use crate::logical::uncommitted;
use crate::replica::describe;
use crate::tables::snapshot::{self, SnapshotRow};
use crate::tables::versions::{FAMILY, FamilyRow};
use crate::txn::decode;
use holdfast_store::{KeyRange, View};

/// A finding for each listed snapshot whose contents shard 1 has lost.
///
/// # Errors
/// A message if a table cannot be read.
pub fn check_snapshots(cluster: &dyn View, volumes: &dyn View) -> Result<Vec<String>, String> {
    let run = || -> Applied<_> {
        let mut found = Vec::new();
        for pair in volumes.range(KeyRange::prefix(vec![FAMILY])) {
            let (key, value) = pair?;
            for id in uncommitted(volumes, &decode::<FamilyRow>(&key, &value)?.family)? {
                let key = snapshot::key(id);
                let Some(value) = cluster.get(&key)? else { continue };
                let row: SnapshotRow = decode(&key, &value)?;
                if row.pending.is_none() {
                    found.push(format!("snapshot {:?} is listed, but has no contents", row.snapshot.full_name()));
                }
            }
        }
        Ok(found)
    };
    run().map_err(|fail| describe(&fail))
}
