//! Operations that only mounts of release 0.1.0 send, and newer mounts until the cluster has feature level 2.

use super::Op;
use crate::error::Applied;
use crate::tables::mark;
use bytes::Bytes;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::namespace::Outcome;

impl Op<'_, '_> {
    /// Releases the delegation that was granted at `since`.
    pub(super) fn return_delegation(&mut self, inode: InodeId, since: LogIndex) -> Applied<Outcome> {
        let key = mark::opener(self.volume, inode, self.session);
        if self.txn.get_raw(&key)?.is_some_and(|value| mark::delegated_since(&value) == Some(since)) {
            self.txn.put_raw(key, Bytes::from_static(mark::WRITES));
        }
        Ok(Outcome::Done)
    }
}
