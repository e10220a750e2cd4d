//! Holds a request back until it may take its files, and has the takings logged that absent mounts must learn of.

use super::decision::{Decision, Decisions};
use super::holds;
use super::queue::MutationRequest;
use super::searches::{Holders, Progress, Searches};
use super::table::LeaseTable;
use super::takings::{Effect, Take, TakingVerdict, Takings};
use super::view::{Place, View};
use crate::command::{Act, Taking};
use crate::tables::absence::{self, WatchRow};
use crate::tables::answer;
use crate::volumes::sparing::may_be_held;
use crate::volumes::takings::is_news;
use holdfast_types::{InodeId, SessionId, VolumeId, check};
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
    pub(super) searches: &'a mut Searches,
    pub(super) table: &'a LeaseTable,
    pub(super) view: &'a View<'a>,
}

impl TakingArbiter<'_> {
    /// Asks for the files that a mutation changes. Returns them once no holder is in the way.
    pub(super) fn ask(&mut self, request: &MutationRequest, out: &mut Decisions<'_>) -> Option<Vec<Take>> {
        let takes = holds::taken_by(self.view, request);
        let directories = holds::moved_directories(self.view, request);
        let mut is_free = true;
        for take in takes.iter().copied() {
            // A turn for reading has taken nothing, so its holder asks like any other for a further use.
            let mut holders = match request.takes_file() {
                Some(_) => holds::holders(self.view, self.table, take),
                None => self.holders(take),
            };
            let is_moved = directories.contains(&take.place);
            if (is_moved || !holders.is_empty()) && self.is_applied(request) {
                return Some(Vec::new());
            }
            if check!("a rename takes the files below its directory", is_moved) {
                is_free &= self.add_holders_below(take, &mut holders, out);
            }
            is_free &= self.is_free(take, &holders, out);
        }
        is_free.then_some(takes)
    }

    /// Adds the sessions that hold something below a directory. Returns false while the search for more goes on.
    fn add_holders_below(&mut self, take: Take, holders: &mut Vec<SessionId>, out: &mut Decisions<'_>) -> bool {
        let (view, table) = (self.view, self.table);
        let volume = take.place.volume;
        let watch: Option<WatchRow> = view.read(|txn| txn.get(&absence::watch(volume))).unwrap_or_default();
        let holders_of = |inode| Holders {
            sessions: holds::holders(view, table, Take { place: Place { volume, inode }, ..take }),
            has_absent: watch
                .is_some_and(|watch| view.read(|txn| may_be_held(txn, volume, inode, &watch)).unwrap_or(true)),
        };
        let progress = self.searches.advance(view, take.taker, take.place, watch.is_some(), holders_of);
        if progress != Progress::Needless {
            holders.extend(self.searches.holders(take.taker, take.place));
            holders.sort_unstable();
            holders.dedup();
        }
        let Progress::Partial(prompted) = progress else { return true };
        if !prompted.is_empty() {
            out.push(Decision::WakeRenewals(prompted));
        }
        false
    }

    /// A mutation goes ahead with the files that [`Self::ask`] has returned. The log gets its takings first.
    pub(super) fn pass(&mut self, request: &MutationRequest, takes: Vec<Take>, out: &mut Decisions<'_>) {
        // `apply` sees what size commits and changes of inodes do, and whether they succeed.
        let is_commit = request.mutation().is_some_and(|mutation| mutation.size_commits().next().is_some());
        let mut news = Vec::new();
        for take in takes {
            if request.takes_file().is_none() && holds::is_leased(self.view, self.table, take) {
                // A mount does not mark the reservations of the appends that it buffers.
                self.takings.take(Take { effect: Effect::Bytes(Act::Extend), ..take });
                continue;
            }
            self.takings.take(take);
            if !is_commit && take.effect != Effect::Inode {
                news.extend(self.news(take));
            }
            // `apply` sees only the directory.
            let below = self.searches.held(take.taker, take.place);
            let moves = below.map(|inode| Taking { session: take.taker, inode, by: Act::Move });
            news.extend(moves.filter(|taking| self.is_news(take.place.volume, *taking)));
            self.searches.end(take.taker, take.place);
        }
        if !news.is_empty() {
            out.push(Decision::LogTakings(news));
        }
        let Some(volume) = self.view.shared_volume_of(request.session) else { return };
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
        let Some(volume) = self.view.shared_volume_of(taker) else { return Permit::Now };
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
        let TakingVerdict::Held(prompted) = self.takings.ask(take, holders, self.view.now, self.view.ticks) else {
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
        self.is_news(take.place.volume, taking).then_some(taking)
    }

    fn is_news(&self, volume: VolumeId, taking: Taking) -> bool {
        self.view.read(|txn| is_news(txn, volume, taking)).unwrap_or(true)
    }
}
