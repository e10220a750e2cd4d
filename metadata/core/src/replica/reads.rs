//! Linearizable reads: a round of ReadIndex is shared by all reads that wait when it begins.
//!
//! ```text
//! waiting ──round begins──▶ asked ──quorum──▶ at index ──applied──▶ served
//!    ▲                        │ not answered in time: raft drops rounds in silence
//!    └────────────────────────┘
//! ```
//! * A read joins only a round that begins after it arrived.
//! * No round begins before the leader has committed in its term.

use super::event::{Event, Token};
use crate::api::Counters;
use holdfast_types::LogIndex;
use raft::ReadState;
use std::collections::BTreeMap;

/// Maximum rounds in flight. Reads that arrive at the limit share the next round.
const ROUNDS_MAX: usize = 2;
/// Ticks after which an unanswered round counts as lost.
const ROUND_TICKS_MAX: u64 = 6;

struct Round {
    asked: u64,
    tokens: Vec<Token>,
}

/// The reads in progress.
#[derive(Default)]
pub(super) struct Reads {
    waiting: Vec<Token>,
    rounds: BTreeMap<u64, Round>,
    next: u64,
    confirmed: BTreeMap<u64, Vec<Token>>,
}

impl Reads {
    /// Queues a read for the next round.
    pub(super) fn push(&mut self, token: Token) {
        self.waiting.push(token);
    }

    /// Whether any read waits for a round to begin.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Injected bug: serves the waiting reads without a round.
    pub(super) fn serve_unconfirmed(&mut self, events: &mut Vec<Event>) {
        events.extend(self.waiting.drain(..).map(|token| Event::Read(token, true)));
    }

    /// Begins a round for the waiting reads, unless too many are in flight. Returns its context for Raft.
    pub(super) fn begin_round(&mut self, now: u64) -> Option<Vec<u8>> {
        if self.rounds.len() >= ROUNDS_MAX {
            return None;
        }
        self.next += 1;
        self.rounds.insert(self.next, Round { asked: now, tokens: std::mem::take(&mut self.waiting) });
        Some(self.next.to_be_bytes().to_vec())
    }

    /// Handles the rounds for which a quorum has confirmed this server's leadership since they began.
    pub(super) fn confirm(&mut self, states: Vec<ReadState>) {
        for state in states {
            let Ok(number) = <[u8; 8]>::try_from(state.request_ctx.as_slice()) else { continue };
            if let Some(round) = self.rounds.remove(&u64::from_be_bytes(number)) {
                self.confirmed.entry(state.index).or_default().extend(round.tokens);
            }
        }
    }

    /// Releases the confirmed reads whose index has been applied.
    pub(super) fn serve(&mut self, applied: LogIndex, events: &mut Vec<Event>, counters: &mut Counters) {
        while let Some(first) = self.confirmed.first_entry().filter(|first| *first.key() <= applied.0) {
            for token in first.remove() {
                counters.reads += 1;
                events.push(Event::Read(token, true));
            }
        }
    }

    /// Restarts the rounds that got no reply.
    pub(super) fn ask_again(&mut self, now: u64) {
        let Self { waiting, rounds, .. } = self;
        rounds.retain(|_, round| {
            let keep = now < round.asked + ROUND_TICKS_MAX;
            if !keep {
                waiting.append(&mut round.tokens);
            }
            keep
        });
    }

    /// Fails all reads, because this server does not lead.
    pub(super) fn lose(&mut self, events: &mut Vec<Event>) {
        let Self { waiting, rounds, confirmed, .. } = self;
        let rounds = std::mem::take(rounds).into_values().flat_map(|round| round.tokens);
        let confirmed = std::mem::take(confirmed).into_values().flatten();
        events.extend(waiting.drain(..).chain(rounds).chain(confirmed).map(|token| Event::Read(token, false)));
    }
}
