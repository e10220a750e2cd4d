//! Decides when the storage nodes count a limited volume's blocks, and judges the sum (`mod.rs`).
//!
//! ```text
//! its requests could have filled the room below its ceiling ──▶ each primary counts its groups ──▶ a command, if needed
//! ```
//! * A volume within its limit is counted once for each limit's worth of requests, or less often.
//! * An overfull volume is counted again while its mounts try to write, so that a purge releases it.
//! * A part of the count can show that a volume is overfull. Only a count of all groups sets a baseline.
//! * Everything here starts empty on a new leader.

use super::Limited;
use crate::cluster::Cluster;
use crate::command::ClusterCommand;
use crate::tables::ceiling::{Basis, CeilingRow};
use holdfast_types::{Instant, NodeId, Term, VolumeId};
use holdfast_wire::audit::{Audit, AuditOrders, AuditReport, Count};
use holdfast_wire::rate_cap::VOLUMES_IN_USE_MAX;
use std::collections::BTreeMap;
use std::time::Duration;

/// A volume's first audit under a leader follows requests for this fraction of the slack. No later one follows fewer.
const SLACK_PARTS: u64 = 16;
/// The least time between the starts of two audits of one volume.
const PAUSE: Duration = Duration::from_secs(1);

/// What the leader knows while it handles a heartbeat.
#[derive(Clone, Copy)]
pub(crate) struct Setting<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) term: Term,
    pub(crate) now: Instant,
    pub(crate) slack_bytes: u64,
}

/// An audit in progress.
#[derive(Debug)]
struct Round {
    /// The orders of the nodes that have not answered.
    awaited: BTreeMap<NodeId, Audit>,
    uncounted_groups: u32,
    bytes: u64,
}

/// What the leader knows of one volume.
#[derive(Debug)]
struct Account {
    basis: Basis,
    /// Since the last audit began.
    requested_bytes: u64,
    /// As the last audit has counted. `None` before the first, and if that has missed a group.
    stored_bytes: Option<u64>,
    began: Option<Instant>,
}

/// The leader's audits.
#[derive(Debug, Default)]
pub(crate) struct Auditor {
    accounts: BTreeMap<VolumeId, Account>,
    rounds: BTreeMap<VolumeId, Round>,
    /// The results that are to be recorded.
    verdicts: BTreeMap<VolumeId, CeilingRow>,
    begun: u32,
}

impl Auditor {
    /// Takes a node's report, and returns its orders.
    pub(crate) fn hear(&mut self, setting: Setting<'_>, node: NodeId, report: &AuditReport) -> AuditOrders {
        for (volume, bytes) in &report.requested_bytes {
            self.on_requested(setting, *volume, *bytes);
        }
        for (volume, count) in &report.counts {
            self.on_count(setting, node, *volume, *count);
        }
        let own = self.rounds.iter().filter_map(|(volume, round)| Some((*volume, round.awaited.get(&node)?.clone())));
        AuditOrders {
            audits: own.take(VOLUMES_IN_USE_MAX).collect(),
            overfull: setting.cluster.overfull().take(VOLUMES_IN_USE_MAX).collect(),
        }
    }

    /// The next command to propose. If it fails, a later audit repeats it.
    pub(crate) fn take_command(&mut self) -> Option<ClusterCommand> {
        self.verdicts.pop_first().map(|(volume, found)| ClusterCommand::RecordAudit { volume, found })
    }

    /// Forgets the volumes that are gone.
    pub(crate) fn forget_gone(&mut self, cluster: &Cluster) {
        self.accounts.retain(|volume, _| cluster.volumes.contains_key(volume));
        self.rounds.retain(|volume, _| cluster.volumes.contains_key(volume));
    }

    fn on_requested(&mut self, setting: Setting<'_>, volume: VolumeId, bytes: u64) {
        let Some(limited) = self.follow(setting.cluster, volume) else { return };
        let fresh = Account { basis: limited.basis, requested_bytes: 0, stored_bytes: None, began: None };
        let account = self.accounts.entry(volume).or_insert(fresh);
        account.requested_bytes = account.requested_bytes.saturating_add(bytes);
        if let Some(round) = self.rounds.get_mut(&volume) {
            // A node that has died, or whose disk hangs, has lost its groups.
            let leads =
                |node, group| setting.cluster.groups.get(group).is_some_and(|row| row.view.primary.node == node);
            let is_alive = |node| setting.cluster.nodes.get(&node).is_some_and(|row| row.record.alive);
            round
                .awaited
                .retain(|node, audit| is_alive(*node) && audit.groups.iter().all(|group| leads(*node, *group)));
            return self.judge(setting, volume, limited);
        }
        let ceiling = limited.ceiling_bytes(setting.slack_bytes);
        let room = limited.row.and(account.stored_bytes).map_or(0, |stored| ceiling.saturating_sub(stored));
        let is_overfull = limited.row.is_some_and(|row| row.is_overfull);
        let is_due = is_overfull || account.requested_bytes >= room.max(setting.slack_bytes / SLACK_PARTS);
        if is_due && account.began.is_none_or(|began| setting.now.since(began) >= PAUSE) {
            account.requested_bytes = 0;
            account.began = Some(setting.now);
            self.begin(setting, volume, limited.family);
        }
    }

    /// Looks a volume up, and drops what was known of it on another basis.
    fn follow(&mut self, cluster: &Cluster, volume: VolumeId) -> Option<Limited> {
        let limited = cluster.size_limited(volume);
        if self.accounts.get(&volume).map(|account| account.basis) != limited.map(|limited| limited.basis) {
            self.accounts.remove(&volume);
            self.rounds.remove(&volume);
        }
        limited
    }

    fn begin(&mut self, Setting { cluster, term, .. }: Setting<'_>, volume: VolumeId, family: VolumeId) {
        self.begun = self.begun.wrapping_add(1);
        let number = term.0 << 32 | u64::from(self.begun);
        let range = cluster.range_of(family);
        let mut awaited = BTreeMap::new();
        for (group, row) in range.ids().filter_map(|group| Some((group, cluster.groups.get(group)?))) {
            let audit = || Audit { number, family, map_min: cluster.version(), groups: Vec::new() };
            awaited.entry(row.view.primary.node).or_insert_with(audit).groups.push(group);
        }
        self.rounds.insert(volume, Round { awaited, uncounted_groups: range.groups, bytes: 0 });
    }

    fn on_count(&mut self, setting: Setting<'_>, node: NodeId, volume: VolumeId, count: Count) {
        let Some(limited) = self.follow(setting.cluster, volume) else { return };
        let is_awaited =
            |round: &&mut Round| round.awaited.get(&node).is_some_and(|audit| audit.number == count.number);
        let Some(round) = self.rounds.get_mut(&volume).filter(is_awaited) else { return };
        round.awaited.remove(&node);
        round.uncounted_groups = round.uncounted_groups.saturating_sub(count.groups);
        round.bytes = round.bytes.saturating_add(count.bytes);
        self.judge(setting, volume, limited);
    }

    /// Draws what follows from a volume's round so far, and ends the round if no node is awaited.
    fn judge(&mut self, setting: Setting<'_>, volume: VolumeId, limited: Limited) {
        let (Some(round), Some(account)) = (self.rounds.get(&volume), self.accounts.get_mut(&volume)) else { return };
        let is_over = round.awaited.is_empty();
        let is_complete = round.uncounted_groups == 0;
        let ceiling = limited.ceiling_bytes(setting.slack_bytes);
        let is_overfull = round.bytes > ceiling;
        // A lost group must neither release a volume nor stop it for good, so it counts as an average one.
        let groups = setting.cluster.range_of(limited.family).groups;
        let counted = groups.saturating_sub(round.uncounted_groups);
        let has_room =
            counted > 0 && u128::from(round.bytes) * u128::from(groups) <= u128::from(ceiling) * u128::from(counted);
        let verdict = match limited.row {
            None if is_complete => {
                Some(CeilingRow { basis: limited.basis, baseline_bytes: round.bytes, is_overfull: false })
            }
            Some(row) if row.is_overfull != is_overfull && (is_overfull || (is_over && has_room)) => {
                Some(CeilingRow { is_overfull, ..row })
            }
            Some(_) | None => None,
        };
        self.verdicts.extend(verdict.map(|row| (volume, row)));
        if is_over {
            account.stored_bytes = is_complete.then_some(round.bytes);
            self.rounds.remove(&volume);
        }
    }
}
