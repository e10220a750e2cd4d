//! Mounts a snapshot read-only without being told to.
//!
//! Only the metadata service can tell `VOLUME@NAME` from a volume of that name, and a mount's credential may list
//! neither. So a mount asks for a writable session, and takes this one refusal as the answer.

use crate::journal::Store;
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_client::{ClientError, MountError};
use holdfast_wire::snapshot;

/// Present if the mount shows a snapshot. A release that does not know this record cannot mount one.
const SNAPSHOT: Key = Key(Kind::Mount, 8, 0);

/// Whether a writable session was refused because its name is a snapshot's.
pub(crate) fn is_read_only_refusal(error: &MountError) -> bool {
    matches!(error, MountError::Client(ClientError::Refused { reason }) if snapshot::is_read_only_refusal(reason))
}

/// Records for later workers that the mount shows a snapshot.
pub(crate) fn record(store: &Store) {
    store.put(SNAPSHOT, &());
}

/// Whether the first worker found a snapshot.
pub(crate) fn is_recorded(store: &Store) -> bool {
    store.memory().get(SNAPSHOT).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_release_0_2_is_recognized() {
        let refused = |reason: &str| MountError::Client(ClientError::Refused { reason: reason.into() });
        assert!(is_read_only_refusal(&refused("\"db@one\" is a snapshot, which can only be mounted read-only")));
        assert!(!is_read_only_refusal(&refused("there is no volume \"db@one\"")));
    }
}
