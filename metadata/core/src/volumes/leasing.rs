//! Passes the leader's inputs to the lease manager, and carries out its decisions.
//!
//! Waiting requests go to the manager one at a time, so each sees the effects of the decisions on those before it.

use super::context::VolumesContext;
use super::lead::{ReadFor, VolumesLead};
use super::leases::{Change, Decision, Decisions, LeaseManager, Place, View, Visibility, WaitingQuery};
use super::locks::LockWaits;
use super::{Volumes, absences};
use crate::api::Effect;
use crate::machine::Output;
use crate::replica::Replica;
use crate::replies::Waiter;
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::{InodeId, LogIndex, SessionId, Term, Timestamp};
use holdfast_wire::lease::Leased;
use holdfast_wire::metadata::Response;
use holdfast_wire::namespace::{Outcome, Query};

impl VolumesContext<'_> {
    /// Calls the lease manager, and then carries out its decisions in order.
    pub(super) fn with_leases<T>(
        &mut self,
        call: impl FnOnce(&mut LeaseManager, &View<'_>, &mut Decisions<'_>) -> T,
    ) -> T {
        let VolumesLead { leases, lock_waits, since, .. } = &mut *self.volumes_lead;
        let (config, replica, now, ticks) = (self.config, &*self.volumes, self.now, self.ticks);
        let wall = self.wall;
        let is_withheld = &|session, place| is_withheld(lock_waits, session, place) || is_spared(replica, place, wall);
        let view = View { config, replica, now, ticks, is_leading: since.is_some(), is_withheld };
        let mut decisions = Decisions { list: Vec::new(), counters: self.counters };
        let result = call(leases, &view, &mut decisions);
        decisions.list.into_iter().for_each(|decision| self.carry_out(decision));
        result
    }

    /// Reads the lease manager.
    pub(super) fn read_leases<T>(&self, read: impl FnOnce(&LeaseManager, &View<'_>) -> T) -> T {
        let VolumesLead { leases, lock_waits, since, .. } = &*self.volumes_lead;
        let (config, replica, now, ticks) = (self.config, &*self.volumes, self.now, self.ticks);
        let wall = self.wall;
        let is_withheld = &|session, place| is_withheld(lock_waits, session, place) || is_spared(replica, place, wall);
        read(leases, &View { config, replica, now, ticks, is_leading: since.is_some(), is_withheld })
    }

    fn carry_out(&mut self, decision: Decision) {
        match decision {
            Decision::Propose(request, change) => self.propose_mutation(request, change),
            Decision::Refuse(key, error) => {
                for waiter in self.volumes_lead.mutations.remove(&key).unwrap_or_default() {
                    self.refuse(waiter.asker, error.clone());
                }
            }
            Decision::Abort(command) => self.abort(command),
            Decision::Answer(waiter, session, query) => self.volumes_read(ReadFor::Query(waiter, session, query)),
            Decision::RefuseQuery(waiter, error) => self.refuse(waiter.asker, error),
            Decision::WakeRenewals(sessions) => self.ask_for_a_sign(&sessions),
            Decision::Report(report) => self.out.push(Effect::Report(report)),
        }
    }

    /// Advances the waiting mutations, in order of arrival.
    pub(super) fn advance_mutations(&mut self) {
        for waiting in self.volumes_lead.leases.take_mutations() {
            self.with_leases(|leases, view, out| leases.advance(view, waiting, out));
        }
    }

    /// Ends the change of a mutation that is applied, or lost if it has no output. Returns the answer's read leases.
    pub(super) fn end_change(&mut self, change: Option<&Change>, output: Option<&Output>) -> Option<Leased> {
        let change = change?;
        self.volumes_lead.leases.end_change(change);
        // The mutations that waited go first, so the answer grants nothing that they change.
        self.advance_mutations();
        let output = output?;
        self.with_leases(|leases, view, out| leases.grants(view, out).for_change(change, output))
    }

    /// The index at which the file in an answer was delegated to the session that gets the answer.
    pub(super) fn delegated_to(&self, session: SessionId, output: &Output) -> Option<LogIndex> {
        let Ok(Response::Outcome(Outcome::Attributes { attributes } | Outcome::Created { attributes, .. })) =
            &output.result
        else {
            return None;
        };
        let volume = self.volumes.machine.sessions().get(&session)?.volume;
        let (holder, since) = self.volumes.machine.delegated().get(&(volume, attributes.inode))?;
        // The answer may come from the reply cache, and other sessions may have had the file since.
        (*holder == session && *since <= output.at).then_some(*since)
    }

    /// Whether a session may see the result of its query.
    pub(super) fn screen(&self, session: SessionId, response: &mut Response) -> Visibility {
        self.read_leases(|leases, view| leases.screen(view, session, response, |place| self.is_holder_silent(place)))
    }

    /// Whether the holder of an inode's write lease or delegation is silent or gone.
    fn is_holder_silent(&self, place: Place) -> bool {
        self.volumes.machine.exclusive(place).is_some_and(|lease| {
            let row = self.volumes.machine.sessions().get(&lease.session);
            row.is_none_or(|row| self.is_session_silent(lease.session, row))
        })
    }

    /// Queues a query until an inode's write lease or delegation is released.
    pub(super) fn await_release(&mut self, waiter: Waiter, session: SessionId, query: Query, place: Place) {
        self.with_leases(|leases, view, out| {
            leases.queue_query(view, WaitingQuery { waiter, session, query, place }, out);
        });
    }

    /// Renews a session's read leases. Returns whether the session knows this leader. If not, the leader must answer
    /// at once, so that the session drops the leases of earlier leaders.
    pub(super) fn renew_leases(&mut self, session: SessionId, term: Term, recalled: u64, unused: &[InodeId]) -> bool {
        if term != self.volumes.term() || self.volumes_lead.since.is_none() {
            return false;
        }
        self.with_leases(|leases, view, _| leases.renew(view, session, recalled, unused));
        self.advance_mutations();
        true
    }

    /// Expires read leases, and answers the mutations' requests that have reached their deadline.
    pub(super) fn tick_waiting_mutations(&mut self) {
        let (now, ticks) = (self.now, self.ticks + self.hasty_ticks());
        self.counters.leases_lapsed += self.volumes_lead.leases.tick_read_leases(ticks);
        self.advance_mutations();
        let due = self.volumes_lead.leases.waiting_mutations().filter(|key| self.is_due(*key)).collect();
        self.with_leases(|leases, view, out| leases.expire_mutations(view, &due, out));
        // The remaining mutations stay in the queue, even if no request waits for them.
        let mut refused: Vec<Waiter> = Vec::new();
        for key in self.volumes_lead.leases.waiting_mutations() {
            let waiters = self.volumes_lead.mutations.get_mut(&key);
            refused.extend(waiters.into_iter().flat_map(|waiters| waiters.extract_if(.., |waiter| waiter.is_due(now))));
        }
        for waiter in refused {
            self.refuse(waiter.asker, LeaseManager::recall_pending());
        }
    }

    /// Answers the queries that can wait no longer, and expires recalls.
    pub(super) fn tick_waiting_queries(&mut self) {
        for waiting in self.volumes_lead.leases.take_queries() {
            if self.is_open(waiting.waiter.asker) {
                let is_holder_silent = self.is_holder_silent(waiting.place);
                self.with_leases(|leases, view, out| leases.tick_query(view, waiting, is_holder_silent, out));
            }
        }
        self.volumes_lead.leases.tick_recalls(self.ticks);
    }
}

/// Whether a session must not get an inode's write lease, because another session waits for a lock on the inode.
fn is_withheld(lock_waits: &LockWaits, session: SessionId, (volume, inode): Place) -> bool {
    lock_waits.of(volume, inode).any(|(waiting, _)| waiting != session)
}

/// Whether an inode's write lease could keep an absent mount out.
fn is_spared(replica: &Replica<Volumes>, place: Place, now: Timestamp) -> bool {
    let nothing = Batch::new();
    absences::is_spared(&Txn::new(&**replica.table(), replica.hot(), &nothing), place, now).unwrap_or(false)
}
