//! What a new cluster still lacks: storage nodes for its pool, and voters.

use holdfast_wire::admin::{ClusterStatus, ServerPlace, StoragePlace, StorageStatus};
use holdfast_wire::hosts::VOTERS;

pub const INVITE: &str = "On a voter, this prints the command for them: holdfast host token";

/// How far a cluster is from being complete.
pub struct Growth {
    /// The storage nodes that could take data.
    nodes: usize,
    /// The number of nodes that the pool needs.
    replicas: usize,
    pub is_formed: bool,
    pub voters: usize,
}

impl Growth {
    pub fn of(status: &ClusterStatus, replicas: u32) -> Self {
        let serves = |node: &&StorageStatus| {
            node.alive && node.place == StoragePlace::In && node.disks.iter().any(|disk| !disk.failed)
        };
        Self {
            nodes: status.storage.iter().filter(serves).count(),
            replicas: replicas as usize,
            is_formed: status.groups_total > 0,
            voters: status.metadata.iter().filter(|server| server.place == ServerPlace::Voter).count(),
        }
    }

    /// Whether nothing more happens until another host joins.
    pub fn is_settled(&self) -> bool {
        (self.is_formed || self.nodes < self.replicas) && (self.voters >= VOTERS || self.nodes < VOTERS)
    }

    /// Why there is no volume yet.
    pub fn of_pool(&self) -> String {
        match self.replicas.saturating_sub(self.nodes) {
            0 => "the pool is forming".into(),
            missing => format!(
                "volumes need {} with a running storage node: the cluster has {} of {}",
                more_hosts(missing),
                self.nodes,
                self.replicas
            ),
        }
    }

    /// What the metadata servers wait for while there are too few.
    pub fn of_voters(&self) -> String {
        match VOTERS.saturating_sub(self.nodes) {
            0 => {
                "The metadata grows to three voters by itself. If it does not, check that the hosts reach each other's \
                  metadata port (UDP), and on each read: journalctl -u holdfast-host"
                    .into()
            }
            missing => format!("With {}, the metadata grows to three voters by itself. {INVITE}", more_hosts(missing)),
        }
    }
}

pub fn more_hosts(count: usize) -> String {
    format!("{count} more {}", if count == 1 { "host" } else { "hosts" })
}
