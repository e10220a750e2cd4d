//! Releases at feature level 1, where the only lease on an inode that the log records is the delegation.

use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::namespace::Mutation;

/// The level 1 form of a release. It records no open and grants no read lease.
pub(crate) fn release(inode: InodeId, seq: LogIndex) -> Mutation {
    Mutation::ReturnDelegation { inode, since: seq }
}

/// The inode that a mutation releases, if it is the level 1 form.
pub(crate) fn released_by(mutation: &Mutation) -> Option<InodeId> {
    if let Mutation::ReturnDelegation { inode, .. } = mutation { Some(*inode) } else { None }
}
