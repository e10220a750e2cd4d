//! What the phases of a large cluster have cost, and the table that shows it.

use std::fmt;
use std::time::Duration;

/// The cost of one phase.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Requests of mounts. Each has one answer.
    pub mount_requests: u64,
    /// The bytes of those requests and their answers.
    pub mount_bytes: u64,
    /// Answers to mounts that have no call in progress.
    pub woken: u64,
    /// Requests of storage nodes to metadata servers.
    pub node_requests: u64,
    /// The bytes of those requests and their answers.
    pub node_bytes: u64,
    /// The rows that the metadata servers have scanned in memory, or read from their tables.
    pub server_rows: u64,
    /// The groups and sessions that storage nodes have visited for new maps.
    pub node_rows: u64,
    /// The time that the metadata servers' cores have taken.
    pub server_time: Duration,
}

impl Counts {
    pub(super) fn since(&self, before: &Self) -> Self {
        Self {
            mount_requests: self.mount_requests - before.mount_requests,
            mount_bytes: self.mount_bytes - before.mount_bytes,
            woken: self.woken - before.woken,
            node_requests: self.node_requests - before.node_requests,
            node_bytes: self.node_bytes - before.node_bytes,
            server_rows: self.server_rows - before.server_rows,
            node_rows: self.node_rows - before.node_rows,
            server_time: self.server_time - before.server_time,
        }
    }
}

/// The cost of each phase, in their order.
#[derive(Clone, Copy, Debug)]
pub struct Phases {
    /// The number of groups.
    pub groups: usize,
    /// All volumes are created.
    pub create: Counts,
    /// A storage node stops, and one period passes. Nothing is mounted yet.
    pub lose_node: Counts,
    /// All mounts start at once.
    pub mount_all: Counts,
    /// One period without calls.
    pub idle: Counts,
    /// One more mount starts.
    pub mount_one: Counts,
    /// It ends.
    pub unmount_one: Counts,
    /// The leader of the volume shard stops, and one period passes.
    pub failover: Counts,
    /// All mounts end at once.
    pub unmount_all: Counts,
    /// One mount ends after all those.
    pub unmount_last: Counts,
}

impl fmt::Display for Phases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| phase | mounts' requests | their bytes | answers to idle mounts | nodes' requests | their bytes \
             | rows on servers | rows on nodes | servers' ms |"
        )?;
        writeln!(f, "| --- |{}", " ---: |".repeat(8))?;
        for (name, counts) in [
            ("create all volumes", self.create),
            ("lose a node", self.lose_node),
            ("mount all", self.mount_all),
            ("idle", self.idle),
            ("mount one", self.mount_one),
            ("unmount one", self.unmount_one),
            ("failover", self.failover),
            ("unmount all", self.unmount_all),
            ("unmount one more", self.unmount_last),
        ] {
            let Counts {
                mount_requests, mount_bytes, woken, node_requests, node_bytes, server_rows, node_rows, ..
            } = counts;
            let ms = counts.server_time.as_millis();
            writeln!(
                f,
                "| {name} | {mount_requests} | {mount_bytes} | {woken} | {node_requests} | {node_bytes} \
                 | {server_rows} | {node_rows} | {ms} |"
            )?;
        }
        Ok(())
    }
}
