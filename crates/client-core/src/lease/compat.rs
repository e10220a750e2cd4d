//! Translates between leases and the frozen messages of feature level 1.
//!
//! | lease | grant | recall | release |
//! | --- | --- | --- | --- |
//! | volume | `StartCaching` | `StopCaching`, whose event number is the `seq` | `StoppedCaching` |
//! | inode | `Answer::delegated` | `Renewed::wanted` | `ReturnDelegation` |

use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::Mutation;
use holdfast_wire::open::Access;

/// The release of the volume lease, with the files that are open.
pub(crate) fn release_volume(seq: u64, open: Vec<(InodeId, Access)>) -> Request {
    Request::StoppedCaching { event: seq, open }
}

/// The release of a delegation. It records no open and grants no read lease.
pub(crate) fn release_inode(inode: InodeId, seq: u64) -> Mutation {
    Mutation::ReturnDelegation { inode, since: LogIndex(seq) }
}

/// The inodes that a request of either level releases, each with the open that it records.
pub(crate) fn released_by(request: Request) -> Vec<(InodeId, Option<Access>)> {
    match request {
        Request::Mutate(Mutation::Release { inodes }) => inodes,
        Request::Mutate(Mutation::ReturnDelegation { inode, .. }) => vec![(inode, None)],
        _ => Vec::new(),
    }
}
