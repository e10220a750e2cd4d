//! Holds a request back until it may take its files, and has the takings logged that absent mounts must learn of.

use super::decision::{Decision, Decisions};
use super::holds;
use super::queue::MutationRequest;
use super::table::LeaseTable;
use super::takings::{Effect, Take, Takings, Verdict};
use super::view::{Place, View};
use crate::command::{Act, Taking};
use crate::tables::answer;
use crate::volumes::takings::is_news;
use holdfast_types::{InodeId, SessionId, check};
use holdfast_wire::namespace::Mutation;

/// Whether a session may change a file's bytes.
#[derive(Debug)]
pub(crate) enum Permit {
    Wait,
    Now,
    /// Once the log has this.
    After(Taking),
}

/// What the decisions about takings read and change.
pub(crate) struct TakingArbiter<'a> {
    pub(super) takings: &'a mut Takings,
    pub(super) table: &'a LeaseTable,
    pub(super) view: &'a View<'a>,
}

impl TakingArbiter<'_> {
    /// Asks for the files that a mutation changes. Returns them once no holder is in the way.
    pub(super) fn ask(&mut self, request: &MutationRequest, out: &mut Decisions<'_>) -> Option<Vec<Take>> {
        let takes = holds::taken_by(self.view, request);
        let mut is_free = true;
        for take in takes.iter().copied() {
            let holders = self.holders(take);
            if !holders.is_empty() && self.is_applied(request) {
                return Some(Vec::new());
            }
            is_free &= self.is_free(take, &holders, out);
        }
        is_free.then_some(takes)
    }

    /// A mutation goes ahead with the files that [`Self::ask`] has returned. The log gets its takings first.
    pub(super) fn pass(&mut self, request: &MutationRequest, takes: Vec<Take>, out: &mut Decisions<'_>) {
        // `apply` sees what size commits and changes of inodes do, and whether they succeed.
        let is_commit = request.mutation().is_some_and(|mutation| mutation.size_commits().next().is_some());
        for take in takes {
            if holds::is_leased(self.view, self.table, take) {
                // A mount does not mark the reservations of the appends that it buffers.
                self.takings.take(Take { effect: Effect::Bytes(Act::Extend), ..take });
                continue;
            }
            self.takings.take(take);
            if !is_commit && take.effect != Effect::Inode {
                out.list.extend(self.news(take).map(Decision::LogTaking));
            }
        }
        let Some(volume) = holds::shared_volume(self.view, request.session) else { return };
        match request.mutation() {
            Some(&Mutation::Close { inode, .. }) => self.takings.on_close(request.session, Place { volume, inode }),
            Some(&Mutation::SetLock { inode, lock }) if lock.kind.is_some() => {
                self.takings.on_lock(request.session, Place { volume, inode });
            }
            _ => {}
        }
    }

    /// Decides a `Take` query.
    pub(crate) fn permit(&mut self, taker: SessionId, inode: InodeId, out: &mut Decisions<'_>) -> Permit {
        if !self.view.is_leading {
            return Permit::Wait;
        }
        // The holder of the volume lease commits its changes before any mount can resume.
        let Some(volume) = holds::shared_volume(self.view, taker) else { return Permit::Now };
        let take = Take { taker, place: Place { volume, inode }, effect: Effect::Bytes(Act::Change) };
        if !self.is_free(take, &self.holders(take), out) {
            return Permit::Wait;
        }
        self.takings.take(take);
        self.news(take).map_or(Permit::Now, Permit::After)
    }

    fn holders(&self, take: Take) -> Vec<SessionId> {
        if holds::is_leased(self.view, self.table, take) {
            return Vec::new();
        }
        holds::holders(self.view, self.table, take)
    }

    fn is_free(&mut self, take: Take, holders: &[SessionId], out: &mut Decisions<'_>) -> bool {
        let Verdict::Held(prompted) = self.takings.ask(take, holders, self.view.now, self.view.ticks) else {
            return true;
        };
        if !prompted.is_empty() {
            out.push(Decision::WakeRenewals(prompted));
        }
        !check!("a change waits for the holders of its file")
    }

    /// Whether a mutation is a retry that gets its first reply, and so changes nothing.
    fn is_applied(&self, request: &MutationRequest) -> bool {
        let reply = self.view.read(|txn| txn.get_raw(&answer::key(request.session, request.sequence)));
        reply.is_ok_and(|reply| reply.is_some())
    }

    /// The taking, unless the log would learn nothing from it.
    fn news(&self, take: Take) -> Option<Taking> {
        let taking = Taking { session: take.taker, inode: take.place.inode, by: take.effect.act()? };
        self.view.read(|txn| is_news(txn, take.place.volume, taking)).unwrap_or(true).then_some(taking)
    }
}
