//! Stragglers: requests that stay in the receiver's socket buffer while their connection breaks.
//!
//! The sender retries on a new connection and moves on, so a straggler usually arrives as a late duplicate. It arrives
//! after a random delay, or earlier at the moment when it could do the most harm.

use crate::net::Body;
use crate::setup::Flavour;
use crate::{Local, Phase, Sim};
use holdfast_sim::Actor;
use holdfast_types::Sequence;
use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
use holdfast_wire::metadata::Request;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// Long enough for the request that triggers a straggler to arrive first.
const JUST_AFTER: Duration = Duration::from_millis(2);

/// The requests that are held back.
#[derive(Debug, Default)]
pub(crate) struct Stragglers {
    held: BTreeMap<u64, Straggler>,
    next: u64,
    /// A scenario wants the next change to a chunk held back.
    wants_change: bool,
}

#[derive(Debug)]
struct Straggler {
    from: Actor,
    to: Actor,
    body: Body,
    /// Set once a later change has overwritten this one: the highest sequence of its own session among the two.
    overwritten: Option<Sequence>,
}

impl Stragglers {
    /// Holds back the next change to a chunk, in any kind of run.
    pub(crate) fn hold_next_change(&mut self) {
        self.wants_change = true;
    }

    /// Drops the requests to a crashed actor.
    pub(super) fn forget(&mut self, actor: Actor) {
        self.held.retain(|_, straggler| straggler.to != actor);
    }
}

impl Straggler {
    /// Follows a later chunk request. Returns whether this straggler would now undo another change, and only the
    /// session's floor can tell the primary so.
    fn is_ripe_after(&mut self, later: &ChunkRequest, bytes: usize) -> bool {
        let Body::Chunk { request, payload, .. } = &self.body else { return false };
        let same_session = later.session == request.session;
        let (mine, theirs) = (changed(&request.op, payload.len()), changed(&later.op, bytes));
        let overlaps = later.op.chunk() == request.op.chunk() && mine.start < theirs.end && theirs.start < mine.end;
        if overlaps && !(same_session && later.sequence == request.sequence) {
            let sequence = if same_session { later.sequence } else { request.sequence };
            self.overwritten = self.overwritten.max(Some(sequence));
        }
        same_session && later.group == request.group && self.overwritten.is_some_and(|sequence| later.floor > sequence)
    }
}

/// The bytes of its chunk that an operation changes.
fn changed(op: &ChunkOp, bytes: usize) -> Range<u32> {
    match *op {
        ChunkOp::Write { offset, .. } => offset..offset + bytes as u32,
        ChunkOp::Zero { offset, length, .. } => offset..offset + length,
        ChunkOp::Cut { length, .. } => length..u32::MAX,
        _ => 0..0,
    }
}

/// One in this many messages of a kind becomes a straggler. A seed then has a few dozen.
fn one_in(body: &Body) -> Option<u64> {
    match body {
        Body::Chunk { request, .. } => request.op.is_change().then_some(6),
        Body::Ask { envelope, .. } => Some(match envelope.request {
            Request::Promote { .. } | Request::Evict { .. } => 5,
            Request::Mutate(_) => 60,
            _ => 300,
        }),
        Body::Peer { .. } | Body::Answer { .. } | Body::ChunkDone { .. } | Body::Cancel { .. } | Body::Group { .. } => {
            None
        }
    }
}

impl Sim {
    /// Trigger: an actor sends a message. Returns the message, unless it is held back and its connection breaks.
    pub(crate) fn maybe_hold_back(&mut self, from: Actor, to: Actor, body: Body) -> Option<Body> {
        let aims =
            matches!(self.setup.flavour, Flavour::Mixed | Flavour::Leaders | Flavour::LostAnswers | Flavour::Slow);
        let aims = aims && !self.setup.directed && self.phase == Phase::Hostile;
        let mut wanted = false;
        if let Body::Chunk { request, payload, .. } = &body {
            self.release_stragglers(JUST_AFTER, |straggler| straggler.is_ripe_after(request, payload.len()));
            wanted = request.op.is_change() && std::mem::take(&mut self.stragglers.wants_change);
        }
        let drawn = wanted || aims && one_in(&body).is_some_and(|one_in| self.prng.chance(1, one_in));
        if !drawn || !self.world.is_up(to) || self.world.network().is_blocked(from, to) {
            return Some(body);
        }
        let (connection, _) = self.streams.place(from, to);
        let noticed = self.length(1, 20);
        self.world.after(from, noticed, Local::Reset { peer: to, connection });
        if let (Some(client), Body::Chunk { request, payload, .. }) = (self.client_of(from), &body) {
            self.write_held_back(client, request, payload.len());
        }
        self.stragglers.next += 1;
        let id = self.stragglers.next;
        self.stragglers.held.insert(id, Straggler { from, to, body, overwritten: None });
        let longest = *self.prng.pick(&[50, 1_000, 10_000, 10_000]);
        let delay = if wanted { Duration::from_secs(10) } else { self.length(1, longest) };
        self.world.after(to, delay, Local::Straggler { id });
        None
    }

    /// Delivers the stragglers that are addressed to an actor now.
    pub(super) fn release_stragglers_to(&mut self, actor: Actor) {
        self.release_stragglers(Duration::ZERO, |straggler| straggler.to == actor);
    }

    fn release_stragglers(&mut self, delay: Duration, mut is_due: impl FnMut(&mut Straggler) -> bool) {
        for (id, straggler) in &mut self.stragglers.held {
            if is_due(straggler) {
                self.world.after(straggler.to, delay, Local::Straggler { id: *id });
            }
        }
    }

    /// Delivers a straggler, unless it has arrived already or the faults have ended.
    pub(crate) fn straggler_arrives(&mut self, id: u64) {
        let straggler = self.stragglers.held.remove(&id).filter(|_| self.phase == Phase::Hostile);
        let Some(Straggler { from, to, mut body, .. }) = straggler else { return };
        if let Body::Chunk { request, .. } = &mut body {
            // It may join its own retry, which preceded the fence. The check of fences allows that for retries only.
            request.repeated |= self.truth[1].fence_settled(request.session).is_some();
        }
        self.stats.stragglers += 1;
        self.deliver(from, to, body);
    }
}
