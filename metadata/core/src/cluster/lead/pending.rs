//! The leader's commands and reads in flight, and what each is for.
//!
//! Invariants:
//! * At most one of the leader's own commands of each kind is in flight.
//! * Each command and read gets its own completion event, also after the leader is deposed.

use super::plan::Read;
use crate::cluster::context::ClusterContext;
use crate::cluster::moves::move_guard::Cancellations;
use crate::cluster::servers::shard_choice;
use crate::command::{ClusterCommand, Command};
use crate::replica::Token;
use crate::replies::{Asker, Waiter};
use holdfast_types::{GroupId, ShardId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// What a proposed command is for.
#[derive(Debug)]
pub(super) enum Purpose {
    /// Its result answers a request.
    Answer(Asker),
    /// Once it is applied, the caller gets the group's current view.
    ShowView(Asker, GroupId),
    /// Once it is applied, the caller waits until the storage nodes have the map of that moment.
    Enforce(Waiter, Vec<VolumeId>),
    /// The leader's own work.
    Own(Work),
    /// The leader cancels the move with this copy, or records that it has.
    CancelMove(VolumeId),
}

/// The kinds of the leader's own commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    Fence,
    Nodes,
    VolumeGone,
    Servers,
    Events,
    Retention,
    Age,
    Snapshot,
    Schedules,
    Audit,
    Encryption,
    Timeline,
}

/// The commands and reads in flight.
#[derive(Debug, Default)]
pub(super) struct Pending {
    purposes: BTreeMap<Token, Purpose>,
    /// The shards of the new families whose commands are in flight.
    placed: BTreeMap<Token, ShardId>,
    own: BTreeSet<Work>,
    reads: BTreeMap<Token, (Waiter, Read)>,
}

impl Pending {
    /// Proposes a command. If it creates a family, chooses that family's shard.
    pub(super) fn propose(&mut self, cx: &mut ClusterContext<'_>, purpose: Purpose, mut command: ClusterCommand) {
        let token = cx.token();
        self.purposes.insert(token, purpose);
        if command.creates_family() {
            let queued: Vec<ShardId> = self.placed.values().copied().collect();
            let shard = shard_choice::least_loaded(&cx.replica.machine, cx.shards, &queued);
            self.placed.insert(token, shard);
            command = shard_choice::place(command, shard);
        }
        cx.replica.propose(token, Command::Cluster(command));
    }

    /// Proposes the leader's own work. The caller has checked that none of this kind is in flight.
    pub(super) fn propose_work(&mut self, cx: &mut ClusterContext<'_>, work: Work, command: ClusterCommand) {
        let fresh = self.own.insert(work);
        assert!(fresh, "at most one command of each kind is in flight");
        self.propose(cx, Purpose::Own(work), command);
    }

    pub(super) fn cancel_moves(&mut self, cx: &mut ClusterContext<'_>, cancellations: Cancellations) {
        for (copy, command) in cancellations {
            self.propose(cx, Purpose::CancelMove(copy), command);
        }
    }

    /// Whether a command of this kind is in flight.
    pub(super) fn has(&self, work: Work) -> bool {
        self.own.contains(&work)
    }

    /// Takes the purpose of a command that is applied or lost.
    pub(super) fn take_purpose(&mut self, token: Token) -> Option<Purpose> {
        self.placed.remove(&token);
        let purpose = self.purposes.remove(&token)?;
        if let Purpose::Own(work) = &purpose {
            self.own.remove(work);
        }
        Some(purpose)
    }

    /// Asks the replica to confirm that this server leads.
    pub(super) fn read(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, read: Read) {
        let token = cx.token();
        self.reads.insert(token, (waiter, read));
        cx.replica.read(token);
    }

    /// Takes a read that is confirmed or has failed.
    pub(super) fn take_read(&mut self, token: Token) -> Option<(Waiter, Read)> {
        self.reads.remove(&token)
    }

    /// Lets the next term propose work of every kind. The purposes and reads stay until their events arrive.
    pub(super) fn deposed(&mut self) {
        self.own.clear();
    }
}
