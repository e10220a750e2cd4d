//! Decides when an incoming connection attempt gets its handshake. It is pure: the time is an argument.
//!
//! A handshake whose caller gives up is wasted, and the caller dials again. A server that worked through a long queue in
//! order would therefore never finish one.
//!
//! Invariants:
//! * No handshake begins for an attempt from the network that has waited for over [`WAIT_MAX`].
//! * Each [`Origin`] has its own queue and its own limit, so mounts on other hosts cannot keep Raft's connections out.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Half of a caller's default connect timeout. The other half is for the network and the handshake's first step.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The longest queue: about as many handshakes as a server does in [`WAIT_MAX`].
const QUEUE_MAX: usize = 4096;
/// More attempts than this within [`SURGE_WINDOW`] are a surge. Chosen by eye: a small cluster's failover has fewer.
const CALM_MAX: usize = 8;
const SURGE_WINDOW: Duration = Duration::from_secs(1);

/// Where an attempt comes from. Before the handshake, only its address is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An address at which this process has seen a server.
    Server,
    /// The local socket. These attempts never go stale: their callers wait longer after each timeout, and a refusal
    /// would move them to the slower network.
    Local,
    /// Any other address.
    Other,
}

/// What the server does with an attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AttemptFate<T> {
    /// It runs the handshake, and then calls [`Admission::ended`].
    Begin(Origin, T),
    /// It refuses the attempt, which has waited too long.
    Stale(T),
}

/// The attempts that wait for a handshake, and the number of handshakes in flight.
pub(crate) struct Admission<T> {
    handshakes_max: usize,
    queues: [Queue<T>; 3],
}

struct Queue<T> {
    waiting: VecDeque<(Instant, T)>,
    handshakes: usize,
}

impl<T> Admission<T> {
    /// `handshakes_max` applies to each origin.
    pub fn new(handshakes_max: usize) -> Self {
        Self { handshakes_max, queues: std::array::from_fn(|_| Queue { waiting: VecDeque::new(), handshakes: 0 }) }
    }

    /// Queues an attempt, or gives it back if its queue is full.
    pub fn push(&mut self, now: Instant, origin: Origin, attempt: T) -> Result<(), T> {
        let waiting = &mut self.queues[origin as usize].waiting;
        if waiting.len() >= QUEUE_MAX {
            return Err(attempt);
        }
        waiting.push_back((now, attempt));
        Ok(())
    }

    /// Takes an attempt whose wait is over.
    pub fn pop(&mut self, now: Instant) -> Option<AttemptFate<T>> {
        for origin in [Origin::Server, Origin::Local, Origin::Other] {
            let queue = &mut self.queues[origin as usize];
            let Some((arrived, _)) = queue.waiting.front() else { continue };
            if origin != Origin::Local && now.saturating_duration_since(*arrived) > WAIT_MAX {
                return queue.waiting.pop_front().map(|(_, attempt)| AttemptFate::Stale(attempt));
            }
            if queue.handshakes < self.handshakes_max {
                queue.handshakes += 1;
                return queue.waiting.pop_front().map(|(_, attempt)| AttemptFate::Begin(origin, attempt));
            }
        }
        None
    }

    /// Records that a handshake has succeeded or failed.
    pub fn ended(&mut self, origin: Origin) {
        self.queues[origin as usize].handshakes -= 1;
    }
}

/// Notices a surge of attempts, as when a server that stood still reads what has gathered in its socket.
#[derive(Default)]
pub(crate) struct Surge {
    /// The last [`CALM_MAX`] arrivals.
    arrivals: VecDeque<Instant>,
}

impl Surge {
    /// Records an attempt, and returns whether it is part of a surge.
    pub fn arrived(&mut self, now: Instant) -> bool {
        self.arrivals.push_back(now);
        self.arrivals.len() > CALM_MAX
            && self.arrivals.pop_front().is_some_and(|first| now.saturating_duration_since(first) < SURGE_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_of_mounts_does_not_delay_a_server() {
        let now = Instant::now();
        let mut admission = Admission::new(1);
        let queued = (0..2 * QUEUE_MAX).filter(|mount| admission.push(now, Origin::Other, *mount).is_ok()).count();
        assert_eq!(queued, QUEUE_MAX);
        assert_eq!(admission.pop(now), Some(AttemptFate::Begin(Origin::Other, 0)));
        assert_eq!(admission.pop(now), None);
        admission.push(now, Origin::Server, 7).expect("queued");
        assert_eq!(admission.pop(now), Some(AttemptFate::Begin(Origin::Server, 7)));
        admission.ended(Origin::Other);
        assert_eq!(admission.pop(now), Some(AttemptFate::Begin(Origin::Other, 1)));
    }

    #[test]
    fn only_attempts_from_the_network_go_stale() {
        let start = Instant::now();
        let mut admission = Admission::new(1);
        admission.push(start, Origin::Local, "local").expect("queued");
        admission.push(start, Origin::Other, "old").expect("queued");
        admission.push(start + WAIT_MAX, Origin::Other, "new").expect("queued");
        let verdicts: Vec<_> = std::iter::from_fn(|| admission.pop(start + 2 * WAIT_MAX)).collect();
        let expected = [
            AttemptFate::Begin(Origin::Local, "local"),
            AttemptFate::Stale("old"),
            AttemptFate::Begin(Origin::Other, "new"),
        ];
        assert_eq!(verdicts, expected);
    }

    #[test]
    fn a_surge_lasts_while_attempts_keep_coming() {
        let start = Instant::now();
        let mut surge = Surge::default();
        let calm = (0..100).filter(|step| !surge.arrived(start + SURGE_WINDOW / 20 * *step)).count();
        assert_eq!(calm, CALM_MAX);
        assert!(!surge.arrived(start + 6 * SURGE_WINDOW));
    }
}
