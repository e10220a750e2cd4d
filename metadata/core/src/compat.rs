//! What each release can read. The simulator checks that nothing else is written before an upgrade is finalized.
//! The module `leases` translates the releases' lease messages.

pub(crate) mod leases;

use crate::command::{
    ClusterCommand, Command, FamilyCommand, HostCommand, MoveCommand, Proposal, ScheduleCommand, ShardCommand,
    VolumesCommand,
};
use holdfast_wire::codec;
use holdfast_wire::level::Level;
use holdfast_wire::namespace::Mutation;
use serde::Serialize;

/// How many variants of an enum the releases of levels 1 to 5 know. Variants are only appended, so counts suffice.
type Variants = [u8; 5];

const VOLUMES_COMMANDS: Variants = [16, 23, 23, 28, 31];
const FAMILY_COMMANDS: Variants = [0, 4, 5, 5, 6];
const MUTATIONS: Variants = [19, 24, 30, 32, 35];
const ACTS: Variants = [0, 0, 0, 0, 3];
const NEW_NODES: Variants = [7, 7, 8, 8, 8];
const RENAME_MODES: Variants = [3, 4, 5, 5, 5];
const CLUSTER_COMMANDS: Variants = [18, 30, 33, 35, 35];
const NODE_CHANGES: Variants = [4, 4, 4, 4, 4];
const VIEW_STEPS: Variants = [5, 6, 6, 6, 6];
const ACCESS_COMMANDS: Variants = [0, 7, 7, 7, 8];
const SNAPSHOT_COMMANDS: Variants = [0, 5, 5, 5, 7];
const SCHEDULE_COMMANDS: Variants = [0, 4, 7, 7, 7];
const STANDBY_CHANGES: Variants = [0, 0, 7, 7, 7];
const SET_COMMANDS: Variants = [0, 3, 7, 7, 7];
const SHARD_COMMANDS: Variants = [0, 0, 3, 4, 4];
const MOVE_COMMANDS: Variants = [0, 0, 2, 2, 2];
const MOVE_CHANGES: Variants = [0, 0, 3, 3, 3];
const LOSS_COMMANDS: Variants = [0, 0, 0, 2, 2];
const HOST_COMMANDS: Variants = [0, 0, 0, 3, 4];

/// Whether the release whose highest level is `release` can decode a log entry.
///
/// # Panics
/// If no release has that level.
pub fn release_reads_entry(release: Level, data: &[u8]) -> bool {
    let Ok(Proposal { command, .. }) = codec::decode(data) else { return data.is_empty() };
    match command {
        Command::Volumes(command) => reads_volumes_command(release, &command),
        Command::Cluster(command) => reads_cluster_command(release, &command),
    }
}

fn reads_volumes_command(release: Level, command: &VolumesCommand) -> bool {
    let reads_fields = match command {
        VolumesCommand::Mutate { mutation, .. } => reads_mutation(release, mutation),
        VolumesCommand::RaiseLevel { to } => *to <= release,
        VolumesCommand::Take { takings, .. } => takings.iter().all(|taking| knows(release, ACTS, &taking.by)),
        VolumesCommand::Squashed { attach: inner, .. } | VolumesCommand::Timed { rest: inner, .. } => {
            reads_volumes_command(release, inner)
        }
        VolumesCommand::Family(inner) => match inner.as_ref() {
            FamilyCommand::Cleaned { rest, .. } | FamilyCommand::Reclaim { rest, .. } => {
                knows(release, FAMILY_COMMANDS, inner) && reads_volumes_command(release, rest)
            }
            _ => knows(release, FAMILY_COMMANDS, inner),
        },
        _ => true,
    };
    knows(release, VOLUMES_COMMANDS, command) && reads_fields
}

fn reads_mutation(release: Level, mutation: &Mutation) -> bool {
    let reads_fields = match mutation {
        Mutation::Create { node, .. } => knows(release, NEW_NODES, node),
        Mutation::Rename { mode, .. } => knows(release, RENAME_MODES, mode),
        Mutation::AsyncOps { changes, .. } => changes.iter().all(|change| reads_mutation(release, &change.mutation)),
        _ => true,
    };
    knows(release, MUTATIONS, mutation) && reads_fields
}

fn reads_cluster_command(release: Level, command: &ClusterCommand) -> bool {
    let reads_fields = match command {
        ClusterCommand::RaiseLevel { to, .. } | ClusterCommand::Hosts(HostCommand::Begin { to, .. }) => *to <= release,
        ClusterCommand::Form { feature_level, .. } => Level(*feature_level) <= release,
        ClusterCommand::Update { nodes, views } => {
            nodes.iter().all(|change| knows(release, NODE_CHANGES, change))
                && views.iter().flat_map(|view| &view.steps).all(|step| knows(release, VIEW_STEPS, step))
        }
        ClusterCommand::Shards(ShardCommand::Place { create, .. })
        | ClusterCommand::Move(MoveCommand::Begin { create: Some(create), .. }) => {
            reads_cluster_command(release, create)
        }
        ClusterCommand::Schedule(ScheduleCommand::ChangeStandby { change, .. }) => {
            knows(release, STANDBY_CHANGES, change)
        }
        ClusterCommand::Move(MoveCommand::Change { change, .. }) => knows(release, MOVE_CHANGES, change),
        ClusterCommand::Access(inner) => knows(release, ACCESS_COMMANDS, inner),
        ClusterCommand::Snapshot(inner) => knows(release, SNAPSHOT_COMMANDS, inner),
        ClusterCommand::Schedule(inner) => knows(release, SCHEDULE_COMMANDS, inner),
        ClusterCommand::Sets(inner) => knows(release, SET_COMMANDS, inner),
        ClusterCommand::Shards(inner) => knows(release, SHARD_COMMANDS, inner),
        ClusterCommand::Move(inner) => knows(release, MOVE_COMMANDS, inner),
        ClusterCommand::Loss(inner) => knows(release, LOSS_COMMANDS, inner),
        ClusterCommand::Hosts(inner) => knows(release, HOST_COMMANDS, inner),
        _ => true,
    };
    knows(release, CLUSTER_COMMANDS, command) && reads_fields
}

/// Whether the release whose highest level is `release` knows the table of a key.
pub fn release_reads_row(release: Level, key: &[u8]) -> bool {
    let needed = match key.first() {
        Some(0x00..=0x15 | 0x18 | 0x19 | 0x20..=0x25) => Level::V1,
        Some(0x16 | 0x17 | 0x1a..=0x1f | 0x26..=0x28 | 0x30..=0x34 | 0x38..=0x3b | 0x40..=0x42 | 0x44 | 0x45) => {
            Level::V2
        }
        Some(0x2f | 0x43 | 0x4d..=0x51 | 0x5a | 0x5b) => Level::V3,
        Some(0x5d..=0x5f | 0x68 | 0x70 | 0x71) => Level::V4,
        Some(0x5c | 0x78..=0x7b) => Level::V5,
        Some(0x84 | 0x85 | 0x88..=0x8a | 0x90 | 0x91 | 0x98 | 0xa0..=0xa3) => Level::V6,
        _ => return false,
    };
    needed <= release
}

/// Whether a release knows the variant of `value`.
fn knows(release: Level, variants: Variants, value: &impl Serialize) -> bool {
    variant(value) < variants[release.0 as usize - 1]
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

    #[test]
    fn release_0_3_reads_level_3_but_not_level_4() {
        let raise = |to| entry(Command::Volumes(VolumesCommand::RaiseLevel { to }));
        assert!(release_reads_entry(Level::V3, &raise(Level::V3)));
        assert!(!release_reads_entry(Level::V3, &raise(Level::V4)));
        assert!(release_reads_row(Level::V3, &[crate::tables::moves::MOVE]));
        assert!(!release_reads_row(Level::V3, &[crate::tables::moves::MOVE + 1]));
    }

    #[test]
    fn release_0_4_reads_level_4_but_not_level_5() {
        let raise = |to| entry(Command::Volumes(VolumesCommand::RaiseLevel { to }));
        let begin = |to| entry(Command::Cluster(ClusterCommand::Hosts(HostCommand::Begin { to, checked: 0 })));
        assert!(release_reads_entry(Level::V4, &raise(Level::V4)) && release_reads_entry(Level::V4, &begin(Level::V4)));
        assert!(!release_reads_entry(Level::V4, &raise(Level::V5)));
        assert!(!release_reads_entry(Level::V4, &begin(Level::V5)));
        assert!(release_reads_row(Level::V4, &[crate::tables::kept::KEPT]));
        assert!(!release_reads_row(Level::V3, &[crate::tables::kept::KEPT]));
    }

    #[test]
    fn release_0_5_reads_level_5_but_not_level_6() {
        let raise = |to| entry(Command::Volumes(VolumesCommand::RaiseLevel { to }));
        assert!(release_reads_entry(Level::V5, &raise(Level::V5)));
        assert!(!release_reads_entry(Level::V5, &raise(Level::V6)));
        assert!(release_reads_row(Level::V5, &[0x7b]));
        assert!(!release_reads_row(Level::V5, &[0x80]));
    }
}
