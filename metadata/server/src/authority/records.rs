//! Has shard 0 record public keys.

use crate::node::Node;
use holdfast_metadata_core::Input;
use holdfast_metadata_core::authority::Recording;
use holdfast_wire::retirement::KeyRecord;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

/// How long a certificate waits for its record. Its applicant waits for 2 s, and then asks again.
const PATIENCE: Duration = Duration::from_millis(1500);
const POLL: Duration = Duration::from_millis(5);

/// Asks for a record if shard 0 lacks it, and does not wait.
pub(super) fn propose(node: &Weak<Node>, record: KeyRecord) -> Recording {
    let Some(node) = node.upgrade() else { return Recording::Refused };
    let recording = node.ask(|core| core.recording(record));
    if recording == Recording::Wanted {
        node.tell(Input::RecordKey(record));
    }
    recording
}

/// Returns whether the record is committed, or is not needed. It waits out a refusal too, because this replica may have
/// yet to learn that a removed host is back.
pub(super) async fn commit(node: &Weak<Node>, record: KeyRecord) -> bool {
    let deadline = Instant::now() + PATIENCE;
    while propose(node, record) != Recording::Done {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(POLL).await;
    }
    true
}
