//! Checks file data: each slot of each file is a linearizable register.
//!
//! * An acknowledged write took effect, unless its mount ended uncleanly before a flush. In that case it may have taken
//!   effect, and its own mount may have read it.
//!   Only such a write may end early, at the block where its mount's size reservation ended.
//! * An ended mount's unflushed write never appears after its fence has settled and a reader has seen it absent,
//!   unless the mount replays it. It then takes effect by the time the mount has its write leases back.

use super::Sim;
use super::blocks::{SLOT_BYTES, SLOTS, first_slot_from, offset_of, slots_of, slots_of_hole, value_in, value_of_cut};
use super::record::{CallRecord, Moment};
use holdfast_client_core::{Call, Reply};
use holdfast_sim::check::{Effect, Register, RegisterInput, RegisterOutput, Verdict, linearizable_by_key};
use holdfast_sim::{History, WorldTime};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, GroupId, InodeId};
use holdfast_wire::namespace::Query;
use std::collections::{BTreeMap, BTreeSet};

/// The client that stands for snapshots in a history.
const SNAPSHOT: u32 = 99;

type Key = (InodeId, u64);
/// See [`Sim::flushes`].
pub(super) type Flushes = BTreeMap<(usize, Option<InodeId>), Vec<Flush>>;

/// A successful flush.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flush {
    invoked: u64,
    /// The mount made it under a later session, after a replay that had its leases at this order.
    replayed_at: Option<u64>,
}

/// A read or write of one slot.
#[derive(Clone, Copy, Debug)]
struct Touch {
    client: u32,
    mount: usize,
    invoked: u64,
    invoked_at: WorldTime,
    /// `None`: the operation may have taken effect at any later time, or never.
    returned: Option<u64>,
    write: bool,
    value: u64,
}

#[derive(Debug)]
struct Named {
    key: Key,
    input: RegisterInput<u64>,
}

impl Sim {
    pub(super) fn check_data(&mut self) -> Result<(), String> {
        let flushed = self.flushes();
        let mut touches = self.touches(&flushed)?;
        self.add_snapshots(&mut touches, &flushed)?;
        for (key, all) in &mut touches {
            self.weaken(*key, all, &flushed);
            self.check_zombies(*key, all)?;
        }
        self.check_registers(touches)
    }

    fn touch(&self, record: &CallRecord, write: bool, value: u64) -> Touch {
        let returned = record.returned.as_ref().filter(|returned| returned.result.is_ok());
        Touch {
            client: record.client as u32,
            mount: record.mount,
            invoked: record.invoked,
            invoked_at: record.invoked_at,
            returned: returned.map(|returned| returned.order),
            write,
            value,
        }
    }

    /// The value that a slot's bytes hold.
    fn value_read(&self, (inode, slot): Key, bytes: &[u8], flushes: &Flushes) -> Result<u64, String> {
        let is_optional = |write: &CallRecord| {
            let returned = write.returned.as_ref().filter(|returned| returned.result.is_ok());
            self.kept_from((write.mount, inode), returned.map_or(u64::MAX, |returned| returned.order), flushes)
                .is_none()
        };
        let may_be_cut = |value: &u64| {
            value.checked_sub(1).and_then(|number| self.record.calls.get(number as usize)).is_some_and(is_optional)
        };
        value_in(slot, bytes).or_else(|what| value_of_cut(slot, bytes).filter(may_be_cut).ok_or(what))
    }

    /// Every read and write, slot by slot.
    fn touches(&mut self, flushes: &Flushes) -> Result<BTreeMap<Key, Vec<Touch>>, String> {
        let mut touches: BTreeMap<Key, Vec<Touch>> = BTreeMap::new();
        let mut values = 0;
        for (number, record) in self.record.calls.iter().enumerate() {
            // Logs are not registers.
            let inode = |handle| {
                let inode = self.record.handles.get(&(record.mount, handle)).copied();
                inode.filter(|inode| !self.logs.has(*inode))
            };
            match &record.call {
                Call::Read { .. } | Call::Seek { .. } if self.may_be_old(record) => {}
                Call::Write { handle, offset, data, .. } => {
                    let Some(inode) = inode(*handle) else { continue };
                    for slot in slots_of(*offset, data.len() as u64) {
                        touches.entry((inode, slot)).or_default().push(self.touch(record, true, number as u64 + 1));
                    }
                }
                Call::Zero { handle, offset, length, .. } => {
                    let Some(inode) = inode(*handle) else { continue };
                    for slot in slots_of(*offset, *length) {
                        touches.entry((inode, slot)).or_default().push(self.touch(record, true, 0));
                    }
                }
                Call::SetAttributes { inode, set } if !self.logs.has(*inode) => {
                    let Some(size) = set.size else { continue };
                    for slot in first_slot_from(size)..SLOTS {
                        touches.entry((*inode, slot)).or_default().push(self.touch(record, true, 0));
                    }
                }
                Call::Read { handle, offset, length, .. } => {
                    let Some(inode) = inode(*handle) else { continue };
                    let Some(Ok(Reply::Data(data))) = record.returned.as_ref().map(|returned| &returned.result) else {
                        continue;
                    };
                    let bytes = data.clone().into_bytes();
                    for (at, slot) in slots_of(*offset, u64::from(*length)).enumerate() {
                        let from = (at as u64 * SLOT_BYTES).min(bytes.len() as u64) as usize;
                        let to = (from + SLOT_BYTES as usize).min(bytes.len());
                        let value = self.value_read((inode, slot), &bytes[from..to], flushes).map_err(|what| {
                            let story = self.story_of(inode, slot);
                            format!(
                                "client {} reads {inode} at {}: {what}\n  {story}",
                                record.client, record.invoked_at
                            )
                        })?;
                        touches.entry((inode, slot)).or_default().push(self.touch(record, false, value));
                        values += 1;
                    }
                }
                // A reported hole counts as a read of zeros.
                Call::Seek { handle, offset, seek } => {
                    let Some(inode) = inode(*handle) else { continue };
                    let Some(Ok(Reply::Position(at))) = record.returned.as_ref().map(|returned| &returned.result)
                    else {
                        continue;
                    };
                    for slot in slots_of_hole(*offset, *seek, *at) {
                        touches.entry((inode, slot)).or_default().push(self.touch(record, false, 0));
                        values += 1;
                    }
                }
                _ => {}
            }
        }
        self.stats.values += values;
        Ok(touches)
    }

    /// Adds a read of every slot for each snapshot, at its instant.
    fn add_snapshots(&self, touches: &mut BTreeMap<Key, Vec<Touch>>, flushes: &Flushes) -> Result<(), String> {
        for (id, Moment { orders: (invoked, returned), at }, image) in self.snapshots_read() {
            for (inode, node) in image.files().filter(|(inode, _)| !self.logs.has(*inode)) {
                for slot in 0..SLOTS {
                    let value = self
                        .value_read((inode, slot), node.bytes(offset_of(slot), SLOT_BYTES), flushes)
                        .map_err(|what| format!("snapshot {id} of {at}, {inode}: {what}"))?;
                    let (client, mount, returned) = (SNAPSHOT, usize::MAX, Some(returned));
                    if value != 0 || touches.contains_key(&(inode, slot)) {
                        let read = Touch { client, mount, invoked, invoked_at: at, returned, write: false, value };
                        touches.entry((inode, slot)).or_default().push(read);
                    }
                }
            }
        }
        Ok(())
    }

    /// When each successful flush was invoked, by mount and file (`None`: all files).
    pub(super) fn flushes(&self) -> Flushes {
        let (mut flushes, reported) = (Flushes::new(), self.reported_losses());
        let replays: Vec<_> = (0..self.record.mounts.len()).map(|mount| self.replay_of(mount)).collect();
        for record in &self.record.calls {
            let file = match &record.call {
                Call::Fsync { inode, .. } => Some(*inode),
                Call::SyncAll => None,
                _ => continue,
            };
            if record.returned.as_ref().is_some_and(|returned| returned.result.is_ok()) {
                let invoked = record.invoked;
                flushes.entry((record.mount, file)).or_default().push(Flush { invoked, replayed_at: None });
                // It also vouches for the mount's earlier sessions, unless a sync has reported their loss.
                let last = self.last_life(record.mount);
                let earlier = self.record.mounts.iter().enumerate().filter(|(_, mount)| mount.resumed == Some(last));
                for (mount, _) in earlier.filter(|_| !reported.contains(&(last, file))) {
                    let replayed_at = replays[mount].filter(|_| mount != record.mount).map(|(_, granted)| granted);
                    flushes.entry((mount, file)).or_default().push(Flush { invoked, replayed_at });
                }
            }
        }
        // A mount that reports a pause has flushed everything.
        for pause in self.record.queries.iter().filter(|query| matches!(query.query, Query::Paused { .. })) {
            if let Some(mount) = self.record.mounts.iter().position(|mount| mount.session == Some(pause.session)) {
                flushes.entry((mount, None)).or_default().push(Flush { invoked: pause.invoked, replayed_at: None });
            }
        }
        flushes
    }

    /// The order from which every host must see a write that returned at order `returned`. That is later only if it
    /// was replayed. `None` if it need not survive, because its mount ended uncleanly before flushing it.
    pub(super) fn kept_from(&self, (mount, inode): (usize, InodeId), returned: u64, flushes: &Flushes) -> Option<u64> {
        let ended = &self.record.mounts[mount];
        if !ended.over || ended.clean {
            return Some(returned);
        }
        let all = [Some(inode), None].into_iter().filter_map(|file| flushes.get(&(mount, file))).flatten();
        all.filter(|flush| flush.invoked > returned).map(|flush| flush.replayed_at.unwrap_or(returned)).min()
    }

    /// Makes the unflushed writes of an uncleanly ended mount optional, or late if it has replayed them. That mount's reads of them prove nothing.
    /// Writes that a lost block has refused are optional too.
    fn weaken(&self, key @ (inode, _): Key, all: &mut Vec<Touch>, flushes: &Flushes) {
        let mut weak: BTreeSet<(usize, u64)> = BTreeSet::new();
        for touch in all.iter_mut().filter(|touch| touch.write) {
            if self.losses.may_drop(self.record.mounts[touch.mount].session, key, touch.invoked_at) {
                touch.returned = None;
                weak.insert((touch.mount, touch.value));
            }
            let Some(returned) = touch.returned else { continue };
            touch.returned = self.kept_from((touch.mount, inode), returned, flushes);
            if touch.returned != Some(returned) {
                weak.insert((touch.mount, touch.value));
            }
        }
        // The mount may also have read its own unanswered writes.
        let unanswered = all.iter().filter(|touch| touch.write && touch.returned.is_none());
        let of_the_dead = unanswered.filter(|touch| {
            let mount = &self.record.mounts[touch.mount];
            mount.over && !mount.clean
        });
        weak.extend(of_the_dead.map(|touch| (touch.mount, touch.value)).collect::<Vec<_>>());
        all.retain(|touch| touch.write || !weak.contains(&(touch.mount, touch.value)));
        let writes: Vec<Touch> = all.iter().filter(|touch| touch.write).copied().collect();
        all.retain(|touch| !writes.iter().any(|write| self.is_read_of_waiting(touch, write)));
        for restart in self.forced_restarts_of(key) {
            all.retain(|touch| !writes.iter().any(|write| is_read_of_abandoned(touch, write, restart)));
        }
    }

    /// The orders at which an operator gave up the last in-sync replica of a slot's group.
    fn forced_restarts_of(&self, (inode, slot): Key) -> impl Iterator<Item = u64> {
        let chunk = ChunkIndex(offset_of(slot) / CHUNK_BYTES);
        let own = self.record.volume.map(|volume| GroupId::of(volume, inode, chunk, self.setup.groups));
        self.record.forced_restarts.iter().filter(move |(_, group)| own == Some(*group)).map(|(order, _)| *order)
    }

    /// Whether a session has read its own write that still waited when the session ended. The mount repeats such a write
    /// under its next session.
    fn is_read_of_waiting(&self, read: &Touch, write: &Touch) -> bool {
        let is_clients_read = !read.write && read.client != SNAPSHOT;
        let had_begun = read.returned.is_some_and(|returned| write.invoked < returned);
        is_clients_read && had_begun && write.value == read.value && self.is_later_life(write.mount, read.mount)
    }

    /// Checks that an ended session's write does not appear after a reader has seen it absent.
    fn check_zombies(&self, key: Key, all: &[Touch]) -> Result<(), String> {
        for ghost in all.iter().filter(|touch| touch.write && touch.returned.is_none() && touch.value != 0) {
            let session = self.record.mounts[ghost.mount].session;
            let Some(settled) = session.and_then(|session| self.truth[1].fence_settled(session)) else { continue };
            let later = |touch: &&Touch| touch.invoked_at > settled && touch.mount != ghost.mount;
            let without = all.iter().filter(later).filter(|touch| touch.value != ghost.value);
            let Some(first) = without.filter_map(|touch| touch.returned).min() else { continue };
            let replayed_from = self.replay_of(ghost.mount).map_or(u64::MAX, |(asked, _)| asked);
            let seen = all
                .iter()
                .filter(later)
                .filter(|touch| touch.returned.is_some_and(|returned| returned < replayed_from))
                .find(|touch| !touch.write && touch.value == ghost.value && touch.invoked > first);
            if let Some(seen) = seen {
                return Err(format!(
                    "{} slot {}: write {} of {session:?}, fenced by {settled}, \
                     appears at {} after a reader saw it absent",
                    key.0, key.1, ghost.value, seen.invoked_at
                ));
            }
        }
        Ok(())
    }

    /// Every slot is a linearizable register.
    fn check_registers(&self, touches: BTreeMap<Key, Vec<Touch>>) -> Result<(), String> {
        let mut history: History<Named, RegisterOutput<u64>> = History::new();
        let mut moments: Vec<(u64, bool, Key, Touch)> = Vec::new();
        for (key, all) in touches {
            let read = all.iter().filter(|touch| !touch.write).map(|touch| touch.value).collect::<BTreeSet<_>>();
            if read.is_empty() {
                continue;
            }
            for touch in all {
                // An optional write that no client read has no effect on the result.
                if touch.returned.is_none() && !read.contains(&touch.value) {
                    continue;
                }
                moments.push((touch.invoked, false, key, touch));
                if let Some(returned) = touch.returned {
                    moments.push((returned, true, key, touch));
                }
            }
        }
        moments.sort_by_key(|(order, end, key, _)| (*order, *end, *key));
        let mut open = BTreeMap::new();
        for (order, end, key, touch) in moments {
            if end {
                let call = open.remove(&(key, touch.invoked)).expect("it was invoked before");
                let output = if touch.write { RegisterOutput::Done } else { RegisterOutput::Value(Some(touch.value)) };
                history.returned(WorldTime(order), call, output);
            } else {
                let input = if touch.write { RegisterInput::Write(touch.value) } else { RegisterInput::Read };
                let call = history.invoke(touch.invoked_at, touch.client, Named { key, input });
                open.insert((key, touch.invoked), call);
            }
        }
        match linearizable_by_key(&Slots(Register { initial: Some(0) }), &history, |named| named.key) {
            Verdict::Linearizable => Ok(()),
            Verdict::Violation(text) => {
                let key = history
                    .calls()
                    .iter()
                    .map(|call| call.input.key)
                    .find(|key| text.starts_with(&format!("{key:?}:")));
                let story = key.map(|(inode, slot)| self.story_of(inode, slot)).unwrap_or_default();
                Err(format!("bytes: {text}\n  {story}"))
            }
            Verdict::Undecided { steps } => Err(format!("bytes: undecided after {steps} steps")),
        }
    }
}

/// Whether a client has read a write that was still unacknowledged at the order `restart`.
fn is_read_of_abandoned(read: &Touch, write: &Touch, restart: u64) -> bool {
    let is_clients_read = !read.write && read.client != SNAPSHOT;
    let was_waiting = write.invoked < restart && write.returned.is_none_or(|returned| returned > restart);
    is_clients_read && write.value == read.value && read.invoked < restart && was_waiting
}

/// The register model, for inputs that carry their slot.
struct Slots(Register<u64>);

impl holdfast_sim::check::Model for Slots {
    type Input = Named;
    type Output = RegisterOutput<u64>;
    type State = Option<u64>;

    fn is_same(&self, one: &Named, other: &Named) -> bool {
        matches!((&one.input, &other.input), (RegisterInput::Write(one), RegisterInput::Write(other)) if one == other)
    }

    fn effect(&self, named: &Named) -> Effect {
        self.0.effect(&named.input)
    }

    fn observed(&self, output: &Self::Output) -> Option<Self::State> {
        self.0.observed(output)
    }

    fn initial(&self) -> Self::State {
        self.0.initial()
    }

    fn step(&self, state: &Self::State, input: &Named, output: Option<&Self::Output>) -> Option<Self::State> {
        self.0.step(state, &input.input, output)
    }
}
