//! The health model: what is wrong with the cluster, what users notice, and what the operator does next.
//!
//! [`assess`] is a function of an [`Observation`]. Shard 0's leader calls it for status, metrics, logs and events.
//! Each server adds its findings about itself ([`Code::OWN`]).
//! `holdfast status` adds what only a caller can see ([`of_probes`]).
//! The commands that start, replace or add a server depend on what runs it, so `holdfast admin` adds those too.
//!
//! Invariant: no two findings of an assessment have the same code and subject.

mod certificates;
mod code;
mod domains;
mod encryption;
mod forks;
mod hosts;
mod moves;
mod observation;
mod pools;
mod restore;
mod rollback;
mod schedules;
mod servers;
mod space;
mod standbys;
mod storage;

pub use certificates::{Expiry, expiries};
pub use code::Code;
pub(crate) use domains::Crowding;
pub use domains::SPREAD_VOTES;
pub use encryption::{KEY_FIRST, directory_subject, note_locks, of_directories};
pub use hosts::{AWAITS_HOST, IS_REPLACED, LACKS_HOST, name_hosts};
pub use observation::{Absence, Certificates, DeletedUse, DiskFacts, Observation, PoolChange};
pub use observation::{disk_subject, node_subject, server_subject};
pub(crate) use restore::LOST_COUNTED_MAX;
pub(crate) use rollback::AFTER_ROLLBACK;
pub use servers::{OR_RESTORE, Probe, WITHOUT_MAJORITY, of_probes, shard_subject};
pub(crate) use servers::{halted, waiting};
pub use storage::{DISK_FIRST, of_blocked, rebuild_summary};

use holdfast_wire::health::Finding;
use std::collections::BTreeMap;

/// The most findings of one code. It bounds a status to a few megabytes and the metrics to a few thousand series.
pub const FINDINGS_PER_CODE_MAX: usize = 1000;

/// The leader's last regular assessment, for metrics.
#[derive(Debug)]
pub struct Overview {
    /// What the leader knew.
    pub seen: Observation,
    /// Its findings, with their start times.
    pub findings: Vec<Finding>,
}

/// The findings for an observation, worst first and without start times.
pub fn assess(seen: &Observation) -> Vec<Finding> {
    let mut findings = servers::findings(seen);
    findings.extend(storage::findings(seen));
    findings.extend(restore::findings(seen));
    findings.extend(pools::findings(seen));
    findings.extend(space::findings(seen));
    findings.extend(schedules::findings(seen));
    findings.extend(standbys::findings(seen));
    findings.extend(forks::findings(seen));
    findings.extend(moves::findings(seen));
    findings.extend(certificates::findings(seen));
    findings.extend(hosts::findings(seen));
    findings.extend(domains::findings(seen));
    findings.extend(encryption::findings(seen));
    encryption::note_refusals(&mut findings, seen);
    rollback::note(&mut findings, seen);
    note_locks(&mut findings);
    encryption::note_keys(&mut findings, &seen.directories);
    encryption::note_plain_hosts(&mut findings);
    hosts::note_removals(&mut findings, &seen.hosts);
    name_hosts(&mut findings, &seen.hosts);
    merge(Vec::new(), findings)
}

/// Combines two lists, worst first. A finding that is in both has the text of `newer` and the start time of `older`.
pub fn merge(older: Vec<Finding>, newer: Vec<Finding>) -> Vec<Finding> {
    let mut merged: Vec<Finding> = Vec::new();
    let mut by_code: BTreeMap<String, BTreeMap<String, usize>> = BTreeMap::new();
    for finding in older.into_iter().chain(newer) {
        let subjects = by_code.entry(finding.code.clone()).or_default();
        match subjects.get(&finding.subject) {
            Some(&at) => merged[at] = Finding { since: merged[at].since.or(finding.since), ..finding },
            None if subjects.len() < FINDINGS_PER_CODE_MAX => {
                subjects.insert(finding.subject.clone(), merged.len());
                merged.push(finding);
            }
            None => {}
        }
    }
    merged.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    merged
}
