//! The finding that the metadata servers run from older copies of their directories.

use super::code::Code;
use super::observation::{Observation, node_subject, some_of};
use holdfast_wire::health::{CLUSTER, Finding};

/// The way on in a cluster without `holdfast host`. The restore fits the old metadata to the newer chunks.
pub(crate) const AFTER_ROLLBACK: &str = "Put the current directories back, or make a backup with `holdfast admin metadata \
     backup FILE`, stop the metadata servers, and load it with `holdfast admin metadata restore`";
/// With `holdfast host`, the voters' data disks have the newer metadata.
const AFTER_ROLLBACK_OF_HOSTS: &str = "Restore the newer metadata from the data disks. Run this on a voter; it says what to \
     stop first: holdfast host restore";

/// Replaces the findings about nodes and groups, whose advice would give up data that is only refused.
pub(super) fn note(findings: &mut Vec<Finding>, seen: &Observation) {
    if seen.rollback_witnesses.is_empty() {
        return;
    }
    let follows = [
        Code::NodeDown,
        Code::NodeRefused,
        Code::GroupsDegraded,
        Code::GroupsBlocked,
        Code::VolumeBlocked,
        Code::GroupsNeedRecovery,
    ];
    findings.retain(|finding| !follows.iter().any(|code| code.matches(finding)));
    let witnesses: Vec<String> = seen.rollback_witnesses.iter().copied().map(node_subject).collect();
    let summary = format!(
        "the metadata servers run from older copies of their directories: they lack changes that were seen by {}",
        some_of(&witnesses)
    );
    let action = if seen.hosts.hosts.is_empty() { AFTER_ROLLBACK } else { AFTER_ROLLBACK_OF_HOSTS };
    findings.push(Code::MetadataRolledBack.finding(CLUSTER, summary, format!("{action}.")));
}
