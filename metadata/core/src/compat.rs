//! What the previous release can read. The simulator checks that an unfinalized upgrade writes nothing else.

use crate::command::{
    ClusterCommand, Command, FamilyCommand, HostCommand, MoveCommand, Proposal, ScheduleCommand, ShardCommand,
    VolumesCommand,
};
use holdfast_wire::codec;
use holdfast_wire::level::Level;
use holdfast_wire::namespace::Mutation;
use serde::Serialize;

// How many variants of each enum the previous release knows. Variants are only appended, so counts suffice.

const VOLUMES_COMMANDS: u8 = 31;
const FAMILY_COMMANDS: u8 = 6;
const MUTATIONS: u8 = 35;
const ACTS: u8 = 3;
const NEW_NODES: u8 = 8;
const RENAME_MODES: u8 = 5;
const CLUSTER_COMMANDS: u8 = 35;
const NODE_CHANGES: u8 = 4;
const VIEW_STEPS: u8 = 6;
const ACCESS_COMMANDS: u8 = 8;
const SNAPSHOT_COMMANDS: u8 = 7;
const SCHEDULE_COMMANDS: u8 = 7;
const STANDBY_CHANGES: u8 = 7;
const SET_COMMANDS: u8 = 7;
const SHARD_COMMANDS: u8 = 4;
const MOVE_COMMANDS: u8 = 2;
const MOVE_CHANGES: u8 = 3;
const LOSS_COMMANDS: u8 = 2;
const HOST_COMMANDS: u8 = 4;

/// Whether the previous release can decode a log entry.
pub fn release_reads_entry(data: &[u8]) -> bool {
    let Ok(Proposal { command, .. }) = codec::decode(data) else { return data.is_empty() };
    match command {
        Command::Volumes(command) => reads_volumes_command(&command),
        Command::Cluster(command) => reads_cluster_command(&command),
    }
}

fn reads_volumes_command(command: &VolumesCommand) -> bool {
    let reads_fields = match command {
        VolumesCommand::Mutate { mutation, .. } => reads_mutation(mutation),
        VolumesCommand::RaiseLevel { to } => *to <= Level::LOWEST,
        VolumesCommand::Take { takings, .. } => takings.iter().all(|taking| knows(ACTS, &taking.by)),
        VolumesCommand::Squashed { attach: inner, .. } | VolumesCommand::Timed { rest: inner, .. } => {
            reads_volumes_command(inner)
        }
        VolumesCommand::Family(inner) => match inner.as_ref() {
            FamilyCommand::Cleaned { rest, .. } | FamilyCommand::Reclaim { rest, .. } => {
                knows(FAMILY_COMMANDS, inner) && reads_volumes_command(rest)
            }
            _ => knows(FAMILY_COMMANDS, inner),
        },
        _ => true,
    };
    knows(VOLUMES_COMMANDS, command) && reads_fields
}

fn reads_mutation(mutation: &Mutation) -> bool {
    let reads_fields = match mutation {
        Mutation::Create { node, .. } => knows(NEW_NODES, node),
        Mutation::Rename { mode, .. } => knows(RENAME_MODES, mode),
        Mutation::AsyncOps { changes, .. } => changes.iter().all(|change| reads_mutation(&change.mutation)),
        _ => true,
    };
    knows(MUTATIONS, mutation) && reads_fields
}

fn reads_cluster_command(command: &ClusterCommand) -> bool {
    let reads_fields = match command {
        ClusterCommand::RaiseLevel { to, .. } | ClusterCommand::Hosts(HostCommand::Begin { to, .. }) => {
            *to <= Level::LOWEST
        }
        ClusterCommand::Form { feature_level, .. } => Level(*feature_level) <= Level::LOWEST,
        ClusterCommand::Update { nodes, views } => {
            nodes.iter().all(|change| knows(NODE_CHANGES, change))
                && views.iter().flat_map(|view| &view.steps).all(|step| knows(VIEW_STEPS, step))
        }
        ClusterCommand::Shards(ShardCommand::Place { create, .. })
        | ClusterCommand::Move(MoveCommand::Begin { create: Some(create), .. }) => reads_cluster_command(create),
        ClusterCommand::Schedule(ScheduleCommand::ChangeStandby { change, .. }) => knows(STANDBY_CHANGES, change),
        ClusterCommand::Move(MoveCommand::Change { change, .. }) => knows(MOVE_CHANGES, change),
        ClusterCommand::Access(inner) => knows(ACCESS_COMMANDS, inner),
        ClusterCommand::Snapshot(inner) => knows(SNAPSHOT_COMMANDS, inner),
        ClusterCommand::Schedule(inner) => knows(SCHEDULE_COMMANDS, inner),
        ClusterCommand::Sets(inner) => knows(SET_COMMANDS, inner),
        ClusterCommand::Shards(inner) => knows(SHARD_COMMANDS, inner),
        ClusterCommand::Move(inner) => knows(MOVE_COMMANDS, inner),
        ClusterCommand::Loss(inner) => knows(LOSS_COMMANDS, inner),
        ClusterCommand::Hosts(inner) => knows(HOST_COMMANDS, inner),
        _ => true,
    };
    knows(CLUSTER_COMMANDS, command) && reads_fields
}

/// Whether the previous release knows the table of a key.
pub fn release_reads_row(key: &[u8]) -> bool {
    matches!(
        key.first(),
        Some(
            0x00..=0x28
            | 0x2f..=0x34
            | 0x38..=0x3b
            | 0x40..=0x45
            | 0x4d..=0x51
            | 0x5a..=0x5f
            | 0x68
            | 0x70
            | 0x71
            | 0x78..=0x7b,
        )
    )
}

/// Whether the previous release knows the variant of `value`.
fn knows(variants: u8, value: &impl Serialize) -> bool {
    variant(value) < variants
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
    fn release_0_5_reads_level_5_but_not_level_6() {
        let raise = |to| entry(Command::Volumes(VolumesCommand::RaiseLevel { to }));
        assert!(release_reads_entry(&raise(Level::V5)));
        assert!(!release_reads_entry(&raise(Level::V6)));
        assert!(release_reads_row(&[0x7b]));
        assert!(!release_reads_row(&[0x80]));
    }
}
