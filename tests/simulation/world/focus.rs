//! The workload of a swarm run: a few kinds of call, on a few slots of one or two files.
//!
//! In the full workload the kinds get in each other's way. A file is removed before two hosts have met in it, and a read
//! rarely overlaps a write in flight.

use super::blocks::REGION;
use holdfast_types::prng::Prng;
use std::ops::Range;

/// A script picks each call by a number below this one.
pub(super) const CHOICES: u64 = 110;
/// The numbers of the calls that every workload needs.
const LOOKUP: u64 = 0;
pub(super) const CREATE: u64 = 19;
pub(super) const OPEN: u64 = 60;
pub(super) const WRITE: u64 = 70;
pub(super) const READ: u64 = 80;

/// The client that may mount read-only.
const READER: usize = 2;

/// What a client's calls are limited to.
#[derive(Clone, Debug)]
pub(super) struct Focus {
    /// A number occurs as often as its call should.
    pub(super) choices: Vec<u64>,
    /// The number of file names.
    pub(super) names: u64,
    /// A read-only mount takes no part in a snapshot's pause, and so learns of a new layer late.
    pub(super) is_read_only: bool,
    slots: Range<u64>,
}

impl Focus {
    pub(super) fn draw(prng: &mut Prng) -> Self {
        let mut choices = vec![CREATE, OPEN];
        for call in [WRITE, READ] {
            choices.extend(std::iter::repeat_n(call, prng.between(2, 16) as usize));
        }
        for _ in 0..prng.below(5) {
            choices.push(prng.below(CHOICES));
        }
        // At the start of the file, or across the chunk boundary.
        let first = *prng.pick(&[0, 0, REGION + REGION / 2 - 1]);
        let slots = first..first + prng.between(2, 6);
        Self { choices, names: prng.between(1, 2), is_read_only: prng.chance(1, 2), slots }
    }

    /// One client's share of a run's focus.
    pub(super) fn of_client(&self, client: usize) -> Self {
        if client != READER || !self.is_read_only {
            return Self { is_read_only: false, ..self.clone() };
        }
        Self { choices: [LOOKUP, OPEN].into_iter().chain([READ; 14]).collect(), ..self.clone() }
    }

    /// Picks one or two adjacent slots.
    pub(super) fn run(&self, prng: &mut Prng) -> Range<u64> {
        let length = prng.between(1, 2);
        let first = prng.between(self.slots.start, self.slots.end - length);
        first..first + length
    }
}
