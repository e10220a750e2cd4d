//! Snapshots. A follower that is far behind receives the leader's rows in parts, and then passes a snapshot message to
//! its own Raft node.
//!
//! ```text
//! leader:   (idle) ──raft wants one──▶ Sending ──receiver done, or silent──▶ (idle, raft is told)
//! follower: (idle) ──part 0──▶ Receiving ──last part──▶ table replaced ──▶ raft restores ──▶ log restarted
//! ```
//! * The table's new content is invisible until it is complete and durable. A crash before that leaves the old content.
//!   A crash after it, but before the log is updated, is detected at the next start (`Replica::new`).
//! * Parts are accepted in order, and only a few are in flight.
//! * The leader keeps the entries after a snapshot until the follower has caught up.

use super::transfer::{Receiving, Sending};
use super::unapplied::Unapplied;
use super::{Event, Replica, members_of};
use crate::api::{Counters, Effect, LogPosition, StartError};
use crate::error::Fail;
use crate::machine::Machine;
use crate::tables::Row;
use crate::tables::applied::{self, AppliedRow};
use crate::txn::Hot;
use holdfast_store::{Batch, Replacement};
use holdfast_types::{ServerId, Term};
use holdfast_wire::peer::{PeerMessage, SnapshotPart};
use raft::eraftpb::{Message, MessageType, Snapshot};

impl<M: Machine> Replica<M> {
    /// Starts sending a snapshot to a follower, unless a transfer is already running.
    pub(super) fn start_snapshot(&mut self, to: ServerId, effects: &mut Vec<Effect>) {
        if self.sending.contains_key(&to) {
            return;
        }
        let transfer = self.transfer_next;
        self.transfer_next += 1;
        let sending = Sending::new(transfer, self.applied.at(), self.table.snapshot(), self.ticks);
        self.sending.insert(to, sending);
        self.catching_up.begin(to, self.applied.index);
        self.send_parts(to, effects);
    }

    /// Sends as many parts as may be in flight.
    fn send_parts(&mut self, to: ServerId, effects: &mut Vec<Effect>) {
        let term = self.term();
        let Some(sending) = self.sending.get_mut(&to) else { return };
        loop {
            match sending.next_part(self.shard, term, &self.config.limits, self.ticks) {
                Ok(Some(part)) => effects.push(Effect::Send { to, message: PeerMessage::Snapshot(part) }),
                Ok(None) => return,
                Err(error) => return self.halt(self.applied.index, &Fail::from(error)),
            }
        }
    }

    /// Handles a follower's report of its progress.
    pub(crate) fn snapshot_seen(
        &mut self,
        from: ServerId,
        transfer: u64,
        next: u32,
        done: bool,
        effects: &mut Vec<Effect>,
        counters: &mut Counters,
    ) {
        let now = self.ticks;
        let Some(sending) = self.sending.get_mut(&from).filter(|sending| sending.is(transfer)) else { return };
        if done {
            counters.snapshots_sent += u64::from(sending.is_finished());
            self.sending.remove(&from);
            return self.report_snapshot(from, true);
        }
        if !sending.confirm(next, now) {
            if next == 0 {
                // The follower has restarted the transfer, so start again from the current applied state.
                self.sending.remove(&from);
                return self.start_snapshot(from, effects);
            }
            return;
        }
        self.send_parts(from, effects);
    }

    /// Resends the parts that may be lost, and abandons transfers to silent followers.
    pub(super) fn tick_snapshots(&mut self, effects: &mut Vec<Effect>) {
        let now = self.ticks;
        let given_up: Vec<ServerId> =
            self.sending.iter().filter(|(_, s)| s.is_abandoned(now)).map(|(to, _)| *to).collect();
        for to in given_up {
            self.sending.remove(&to);
            self.report_snapshot(to, false);
        }
        for (to, sending) in &mut self.sending {
            let parts = sending.overdue(now).into_iter().map(PeerMessage::Snapshot);
            effects.extend(parts.map(|message| Effect::Send { to: *to, message }));
        }
    }

    /// A part arrived.
    pub(crate) fn snapshot_part(
        &mut self,
        from: ServerId,
        part: SnapshotPart,
        effects: &mut Vec<Effect>,
        counters: &mut Counters,
        events: &mut Vec<Event>,
    ) {
        if self.halted.is_some() || !self.filter.is_open() || part.term < self.term() {
            return;
        }
        let shard = self.shard;
        let transfer = part.transfer;
        let number = part.part;
        let mut answer = |next, done| {
            let message = PeerMessage::SnapshotSeen { shard, transfer, next, done };
            effects.push(Effect::Send { to: from, message });
        };
        if self.has_snapshot(&part) {
            self.receiving = None;
            return answer(number, true);
        }
        let at = LogPosition { index: part.index, term: part.index_term };
        let known = self.receiving.as_ref().is_some_and(|r| (r.from, r.transfer, r.at) == (from, transfer, at));
        if !known {
            if number != 0 {
                return answer(0, false);
            }
            self.receiving = None;
            match self.table.replace() {
                Ok(replacement) => {
                    self.receiving = Some(Receiving { from, transfer, at, next: 0, replacement });
                }
                Err(error) => return self.halt(self.applied.index, &Fail::from(error)),
            }
        }
        let Some(receiving) = self.receiving.as_mut() else { return };
        if number != receiving.next {
            return answer(receiving.next, false);
        }
        let mut batch = Batch::new();
        for (key, value) in part.rows.iter().filter(|(key, _)| !key.is_empty()) {
            batch.put(key.clone(), value.clone());
        }
        if let Err(error) = receiving.replacement.commit(batch) {
            return self.halt(self.applied.index, &Fail::from(error));
        }
        receiving.next += 1;
        if !part.last {
            return answer(receiving.next, false);
        }
        answer(number + 1, true);
        self.install(part.term, counters, events);
    }

    /// Whether this log already includes the snapshot's position.
    fn has_snapshot(&self, part: &SnapshotPart) -> bool {
        let log = &self.node.raft.raft_log;
        part.index.0 <= log.committed || log.match_term(part.index.0, part.index_term.0)
    }

    /// After the last part, replaces the table's content and notifies Raft.
    fn install(&mut self, term: Term, counters: &mut Counters, events: &mut Vec<Event>) {
        let Some(Receiving { from, at, replacement, .. }) = self.receiving.take() else { return };
        if let Err(fail) = self.replace_table(at, replacement) {
            return self.halt(at.index, &fail);
        }
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = at.index.0;
        snapshot.mut_metadata().term = at.term.0;
        let conf_state = match members_of(self.shard, &*self.table, &self.config) {
            Ok(members) => members,
            Err(StartError::Store(error)) => return self.halt(at.index, &error.into()),
            Err(error) => return self.halt(at.index, &Fail::Broken(error.to_string())),
        };
        // Raft updates its progress tracker but not its store, which later snapshots and restarts read.
        self.node.mut_store().set_members(conf_state.clone());
        snapshot.mut_metadata().set_conf_state(conf_state);
        let mut message = Message { from: from.0, to: self.config.id.0, term: term.0, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        message.set_snapshot(snapshot);
        let stepped = self.node.step(message);
        self.draw_election();
        if stepped.is_err() || self.node.snap().map(|snapshot| snapshot.get_metadata().index) != Some(at.index.0) {
            return self.halt(at.index, &Fail::Broken("raft rejected the snapshot that the table holds".into()));
        }
        counters.snapshots_installed += 1;
        events.push(Event::Changed);
    }

    fn replace_table(&mut self, at: LogPosition, replacement: Box<dyn Replacement>) -> Result<(), Fail> {
        replacement.finish()?;
        let bytes = self.table.get(&applied::key())?;
        let row =
            bytes.as_deref().map(AppliedRow::decode).transpose().map_err(|error| Fail::Broken(error.to_string()))?;
        let row = row
            .filter(|row| row.at() == at)
            .ok_or_else(|| Fail::Broken("the snapshot's rows do not match its declared log position".into()))?;
        self.applied = row;
        self.unapplied = Unapplied::default();
        self.tables_persisted = at.index;
        self.applied_bytes = 0;
        self.hot = Hot::load(&*self.table)?;
        self.machine = M::load(&*self.table)?;
        self.node.mut_store().set_applied(at);
        Ok(())
    }
}
