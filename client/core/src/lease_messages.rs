//! Translates between grants, recalls and releases and the frozen messages that [`holdfast_wire::lease`] lists.

use crate::lease::State;
use crate::recovery_journal::{Key, Kind};
use holdfast_types::{InodeId, Instant, LogIndex, Sequence, Timestamp};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lease::{Grant, ReadRecall, Recall, Recalled, Release, Rights, Scope};
use holdfast_wire::metadata::{Answer, Event, Request, Response};
use holdfast_wire::namespace::{Attributes, Mutation};
use holdfast_wire::rates::Allowance;
use holdfast_wire::resume::Resumed;

/// The answer to an attach or a resume.
pub(crate) struct Attached {
    pub root: Attributes,
    pub grant: Option<Grant>,
    pub time: Timestamp,
    pub resumed: Option<Resumption>,
}

/// What the answer to a resume adds. See [`Resumed`].
pub(crate) struct Resumption {
    pub unapplied_from: Sequence,
    pub gone: Vec<InodeId>,
}

/// The answer to a renewal.
pub(crate) struct Renewal {
    /// In the order in which they must be carried out.
    pub directives: Vec<Directive>,
    /// The numbers of a snapshot's newest requests.
    pub flush: Option<u64>,
    pub pause: Option<u64>,
    /// Empty if the volume has no rate limit.
    pub allowance: Allowance,
    /// A mount has subscribed to the volume's changes.
    pub is_watched: bool,
    pub time: Timestamp,
}

/// Something that the leader tells a session to do.
pub(crate) enum Directive {
    Grant(Grant),
    Recall(Recall),
    RecordLocks(u64),
    /// Another host wants the token of this directory.
    YieldToken(InodeId),
    /// Another host wants a turn at this file.
    YieldFile(InodeId),
    End(EndReason),
}

impl Renewal {
    /// Takes out the recalls of read leases, which count only from the current leader.
    pub fn take_read_recalls(&mut self) -> Vec<Recall> {
        let mut recalls = Vec::new();
        for directive in std::mem::take(&mut self.directives) {
            match directive {
                Directive::Recall(recall) if recall.is_of_read_lease() => recalls.push(recall),
                other => self.directives.push(other),
            }
        }
        recalls
    }
}

/// What it takes to follow the volume lease. The messages tell of it twice: in numbered events, and in a flag.
#[derive(Default)]
pub(crate) struct Adapter {
    event_seen: u64,
    /// The flag in the answer to a renewal that was sent by then may predate the release.
    volume_released_at: Instant,
}

impl Adapter {
    /// The number of the newest grant or recall of the volume lease.
    pub fn event_seen(&self) -> u64 {
        self.event_seen
    }

    pub fn on_volume_released(&mut self, now: Instant) {
        self.volume_released_at = now;
    }

    /// `None` for any other response.
    pub fn read_attached(&mut self, response: Response) -> Option<Attached> {
        let (root, holds_volume, time, event, resumed) = match response {
            Response::Attached { root, holds_volume, now, event } => (root, holds_volume, now, event, None),
            Response::Resumed(resumed) => {
                let Resumed { root, holds_volume, now, event, unapplied_from, gone } = *resumed;
                (root, holds_volume, now, event, Some(Resumption { unapplied_from, gone }))
            }
            _ => return None,
        };
        self.event_seen = event;
        Some(Attached { root, grant: holds_volume.then(|| self.volume_grant()), time, resumed })
    }

    /// Reads the answer to a renewal that was sent at `sent_at`. `volume` is the state of the mount's volume lease.
    pub fn read_renewal(&mut self, response: Response, sent_at: Instant, mut volume: Option<State>) -> Option<Renewal> {
        let Response::Renewed { events, recalls, wanted, holds_volume, now } = response else { return None };
        let mut directives: Vec<Directive> = recalls.into_iter().map(read_recall).map(Directive::Recall).collect();
        let mut flush = None;
        let mut pause = None;
        let mut allowance = Allowance::new();
        let mut is_watched = false;
        for (number, event) in events {
            match event {
                Event::Flush => flush = flush.max(Some(number)),
                Event::Pause => pause = pause.max(Some(number)),
                Event::Limited(shares) => allowance = shares,
                Event::Watched => is_watched = true,
                Event::TokenWanted(directory) => directives.push(Directive::YieldToken(directory)),
                Event::TurnWanted(inode) => directives.push(Directive::YieldFile(inode)),
                Event::RecordLocks => directives.push(Directive::RecordLocks(number)),
                _ if !self.see(number) => {}
                Event::GrantVolume => {
                    directives.push(Directive::Grant(self.volume_grant()));
                    volume = volume.or(Some(State::Held));
                }
                Event::RecallVolume => {
                    directives.push(Directive::Recall(self.volume_recall()));
                    volume = Some(State::Draining);
                }
                Event::Ended { reason } => directives.push(Directive::End(reason)),
            }
        }
        directives.extend(inode_recalls(wanted).map(Directive::Recall));
        // The flag counts, even if an event was lost.
        if !holds_volume && volume == Some(State::Held) {
            directives.push(Directive::Recall(self.volume_recall()));
        } else if holds_volume && volume.is_none() && sent_at > self.volume_released_at {
            directives.push(Directive::Grant(self.volume_grant()));
        }
        Some(Renewal { directives, flush, pause, allowance, is_watched, time: now })
    }

    /// A renewal that acknowledges the recalls of read leases up to `recalled`, and offers to return `unused`.
    pub fn renewal(&self, wait: bool, recalled: u64, unused: Vec<InodeId>) -> Request {
        Request::Renew { seen: self.event_seen, wait, recalled, unused }
    }

    /// Returns whether an event is new.
    fn see(&mut self, number: u64) -> bool {
        let is_new = number > self.event_seen;
        self.event_seen = self.event_seen.max(number);
        is_new
    }

    /// The grant of the volume lease that the newest event stands for.
    pub fn volume_grant(&self) -> Grant {
        Grant { scope: Scope::Volume, rights: Rights::VOLUME, seq: self.event_seen }
    }

    fn volume_recall(&self) -> Recall {
        Recall { scope: Scope::Volume, rights: Rights::VOLUME, seq: self.event_seen, entry: None }
    }
}

/// A renewal that listens only for recalls of read leases, and acknowledges those up to `recalled`.
pub(crate) fn read_renewal_request(recalled: u64) -> Request {
    Request::Renew { seen: u64::MAX, wait: true, recalled, unused: Vec::new() }
}

/// Only the recalls of read leases in the answer to a renewal.
pub(crate) fn read_recalls(response: Response) -> Vec<Recall> {
    let Response::Renewed { recalls, .. } = response else { return Vec::new() };
    recalls.into_iter().map(read_recall).collect()
}

/// Only the recalls of write leases and delegations on inodes, unless the volume lease has superseded them.
pub(crate) fn write_recalls(response: Response) -> Vec<Recall> {
    let Response::Renewed { wanted, holds_volume: false, .. } = response else { return Vec::new() };
    inode_recalls(wanted).collect()
}

fn read_recall(recall: ReadRecall) -> Recall {
    let (scope, entry) = match recall.what {
        Recalled::Entry { directory, name } => (Scope::Inode(directory), Some(name)),
        Recalled::Inode(inode) => (Scope::Inode(inode), None),
        Recalled::Everything => (Scope::Volume, None),
    };
    Recall { scope, rights: Rights::READ, seq: recall.number, entry }
}

/// `wanted` has each inode with the index of its grant.
fn inode_recalls(wanted: Vec<(InodeId, LogIndex)>) -> impl Iterator<Item = Recall> {
    wanted.into_iter().map(|(inode, granted_at)| Recall {
        scope: Scope::Inode(inode),
        rights: Rights::WRITE,
        seq: granted_at.0,
        entry: None,
    })
}

/// The delegation that comes with the answer to a mutation that opens a file.
pub(crate) fn delegation_in(answer: &Answer) -> Option<Grant> {
    let Ok(Response::Outcome(outcome)) = &answer.result else { return None };
    let seq = answer.delegated?.0;
    let scope = Scope::Inode(outcome.attributes().next()?.inode);
    Some(Grant { scope, rights: Rights::DELEGATION, seq })
}

// ---- releases ----

/// A pattern for every mutation that releases leases. Unlike a function, it keeps a `match` exhaustive.
macro_rules! any_release {
    () => {
        Mutation::Release { .. } | Mutation::ReturnDelegation { .. }
    };
}
pub(crate) use any_release;

/// The requests that carry releases, each with those that it carries.
pub(crate) fn release_requests(releases: Vec<Release>) -> Vec<(Request, Vec<Release>)> {
    let mut requests = Vec::new();
    let mut batch = Vec::new();
    let mut inodes = Vec::new();
    for mut release in releases {
        match release.scope {
            Scope::Volume => {
                let open = std::mem::take(&mut release.open);
                requests.push((Request::ReleaseVolume { event: release.seq, open }, vec![release]));
            }
            Scope::Inode(inode) => {
                inodes.push((inode, release.open.first().map(|(_, access)| *access)));
                batch.push(release);
            }
        }
    }
    if !batch.is_empty() {
        requests.push((Request::Mutate(Mutation::Release { inodes }), batch));
    }
    requests
}

/// The recovery journal's key for a release that has no sequence number, because it is no mutation.
pub(crate) fn release_key(request: &Request) -> Option<Key> {
    let Request::ReleaseVolume { event, .. } = request else { return None };
    Some(Key(Kind::VolumeRelease, *event, 0))
}
