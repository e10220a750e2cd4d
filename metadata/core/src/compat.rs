//! What each release can read. The simulator checks that nothing else is written before an upgrade is finalized.
//! [`leases`] translates the releases' lease messages.

pub(crate) mod leases;

use crate::command::{ClusterCommand, Command, FamilyCommand, Proposal, ScheduleCommand, VolumesCommand};
use holdfast_wire::codec;
use holdfast_wire::level::Level;
use serde::Serialize;

/// How many variants a release knows of each enum in the log. Variants are only appended, so their numbers suffice.
struct Variants {
    mutations: u8,
    volumes_commands: u8,
    cluster_commands: u8,
    node_changes: u8,
    view_steps: u8,
}

const RELEASE_0_1: Variants =
    Variants { mutations: 19, volumes_commands: 16, cluster_commands: 18, node_changes: 4, view_steps: 5 };
const RELEASE_0_2: Variants =
    Variants { mutations: 24, volumes_commands: 23, cluster_commands: 30, node_changes: 4, view_steps: 6 };

/// Whether the release whose highest level is `release` can decode a log entry.
pub fn release_reads_entry(release: Level, data: &[u8]) -> bool {
    let known = if release >= Level::V2 { RELEASE_0_2 } else { RELEASE_0_1 };
    let Ok(Proposal { command, .. }) = codec::decode(data) else { return data.is_empty() };
    match command {
        Command::Volumes(VolumesCommand::Mutate { mutation, .. }) => {
            variant(&mutation) < known.mutations && (release >= Level::V2 || !mutation.leaves_whiteout())
        }
        Command::Volumes(VolumesCommand::RaiseLevel { to })
        | Command::Cluster(ClusterCommand::RaiseLevel { to, .. }) => release >= Level::V2 && to <= release,
        Command::Volumes(VolumesCommand::Family(command)) if matches!(*command, FamilyCommand::Reclaim { .. }) => false,
        Command::Volumes(command) => variant(&command) < known.volumes_commands,
        Command::Cluster(ClusterCommand::Update { nodes, views }) => {
            nodes.iter().all(|change| variant(change) < known.node_changes)
                && views.iter().flat_map(|view| &view.steps).all(|step| variant(step) < known.view_steps)
        }
        Command::Cluster(ClusterCommand::Form { feature_level, .. }) => Level(feature_level) <= release,
        Command::Cluster(ClusterCommand::Schedule(
            ScheduleCommand::SetRepository { .. }
            | ScheduleCommand::SetTargetTask { .. }
            | ScheduleCommand::ChangeStandby { .. },
        )) => false,
        Command::Cluster(command) => variant(&command) < known.cluster_commands,
    }
}

/// Whether the release whose highest level is `release` knows the table of a key.
pub fn release_reads_row(release: Level, key: &[u8]) -> bool {
    if release >= Level::V2 {
        matches!(key.first(), Some(0x00..=0x28 | 0x30..=0x34 | 0x38..=0x3b | 0x40..=0x42 | 0x44 | 0x45))
    } else {
        matches!(key.first(), Some(0x00..=0x15 | 0x18 | 0x19 | 0x20..=0x25))
    }
}

/// The number of an enum's variant: the byte after the message version.
fn variant(value: &impl Serialize) -> u8 {
    codec::encode(value)[1]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(command: Command) -> Vec<u8> {
        codec::encode(&Proposal { stamp: Default::default(), command }).to_vec()
    }

    #[test]
    fn release_decodes_its_own_commands_but_not_newer_ones() {
        let reads = |command| release_reads_entry(Level::V1, &entry(command));
        let (session, sequence) = Default::default();
        assert!(reads(Command::Volumes(VolumesCommand::Abort { session, sequence, answered_below: sequence })));
        assert!(!reads(Command::Volumes(VolumesCommand::RaiseLevel { to: Level::V2 })));
        let place = holdfast_wire::admin::StoragePlace::In;
        assert!(reads(Command::Cluster(ClusterCommand::PlaceStorage { node: holdfast_types::NodeId(1), place })));
        assert!(!reads(Command::Cluster(ClusterCommand::RaiseLevel { to: Level::V2, checked: 0 })));
        assert!(!release_reads_row(Level::V1, &crate::tables::level::key()));
    }

    #[test]
    fn release_0_2_reads_level_2_but_not_level_3() {
        let raise = |to| entry(Command::Volumes(VolumesCommand::RaiseLevel { to }));
        assert!(release_reads_entry(Level::V2, &raise(Level::V2)));
        assert!(!release_reads_entry(Level::V2, &raise(Level::V3)));
        assert!(release_reads_row(Level::V2, &crate::tables::level::key()));
    }
}
