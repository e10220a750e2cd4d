//! Ambushes: faults that are triggered at the most damaging moment.

use crate::setup::Flavour;
use crate::{Local, Phase, Sim, replicas};
use holdfast_journal::memory::Loss;
use holdfast_sim::{Actor, WorldTime};
use holdfast_storage_core::local::{Change, LocalOp};
use holdfast_types::{GroupId, MemberId};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
use std::time::Duration;

/// Size from which a write is likely to overlap others.
const LARGE_WRITE_BYTES: usize = 8 << 10;

/// A client that is partitioned for this long is fenced if it holds a lease that another client wants.
pub(super) const FENCED_AFTER: Duration = Duration::from_secs(15);

/// A fault with a trigger.
#[derive(Clone, Debug)]
pub(crate) enum Ambush {
    /// After a change is acknowledged, every member of its group loses power and the primary stays down for long. The
    /// other members must have the change.
    Acknowledged { primary: Actor, others: Vec<usize> },
    /// After it requests a promotion, the primary is partitioned from the member and gets no reply, but keeps serving.
    /// If it then acknowledges a change, `LeftAlone` follows.
    Promoting { primary: Actor, member: Actor, group: GroupId },
    /// All other nodes lose power for long. This member must have every acknowledged change.
    LeftAlone { member: Actor },
    /// The node pauses before a client's change arrives. By the time it resumes, a new primary has applied that change
    /// and perhaps later ones to the same range.
    Overtaken { node: Actor },
    /// The primary dies after a change has reached one member but not the next primary. The two must reconcile, and the
    /// new primary's operation numbers must be new to both.
    HalfSent { primary: Actor },
    /// A client with the volume lease has answered calls whose namespace changes or file size are not yet committed. It
    /// is partitioned from the metadata servers until another client's mount gets it fenced. Everything that it
    /// reported as synced must survive.
    Unmade { client: usize },
    /// Power fails while a disk overwrites checkpointed data. An overwrite that bypassed the journal is then torn and
    /// cannot be repaired.
    Overwriting { node: usize },
}

/// A trap: an ambush that fires if a primary acknowledges a change when it should not.
#[derive(Clone, Debug)]
pub(crate) struct Lure {
    /// Expiry time.
    until: WorldTime,
    /// The ambush fires when `primary` acknowledges a change in this group.
    group: GroupId,
    primary: Actor,
    ambush: Ambush,
}

impl Sim {
    /// Trigger: a node is about to acknowledge a change.
    pub(crate) fn acknowledging(&mut self, primary: Actor, group: GroupId) {
        let now = self.world.now();
        let lured = |lure: &Lure| now < lure.until && (lure.primary, lure.group) == (primary, group);
        if let Some(lure) = self.lure.take_if(|lure| lured(lure)) {
            // The client gets its reply, but no disk makes further progress.
            return self.lie_in_wait(Duration::from_millis(2), lure.ambush);
        }
        let waits = matches!(self.setup.flavour, Flavour::PowerCuts | Flavour::Mixed) && self.may_ambush();
        if !waits {
            return;
        }
        let others = self.other_members(primary, group);
        // The worst moment is when the client has the reply and the other members' disks are still writing.
        if others.is_empty() || !others.iter().all(|at| self.nodes[*at].is_writing()) {
            return;
        }
        self.lie_in_wait(Duration::from_millis(2), Ambush::Acknowledged { primary, others });
    }

    /// Trigger: a file was synced, and its size is not yet committed.
    pub(crate) fn synced_before_told(&mut self, client: usize) {
        if self.may_ambush() && self.prng.chance(1, 2) {
            self.lie_in_wait(Duration::from_micros(1), Ambush::Unmade { client });
        }
    }

    /// Trigger: a call was answered while earlier asynchronous directory operations were uncommitted.
    pub(crate) fn answered_with_changes_unmade(&mut self, client: usize) {
        // For the first half of the hostile phase the client stays the only mount.
        let late = self.world.now() > WorldTime::after_start(self.setup.hostile / 2);
        if self.setup.clients == 1 && late && self.may_ambush() && self.prng.chance(1, 2) {
            self.lie_in_wait(Duration::from_micros(1), Ambush::Unmade { client });
        }
    }

    /// Trigger: a primary requests a member's promotion.
    pub(crate) fn promoting(&mut self, primary: Actor, group: GroupId, member: MemberId) {
        let waits = matches!(self.setup.flavour, Flavour::Members | Flavour::Reboots) && self.may_ambush();
        // The primary needs another in-sync member to acknowledge anything without the promoted one.
        if waits && !self.other_members(primary, group).is_empty() {
            let member = self.nodes[member.node.0 as usize - 1].actor;
            self.lie_in_wait(Duration::from_micros(1), Ambush::Promoting { primary, member, group });
        }
    }

    /// A group's in-sync nodes, except the primary.
    pub(super) fn other_members(&self, primary: Actor, group: GroupId) -> Vec<usize> {
        let Some(view) = self.leaders_map().and_then(|map| map.view(group).cloned()) else { return Vec::new() };
        let members = view.in_sync.iter().filter(|_| !view.is_dormant()).map(|member| member.node.0 as usize - 1);
        members.filter(|at| self.nodes[*at].actor != primary).collect()
    }

    /// Trigger: a client sends a change to a node.
    pub(crate) fn changing(&mut self, client: usize, node: Actor, request: &ChunkRequest, bytes: usize) {
        self.writing_alone(client, node, request, bytes);
        if matches!(self.setup.flavour, Flavour::PowerCuts | Flavour::Mixed) && self.may_ambush() && bytes > 0 {
            self.slow_down_others(node, request.group);
        }
        let halves = matches!(self.setup.flavour, Flavour::Votes | Flavour::Rebuild | Flavour::Reboots);
        if halves && self.may_ambush() && bytes > 0 && self.prng.chance(1, 8) {
            return self.send_half(node, request.group);
        }
        let waits = matches!(self.setup.flavour, Flavour::Zombies | Flavour::LostAnswers | Flavour::Leaders)
            && self.may_ambush();
        if waits && matches!(request.op, ChunkOp::Write { .. }) && bytes >= LARGE_WRITE_BYTES && self.prng.chance(1, 2)
        {
            self.lie_in_wait(Duration::from_micros(1), Ambush::Overtaken { node });
        }
    }

    /// Keeps a change that is in flight to a primary from reaching the next primary.
    fn send_half(&mut self, primary: Actor, group: GroupId) {
        let Some(map) = self.leaders_map() else { return };
        let (Some(view), homes) = (map.view(group), map.homes_of(group)) else { return };
        let leads = self.nodes.iter().any(|node| node.actor == primary && node.id == view.primary.node);
        let next = homes
            .iter()
            .map(|(node, _)| *node)
            .find(|node| *node != view.primary.node && view.in_sync.iter().any(|member| member.node == *node));
        let Some(next) = next.filter(|_| leads && view.in_sync.len() == 3) else { return };
        let length = self.length(300, 600);
        self.block_for(primary, self.nodes[next.0 as usize - 1].actor, length);
        // By then the third member has it.
        self.lie_in_wait(Duration::from_millis(10), Ambush::HalfSent { primary });
    }

    /// Trigger: a primary starts a resync. Its disk is slowed briefly, so that changes are in flight while it copies
    /// chunks.
    pub(crate) fn catching_up(&mut self, at: usize) {
        let aims = matches!(self.setup.flavour, Flavour::Members | Flavour::Reboots | Flavour::Rebuild);
        let idle = self.disks_slow.as_ref().is_none_or(|(until, _)| self.world.now() > *until);
        if aims && idle && self.phase == Phase::Hostile {
            let until = self.world.now() + self.length(20, 150);
            self.disks_slow = Some((until, vec![at]));
        }
    }

    /// Trigger: a disk starts a batch that takes the time `batch`.
    pub(crate) fn overwriting(&mut self, at: usize, batch: Duration) {
        if !matches!(self.setup.flavour, Flavour::Votes | Flavour::Rebuild) || !self.may_ambush() {
            return;
        }
        let Some(process) = self.nodes[at].process.as_ref().filter(|process| process.checkpointed) else { return };
        let over = |op: &LocalOp| match op.change {
            Change::Write { chunk, offset, .. } => {
                let there = || replicas::list(&process.store, op.group).unwrap_or_default();
                op.change.bytes() < LARGE_WRITE_BYTES
                    && !process.touched.contains(&(op.group, chunk))
                    && there().iter().any(|found| found.chunk == chunk && found.length > offset)
            }
            _ => false,
        };
        if process.writing.iter().any(|(_, op)| over(op)) {
            self.lie_in_wait(batch / 2, Ambush::Overwriting { node: at });
        }
    }

    /// Briefly slows the disks of all members but the primary. They will lack any change that is acknowledged
    /// meanwhile.
    fn slow_down_others(&mut self, primary: Actor, group: GroupId) {
        let others = self.other_members(primary, group);
        if others.is_empty() || self.prng.chance(1, 2) {
            return;
        }
        let until = self.world.now() + self.length(20, 100);
        self.disks_slow = Some((until, others.clone()));
        self.lure = Some(Lure { until, group, primary, ambush: Ambush::Acknowledged { primary, others } });
        self.ambush_after = until + Duration::from_millis(500);
    }

    /// Whether new cluster maps are withheld from an actor.
    pub(crate) fn is_map_held(&self, asker: Actor) -> bool {
        self.unaware.contains(&asker)
            || self.maps_late.is_some_and(|(until, actor)| self.world.now() < until && asker == actor)
            || self.maps_held.is_some_and(|(until, but)| self.world.now() < until && asker != but)
    }

    fn may_ambush(&self) -> bool {
        self.phase == Phase::Hostile && !self.setup.directed && self.world.now() > self.ambush_after
    }

    fn lie_in_wait(&mut self, delay: Duration, ambush: Ambush) {
        // Leave time for a loss from the power cut to be noticed before the next ambush.
        let soon = self.setup.flavour == Flavour::PowerCuts || matches!(ambush, Ambush::Overwriting { .. });
        let pause = if soon { 3 } else { 8 };
        self.ambush_after = self.world.now() + Duration::from_secs(pause);
        self.stats.faults += 1;
        self.world.after(self.director, delay, Local::Ambush(ambush));
    }

    /// Fires an ambush.
    pub(crate) fn spring(&mut self, ambush: &Ambush) {
        if self.phase != Phase::Hostile {
            return;
        }
        self.world.trace().note(&[], || format!("ambush {ambush:?}"));
        match ambush {
            Ambush::Acknowledged { others, .. } if !others.iter().all(|at| self.nodes[*at].is_writing()) => {
                self.ambush_after = self.world.now();
                return;
            }
            Ambush::Acknowledged { primary, others } => {
                // The others are readmitted without the primary after 6 s, or twice that if the leader changes.
                let long = self.length(11_000, 18_000);
                self.keep_away(*primary, long);
                self.crash_for(*primary, Loss::Power, long);
                for other in others {
                    let down = self.length(5, 300);
                    self.crash_for(self.nodes[*other].actor, Loss::Power, down);
                }
                // Make the writer read the data from storage, not from its cache.
                (0..self.clients.len()).for_each(|client| self.forget_what_was_read(client));
            }
            Ambush::Promoting { primary, member, group } => {
                let length = self.length(1_000, 1_900);
                self.part_for(*primary, &[*member], length);
                // Writes are still acknowledged while the rest of the group has not seen the new view.
                self.maps_held = Some((self.world.now() + length, *member));
                for server in 0..self.servers.len() {
                    self.block_for(self.servers[server].actor, *primary, length);
                }
                let ambush = Ambush::LeftAlone { member: *member };
                self.lure = Some(Lure { until: self.world.now() + length, group: *group, primary: *primary, ambush });
                // Retry soon if the trap does not fire.
                self.ambush_after = self.world.now() + length + Duration::from_secs(1);
            }
            Ambush::HalfSent { primary } => {
                let long = self.length(4_000, 7_000);
                self.keep_away(*primary, long);
                self.crash_for(*primary, Loss::Power, long);
            }
            Ambush::Unmade { client } => {
                let servers: Vec<Actor> = self.servers.iter().map(|server| server.actor).collect();
                self.part_for(self.clients[*client].actor, &servers, FENCED_AFTER);
                let other = self.clients[usize::from(*client == 0)].actor;
                self.world.after(other, Duration::from_millis(1), Local::MountNow);
            }
            Ambush::Overwriting { node } if !self.nodes[*node].is_writing() => {
                self.ambush_after = self.world.now();
                return;
            }
            Ambush::Overwriting { node } => {
                let down = self.length(5, 300);
                self.crash_for(self.nodes[*node].actor, Loss::Power, down);
            }
            Ambush::Overtaken { node } => {
                let length = self.length(5_000, 9_000);
                self.keep_away(*node, length);
                self.stop_for(*node, length);
            }
            Ambush::LeftAlone { member } => {
                for node in 0..self.nodes.len() {
                    let (actor, down) = (self.nodes[node].actor, self.length(9_000, 15_000));
                    if actor != *member {
                        self.keep_away(actor, down);
                        self.crash_for(actor, Loss::Power, down);
                    }
                }
            }
        }
        self.stats.ambushes += 1;
    }
}
