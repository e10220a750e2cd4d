//! State that all groups of a slice share during a step: time, map, effects, tickets and limits.

use crate::access::Access;
use crate::api::{Awaited, Config, Counters, Effect};
use crate::audits::Audits;
use crate::fair::Fairness;
use crate::families::Families;
use crate::kept::Kept;
use crate::local::{CommandTicket, LocalCommand};
use crate::low_mark::Leeway;
use crate::rates::ServedVolumes;
use crate::scrub::Scrubs;
use crate::shared_limits::SharedLimits;
use crate::slice::Slice;
use crate::write_queue::Priority;
use bytes::Bytes;
use holdfast_types::{DiskId, GroupId, InjectedBug, Instant, MapVersion, NodeId, SessionId, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, Refusal};
use holdfast_wire::disk_use::Tenant;
use holdfast_wire::group::GroupMessage;
use holdfast_wire::level::Feature;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::Request;
use holdfast_wire::quorum::{self, Contact};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The end of a volume's sessions in one map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fence {
    pub(crate) version: MapVersion,
    pub(crate) volume: VolumeId,
}

/// Bookkeeping across the groups of one slice.
#[derive(Debug, Default)]
pub(crate) struct NodeState {
    pub(crate) slice: Slice,
    next_ticket: u64,
    next_token: u64,
    pub(crate) access: Access,
    pub(crate) families: Families,
    pub(crate) served: ServedVolumes,
    pub(crate) fairness: Fairness,
    pub(crate) audits: Audits,
    /// The group and disk of each disk command in flight.
    pub(crate) owners: BTreeMap<CommandTicket, (GroupId, DiskId)>,
    /// Unanswered requests: the group, and whether a client sent it.
    requests: BTreeMap<u64, (GroupId, bool)>,
    /// Groups that want ticks.
    pub(crate) active: BTreeSet<GroupId>,
    pub(crate) counters: Counters,
    /// Bytes of chunk copies sent to other members.
    pub(crate) copied_bytes: u64,
    /// The limits of the whole node.
    pub(crate) shared: SharedLimits,
    /// The replicas that are being discarded.
    pub(crate) discarding: BTreeSet<(GroupId, DiskId)>,
    /// Chunks discarded so far.
    pub(crate) discarded: u64,
    /// Which replicas on other disks have given-up blocks.
    pub(crate) kept: Kept,
    /// Scrub schedule.
    pub(crate) scrubs: Scrubs,
    /// The leeway that each disk has last reported.
    pub(crate) leeways: BTreeMap<DiskId, Leeway>,
    /// Nodes whose stream is gone, and since when.
    pub(crate) lost: BTreeMap<NodeId, Instant>,
    /// Nodes that refused a connection, and when that was last reported to the leader.
    pub(crate) refused: BTreeMap<NodeId, Instant>,
    /// When each node was last reported as unresponsive.
    pub(crate) unresponsive: BTreeMap<NodeId, Instant>,
    pub(crate) contact: Contact,
    /// The fences that wait for unsettled operations, and in how many groups.
    pub(crate) fences: BTreeMap<Fence, usize>,
    /// The halted replicas that their views still list.
    pub(crate) halted: BTreeSet<(GroupId, DiskId)>,
    /// A replica has halted in this step, so `fences` and the bytes in `shared` may still count its part.
    pub(crate) is_miscounted: bool,
    /// Messages between a group's primary and the replica that it has left on another disk. Empty between steps.
    pub(crate) between_disks: VecDeque<(GroupMessage, Bytes)>,
    /// The newest map version known to exist. `map_asked` is when it was last requested.
    map_wanted: MapVersion,
    map_asked: Option<Instant>,
}

impl NodeState {
    pub(crate) fn new(slice: Slice, shared: SharedLimits, scrubs: Scrubs, fairness: Fairness) -> Self {
        Self { slice, shared, scrubs, fairness, ..Self::default() }
    }

    /// What a disk takes of the changes that need more space.
    pub(crate) fn leeway(&self, disk: DiskId) -> Leeway {
        self.leeways.get(&disk).copied().unwrap_or(Leeway::Ample)
    }

    /// Whether a node with this map waits for a newer one.
    pub(crate) fn lacks_map(&self, version: MapVersion) -> bool {
        version < self.map_wanted.max(MapVersion(1))
    }

    /// Registers a request, which is owed one answer.
    pub(crate) fn asked(&mut self, id: u64, group: GroupId, by_client: bool) {
        self.requests.insert(id, (group, by_client));
        if by_client {
            self.shared.client_asks();
        }
    }

    /// A group's unanswered requests.
    pub(crate) fn requests_of(&self, group: GroupId) -> Vec<u64> {
        self.requests.iter().filter(|(_, (of, _))| *of == group).map(|(id, _)| *id).collect()
    }

    /// Whether a request is still owed its answer.
    pub(crate) fn owes(&self, id: u64) -> bool {
        self.requests.contains_key(&id)
    }

    /// Unregisters a request. Returns its group, or `None` if it was already answered or cancelled.
    pub(crate) fn answered(&mut self, id: u64) -> Option<GroupId> {
        let (group, by_client) = self.requests.remove(&id)?;
        if by_client {
            self.shared.client_answered();
        }
        Some(group)
    }
}

/// The context of one step.
pub(crate) struct Ctx<'a> {
    pub(crate) now: Instant,
    pub(crate) config: &'a Config,
    pub(crate) map: &'a ClusterMap,
    pub(crate) node_state: &'a mut NodeState,
    pub(crate) effects: &'a mut Vec<Effect>,
}

impl Ctx<'_> {
    /// Whether the cluster's feature level allows a feature.
    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.map.level().has(feature)
    }

    /// False only in a test that has injected the bug.
    pub(crate) fn handles_lost_blocks(&self) -> bool {
        !self.config.bugs.has(InjectedBug::LostBlockStopsResync)
    }

    /// A group serves only with this many members in sync. If that is less than a majority, it accepts no client's
    /// change (`request::check`).
    pub(crate) fn min_in_sync(&self, group: GroupId) -> usize {
        quorum::members_needed(group, self.map.min_in_sync_of(group), self.map.homes_of(group).len())
    }

    /// The tenant of a session's change to the chunks that have `family` in their keys.
    pub(crate) fn tenant(&self, session: SessionId, family: VolumeId) -> Tenant {
        Tenant { family, volume: self.map.session(session).map(|grant| grant.volume) }
    }

    /// Gives a command to a disk.
    pub(crate) fn local(
        &mut self,
        group: GroupId,
        disk: DiskId,
        command: LocalCommand,
        request: Option<u64>,
    ) -> CommandTicket {
        let ticket = self.ticket(group, disk);
        self.effects.push(Effect::Local { disk, ticket, command, priority: Priority::Prompt, request });
        ticket
    }

    /// Issues the ticket for a group's next command to a disk.
    pub(crate) fn ticket(&mut self, group: GroupId, disk: DiskId) -> CommandTicket {
        self.node_state.next_ticket += 1;
        let ticket = CommandTicket(self.node_state.slice.id(self.node_state.next_ticket));
        self.node_state.owners.insert(ticket, (group, disk));
        ticket
    }

    /// Sends a message to another member.
    pub(crate) fn send(&mut self, message: GroupMessage, payload: Bytes, request: Option<u64>) {
        if message.to.node == self.config.node && message.to.disk != message.from.disk {
            self.node_state.between_disks.push_back((message, payload));
        } else {
            self.effects.push(Effect::SendPeer { to: message.to.node, message, payload, request });
        }
    }

    /// Answers a request, once; a request that was cancelled or answered before gets nothing.
    pub(crate) fn answer(&mut self, id: u64, answer: ChunkAnswer, payload: Bytes) {
        if self.node_state.answered(id).is_some() {
            self.effects.push(Effect::Answer { id, answer, payload, awaited: None });
        }
    }

    /// Like [`Self::answer`], for a numbered change.
    pub(crate) fn answer_change(&mut self, id: u64, answer: ChunkAnswer, awaited: Awaited) {
        if self.node_state.answered(id).is_some() {
            self.effects.push(Effect::Answer { id, answer, payload: Bytes::new(), awaited: Some(awaited) });
        }
    }

    pub(crate) fn refuse(&mut self, id: u64, refusal: Refusal) {
        self.answer(id, ChunkAnswer::Refused(refusal), Bytes::new());
    }

    /// Asks the metadata service to change a view.
    pub(crate) fn ask_view(&mut self, request: Request) {
        self.node_state.next_token += 1;
        let token = self.node_state.slice.id(self.node_state.next_token);
        self.effects.push(Effect::AskView { token, request });
    }

    /// Fetches a map version that is known to exist. Repeated requests for one version are rate-limited.
    pub(crate) fn want_map(&mut self, version: MapVersion) {
        if version <= self.map.version {
            return;
        }
        let recently = self.node_state.map_asked.is_some_and(|asked| self.now.since(asked) < self.config.limits.resend);
        if version > self.node_state.map_wanted || !recently {
            self.node_state.map_wanted = self.node_state.map_wanted.max(version);
            self.node_state.map_asked = Some(self.now);
            self.effects.push(Effect::FetchMap { at_least: version });
        }
    }

    /// Asks again for a map that did not come.
    pub(crate) fn want_map_again(&mut self) {
        let wanted = self.node_state.map_wanted.max(MapVersion(1));
        let asked = self.node_state.map_asked;
        if asked.is_none_or(|asked| self.now.since(asked) >= self.config.limits.ask_again) {
            self.want_map(wanted);
        }
    }

    /// Whether the metadata leader was heard recently enough that it completes no fence without this node.
    pub(crate) fn has_contact(&self) -> bool {
        self.node_state.contact.is_current(self.now, self.map.version, self.config.bugs)
    }

    /// Records that one group has no operations left that this fence waits for.
    pub(crate) fn fence_passed(&mut self, fence: Fence) {
        if let Some(groups) = self.node_state.fences.get_mut(&fence) {
            *groups -= 1;
            if *groups == 0 {
                self.node_state.fences.remove(&fence);
            }
        }
    }
}
