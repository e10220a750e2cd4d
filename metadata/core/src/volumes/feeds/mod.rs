//! Tells the mounts with the option `notify` what has changed in their volumes (docs/design/notify.md).
//!
//! Invariants:
//! * A volume has a feed only while it has a subscriber. Without one, no change is observed or reported.
//! * A session reads and writes only the feed of its own volume.
//! * No mutation waits for a subscriber. All of this is in the leader's memory.

pub(crate) mod feed;
mod listing;

use super::context::VolumesContext;
use super::pending::ReadFor;
use crate::api::ticks;
use crate::long_polls::LongPolls;
use crate::ops::find_inode;
use crate::replies::Waiter;
use crate::txn::Observation;
use feed::Feed;
use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::changes::{Action, CHANGES_MAX, Cursor, FeedId, Interest, RANGES_MAX, WriteReport};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::namespace::{NamespaceError, Outcome, Query};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A subscriber that asks for nothing for this long is dropped, once it is alone on its volume or its position has left the
/// backlog. Until then it may only be paused, and needs each change.
const SILENCE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct Subscriber {
    /// The position before which it needs nothing more.
    confirmed: u64,
    /// The tick of its last request.
    asked: u64,
}

#[derive(Debug)]
struct Watched {
    feed: Feed,
    subscribers: BTreeMap<SessionId, Subscriber>,
    /// The sessions that have asked to detach.
    leaving: BTreeSet<SessionId>,
}

/// The feeds of all volumes, and the requests that wait for them.
#[derive(Debug, Default)]
pub(super) struct Feeds {
    volumes: BTreeMap<VolumeId, Watched>,
    requests: LongPolls<(VolumeId, SessionId), (Cursor, Option<Interest>)>,
}

impl Feeds {
    /// Takes a subscriber's request. If it begins a feed, returns the sessions that must learn of that.
    pub(super) fn subscribe(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        after: Option<Cursor>,
        interest: Option<Interest>,
    ) -> Vec<SessionId> {
        if let Some(Err(error)) = interest.as_ref().map(|interest| check_interest(cx, interest)) {
            cx.refuse(waiter.asker, error);
            return Vec::new();
        }
        let Some(volume) = admit(cx, waiter, session, || Query::AwaitChanges { after }) else { return Vec::new() };
        let mut told = Vec::new();
        let watched = self.volumes.entry(volume).or_insert_with(|| {
            cx.volumes.machine.set_watched(volume, true);
            told.extend(cx.volumes.machine.sessions().of(volume).map(|(session, _)| session));
            let feed = Feed::new(FeedId { volume, term: cx.volumes.term(), began: cx.volumes.applied_index() });
            Watched { feed, subscribers: BTreeMap::new(), leaving: BTreeSet::new() }
        });
        let Watched { feed, subscribers, .. } = watched;
        let confirmed = after.filter(|after| feed.continues(*after)).unwrap_or(feed.end()).position;
        subscribers.insert(session, Subscriber { confirmed, asked: cx.ticks });
        // A request that a retry has replaced.
        for (replaced, (after, interest)) in self.requests.take((volume, session)) {
            answer(cx, feed, replaced, session, Some(after), interest);
        }
        match after {
            Some(after) if after == feed.end() => self.requests.push((volume, session), waiter, (after, interest)),
            _ => answer(cx, feed, waiter, session, after, interest),
        }
        told
    }

    /// Takes a mount's report of its writes and closes.
    pub(super) fn report(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, by: SessionId, report: WriteReport) {
        if report.writes.len() > CHANGES_MAX {
            let reason = format!("a report has at most {CHANGES_MAX} writes");
            return cx.refuse(waiter.asker, MetadataError::Invalid { reason });
        }
        let Some(volume) = admit(cx, waiter, by, || Query::ReportWrites(report.clone())) else { return };
        if let Some(watched) = self.volumes.get_mut(&volume).filter(|_| !cx.volumes.machine.sessions()[&by].read_only) {
            watched.feed.report(by, &report, cx.ticks);
        }
        cx.answer_done(waiter);
    }

    /// Adds the changes of applied mutations.
    pub(super) fn add(&mut self, observations: Vec<Observation>, tick: u64) {
        for Observation { volume, session, sequence, changes } in observations {
            let Some(watched) = self.volumes.get_mut(&volume) else { continue };
            for change in changes {
                watched.feed.add(session, sequence, change, tick);
            }
        }
    }

    /// Lists a directory as it was at a position. `read` lists it as it is now, after a cookie. The feed must have all
    /// applied changes.
    pub(super) fn list(
        &self,
        volume: VolumeId,
        directory: InodeId,
        at: Cursor,
        after: u64,
        read: impl Fn(u64) -> Result<Outcome, MetadataError>,
    ) -> Result<Outcome, MetadataError> {
        let former = self.volumes.get(&volume).and_then(|watched| watched.feed.former_names(directory, at));
        listing::rewind(&former.ok_or(MetadataError::Namespace(NamespaceError::Busy))?, after, read)
    }

    /// Records that a session unmounts, which it does only after its last report.
    pub(super) fn on_detach(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        let volume = cx.volumes.machine.sessions().get(&session).map(|row| row.volume);
        if let Some(watched) = volume.and_then(|volume| self.volumes.get_mut(&volume)) {
            watched.leaving.insert(session);
        }
    }

    /// Forgets a session that is gone.
    pub(super) fn remove_session(&mut self, session: SessionId, volume: VolumeId, tick: u64) {
        if let Some(watched) = self.volumes.get_mut(&volume) {
            watched.subscribers.remove(&session);
            watched.feed.remove_writer(session, watched.leaving.remove(&session), tick);
        }
    }

    /// Publishes the changes that are due, answers the requests, and ends the feeds that have no subscriber.
    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>) {
        while let Some(((volume, session), waiter, (after, interest))) = self.requests.pop_due(cx.now) {
            match self.volumes.get(&volume) {
                Some(watched) => answer(cx, &watched.feed, waiter, session, Some(after), interest),
                None => cx.answer_done(waiter),
            }
        }
        self.volumes.retain(|volume, Watched { feed, subscribers, .. }| {
            subscribers.retain(|_, subscriber| {
                let is_shared = || cx.volumes.machine.sessions().of(*volume).nth(1).is_some();
                cx.ticks < subscriber.asked + ticks(SILENCE_MAX)
                    || (feed.continues(Cursor { position: subscriber.confirmed, ..feed.end() }) && is_shared())
            });
            let Some(confirmed) = subscribers.values().map(|subscriber| subscriber.confirmed).min() else {
                cx.volumes.machine.set_watched(*volume, false);
                return false;
            };
            feed.publish(cx.ticks, confirmed);
            for session in subscribers.keys() {
                let ready = self.requests.take_if((*volume, *session), |(after, _)| *after != feed.end());
                for (waiter, (after, interest)) in ready {
                    answer(cx, feed, waiter, *session, Some(after), interest);
                }
            }
            true
        });
    }

    /// Ends all feeds. Returns the requests that wait.
    pub(super) fn end_term(self, cx: &mut VolumesContext<'_>) -> Vec<Waiter> {
        for volume in self.volumes.keys() {
            cx.volumes.machine.set_watched(*volume, false);
        }
        self.requests.waiters().collect()
    }
}

/// The volume of a live session. Otherwise the request is refused.
fn admit(
    cx: &mut VolumesContext<'_>,
    waiter: Waiter,
    session: SessionId,
    query: impl FnOnce() -> Query,
) -> Option<VolumeId> {
    if cx.session_state(session).is_err() {
        // The refusal ends the mount. A deposed leader lacks the sessions that its successor has admitted.
        cx.read(ReadFor::Query(waiter, session, query()));
        return None;
    }
    Some(cx.volumes.machine.sessions()[&session].volume)
}

fn check_interest(cx: &VolumesContext<'_>, interest: &Interest) -> Result<(), MetadataError> {
    if interest.ranges.len() > RANGES_MAX {
        return Err(MetadataError::Invalid { reason: format!("an interest has at most {RANGES_MAX} ranges") });
    }
    cx.require_for_mount(Feature::DefaultNotify)
}

fn answer(
    cx: &mut VolumesContext<'_>,
    feed: &Feed,
    waiter: Waiter,
    session: SessionId,
    after: Option<Cursor>,
    interest: Option<Interest>,
) {
    let mut read = feed.read(session, after, interest.as_ref());
    let closed = read.changes.iter().filter(|change| change.action == Action::Closed).map(|change| change.node.inode);
    let volume = read.next.feed.volume;
    // The echo of a close needs them, and a request for each would cost more than the change did.
    read.closed = (BTreeSet::from_iter(closed).into_iter())
        .filter(|inode| cx.volumes.machine.require_length(volume, *inode).is_ok())
        .map(|inode| (inode, cx.look(|txn| Ok(find_inode(txn, volume, inode)?.attributes(inode, session))).ok()))
        .collect();
    cx.answer(waiter.asker, None, Ok(Response::Outcome(Outcome::Changes(read))));
}
