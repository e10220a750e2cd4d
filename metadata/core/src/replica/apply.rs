//! Applies committed entries to the state machine.

use super::log::position;
use super::members::is_member;
use super::{Event, Outcome, Replica};
use crate::api::{Counters, HaltCause};
use crate::command::{Command, Proposal};
use crate::error::{Applied, Fail, ensure};
use crate::machine::{Context, Machine, Output};
use crate::tables::members::{self, MembersRow};
use crate::tables::{Row, applied};
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::{LogIndex, ShardId, Term};
use raft::StateRole;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};

/// Bytes of changes after which a batch is committed to the table, so that a long catch-up uses little memory.
const RUN_BYTES_MAX: usize = 4 << 20;
/// The number of commands after which a batch is committed.
const RUN_COMMANDS_MAX: usize = 1024;

impl<M: Machine> Replica<M> {
    /// Applies the committed entries, unless they may wait. Those of shard 0 never do: shard 1's leader reads them.
    pub(super) fn apply_due(&mut self, events: &mut Vec<Event>, counters: &mut Counters) {
        let may_wait = self.shard != ShardId::CLUSTER && self.other_leader().is_some();
        let entries = self.unapplied.take(may_wait);
        // The table of a replica that has diverged is sound, and a backup of it must have all that was committed.
        let is_able = self.halted.is_none() || matches!(self.halt_cause, HaltCause::Diverged);
        let Some(last) = entries.last().filter(|_| is_able) else { return };
        self.apply_all(&entries, events, counters);
        if self.halted.is_none() {
            self.node.advance_apply_to(last.index);
        }
    }

    /// Applies committed entries in order. Halts the replica at the first entry that cannot be applied.
    fn apply_all(&mut self, entries: &[Entry], events: &mut Vec<Event>, counters: &mut Counters) {
        let mut run = Batch::new();
        let mut run_commands = 0;
        let mut outcomes = Vec::new();
        for entry in entries {
            assert_eq!(entry.index, self.applied.index.0 + 1, "entries are applied in order");
            match self.apply_one(entry, &run, counters) {
                Ok((outcome, changes)) => {
                    run.merge(changes);
                    outcomes.push((entry.index, entry.term, outcome));
                }
                Err(fail) => {
                    self.halt(LogIndex(entry.index), &fail);
                    break;
                }
            }
            let at = position(entry);
            self.applied.index = at.index;
            self.applied.term = at.term;
            self.applied_bytes += entry.data.len() as u64;
            counters.applied += 1;
            run_commands += 1;
            if run_commands >= RUN_COMMANDS_MAX || run.bytes() >= RUN_BYTES_MAX {
                self.commit_run(std::mem::take(&mut run));
                run_commands = 0;
                if self.halted.is_some() {
                    // Stop here: a later batch would record an applied index beyond the batch that failed.
                    break;
                }
            }
        }
        if run_commands > 0 {
            self.commit_run(run);
        }
        if self.halted.is_some() {
            return;
        }
        self.node.mut_store().set_applied(self.applied.at());
        events.push(Event::Changed);
        for (index, term, outcome) in outcomes {
            if let Some((proposed, token)) = self.pending.remove(&index) {
                let outcome = if proposed == term { outcome } else { Some(Outcome::Lost) };
                events.push(Event::Proposed(token, outcome.unwrap_or(Outcome::Lost)));
            }
        }
    }

    fn apply_one(&mut self, entry: &Entry, run: &Batch, counters: &mut Counters) -> Applied<(Option<Outcome>, Batch)> {
        if entry.get_entry_type() != EntryType::EntryNormal {
            return Ok((None, self.apply_members(entry)?));
        }
        if entry.data.is_empty() {
            return Ok((None, Batch::new()));
        }
        let proposal: Proposal = holdfast_wire::codec::decode(&entry.data)
            .map_err(|error| Fail::Broken(format!("cannot decode a command: {error}")))?;
        self.applied.stamp = self.applied.stamp.max(proposal.stamp);
        let mut txn = Txn::new(&*self.table, &self.hot, run);
        let bugs = self.config.bugs;
        let index = LogIndex(entry.index);
        let term = Term(entry.term);
        let mut context = Context { index, term, stamp: proposal.stamp, bugs, counters };
        let outcome = match self.machine.apply(&mut txn, &mut context, &proposal.command) {
            Ok(output) => return Ok((Some(Outcome::Applied(Box::new(output))), txn.into_batch()?)),
            Err(Fail::Refused(error) | Fail::Unkept(error)) => {
                Outcome::Applied(Box::new(Output { at: index, result: Err(error), repeated: false }))
            }
            Err(Fail::Wait) => Outcome::Wait,
            Err(broken @ (Fail::Broken(_) | Fail::Disk(_))) => return Err(broken),
        };
        Ok((Some(outcome), Batch::new()))
    }

    /// Applies a membership change to Raft. Returns its row, which is committed together with the applied index.
    fn apply_members(&mut self, entry: &Entry) -> Applied<Batch> {
        let change = change_of(entry)?;
        let broken = |error: raft::Error| Fail::Broken(format!("invalid membership change: {error}"));
        let state = self.node.apply_conf_change(&change).map_err(broken)?;
        self.sending.retain(|to, _| is_member(&state, *to));
        if self.node.raft.state == StateRole::Leader && !is_member(&state, self.config.id) {
            // Step down. The raft crate keeps a removed leader in its role but drops its progress entry, and would look
            // that entry up when the next log entry becomes durable.
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
        let mut changes = Batch::new();
        changes.put(members::key(), MembersRow::of(&state).encode());
        self.node.mut_store().set_members(state);
        self.last_when_members_changed = self.node.raft.raft_log.last_index();
        Ok(changes)
    }

    /// Commits a batch together with the applied index. Halts the replica if that fails.
    fn commit_run(&mut self, mut run: Batch) {
        run.put(applied::key(), self.applied.encode());
        self.hot.follow(&run);
        if let Err(fail) = self.machine.follow(&run) {
            return self.halt(self.applied.index, &fail);
        }
        if let Err(error) = self.table.commit(run) {
            self.halt(self.applied.index, &Fail::from(error));
        }
    }

    /// The result that a command would have if it were applied now; changes nothing. Used by the injected bug "answer
    /// before commit".
    pub(crate) fn predict(&mut self, command: &Command, counters: &mut Counters) -> Option<Output> {
        let run = Batch::new();
        let mut txn = Txn::new(&*self.table, &self.hot, &run);
        let index = LogIndex(self.applied.index.0 + 1);
        let bugs = self.config.bugs;
        let mut context = Context { index, term: self.term(), stamp: self.applied.stamp, bugs, counters };
        self.machine.apply(&mut txn, &mut context, command).ok()
    }
}

fn change_of(entry: &Entry) -> Applied<ConfChangeV2> {
    let broken = |error: protobuf::ProtobufError| Fail::Broken(format!("invalid membership change: {error}"));
    // This code proposes only `ConfChangeV2`, never the older `ConfChange`.
    ensure!(
        entry.get_entry_type() == EntryType::EntryConfChangeV2,
        "a membership change in the unsupported older format"
    );
    let mut change = ConfChangeV2::default();
    protobuf::Message::merge_from_bytes(&mut change, &entry.data).map_err(broken)?;
    Ok(change)
}
