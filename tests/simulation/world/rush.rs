//! The workload of a rush: all clients append to one log, or change the root, as fast as they can. They then take turns.
//!
//! Rushes recur throughout a run, and the usual workload goes on between them. A few of its calls fall into each rush,
//! where they cut turns short.

use super::Sim;
use holdfast_client_core::Call;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{NewNode, RenameMode};
use std::time::Duration;

/// A rush of `LENGTH` begins once in each `PERIOD`. It has time for a few turns of each client.
const PERIOD: Duration = Duration::from_millis(1_200);
const LENGTH: Duration = Duration::from_millis(400);
/// The longest pause between two calls of a slot.
const THINK_US_MAX: u64 = 4_000;
/// One call in this many is of the usual workload.
const USUAL_ONE_IN: u64 = 50;

/// What the clients do at a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rush {
    Appends,
    Names,
}

impl Sim {
    /// The number of the present period, and the time since its start.
    fn period(&self) -> (u64, Duration) {
        let (now, period) = (self.world.now().0, PERIOD.as_nanos() as u64);
        (now / period, Duration::from_nanos(now % period))
    }

    /// The rush that is under way.
    pub(super) fn rush(&self) -> Option<Rush> {
        let (number, elapsed) = self.period();
        let kind = if number.is_multiple_of(2) { Rush::Appends } else { Rush::Names };
        (self.setup.rushes && elapsed < LENGTH).then_some(kind)
    }

    /// Shortens the pause after a call within a rush, or up to the next one.
    pub(super) fn think_in_rushes(&mut self, usual: Duration) -> Duration {
        match self.rush() {
            Some(_) => usual.min(Duration::from_micros(self.prng.below(THINK_US_MAX))),
            None if self.setup.rushes => usual.min(PERIOD - self.period().1),
            None => usual,
        }
    }

    /// Picks a client's next call in a rush. `number` identifies the call's future record.
    pub(super) fn draw_rush(&mut self, at: usize, number: u64) -> Option<Call> {
        let rush = self.rush().filter(|_| !self.prng.chance(1, USUAL_ONE_IN))?;
        if rush == Rush::Appends {
            return self.draw_log_call(at, number);
        }
        let prng = &mut self.clients[at].script.prng;
        let name_of = |number: u64| FileName::new(format!("r{number}").as_bytes()).expect("a valid name");
        // Any host may have added such a name, or may be about to.
        let mut near = || name_of((number + 10).saturating_sub(prng.below(100)));
        let (parent, one, other) = (InodeId::ROOT, near(), near());
        let create = |name| Call::Create {
            parent,
            name,
            node: NewNode::Fifo,
            mode: 0o644,
            umask: 0,
            uid: number as u32,
            gid: 0,
            // No turn serves an exclusive create.
            exclusive: number.is_multiple_of(64),
            open: None,
        };
        Some(match prng.below(100) {
            0..55 => create(name_of(number)),
            55..65 => create(one),
            65..90 => Call::Lookup { parent, name: one },
            90..96 => Call::GetAttributes { inode: parent },
            96..98 => Call::Unlink { parent, name: one },
            _ => Call::Rename {
                from_parent: parent,
                from_name: one,
                to_parent: parent,
                to_name: other,
                mode: RenameMode::Replace,
            },
        })
    }
}
