//! Findings about disks that change their pool.

use super::code::Code;
use super::observation::{Observation, PoolChange, disk_subject};
use holdfast_wire::health::{Finding, Severity};

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    seen.pool_changes.iter().map(changing).collect()
}

fn changing(change: &PoolChange) -> Finding {
    let PoolChange { disk: (node, disk), from, to, nodes_missing } = change;
    let subject = disk_subject(*node, *disk);
    let finding = |why: String, action: String| {
        let summary = format!("{subject} names pool {to}, but is in pool {from}: {why}");
        Code::DiskChangingPool.finding(&subject, summary, action)
    };
    if *nodes_missing > 0 {
        let action = format!("Add storage nodes to pool {from}, or undo the change in the node's config.toml.");
        finding(format!("its groups can leave it once {nodes_missing} more nodes stay in pool {from}"), action)
    } else {
        let action = "Follow its progress: holdfast admin storage wait".into();
        Finding { severity: Severity::Notice, ..finding("its groups are moving off it".into(), action) }
    }
}
