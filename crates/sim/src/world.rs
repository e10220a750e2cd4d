//! The event queue in virtual time, and the state of the actors.
//!
//! * Events are delivered in time order. Equal times keep the order in which they were scheduled.
//! * Each actor has a *life* number, which a crash increments. Timers, disk work and messages addressed to an earlier
//!   life are dropped. On each connection, the crashed actor's messages in flight all arrive or are all lost.
//! * A stopped actor (a zombie, as after `SIGSTOP`) gets its events in order when it resumes. Its clock keeps running.
//! * Every delivered event is mixed into the trace.

mod queue;
#[cfg(test)]
mod tests;

pub use crate::actor::Actor;
use crate::clock::{Clock, WorldTime};
use crate::fault::Fault;
use crate::network::{Fate, LinkConfig, Network};
use crate::trace::Trace;
use holdfast_types::prng::Prng;
use holdfast_types::{Instant, Timestamp};
use queue::Queue;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// An event that is due. `M` is the type of messages between actors. `L` is the type of an actor's local events:
/// timers, completed disk work, steps of a client's script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<M, L> {
    /// A message arrives.
    Message {
        /// The sender.
        from: Actor,
        /// The receiver.
        to: Actor,
        /// The content.
        message: M,
    },
    /// A local event is due.
    Local {
        /// The actor that scheduled it.
        actor: Actor,
        /// The value that it scheduled.
        payload: L,
    },
    /// The actor learns that its stream to or from a peer broke: messages since some moment were lost.
    Broken {
        /// The actor that is notified.
        actor: Actor,
        /// The other end.
        peer: Actor,
    },
    /// A scheduled fault is due. The harness calls [`World::apply`], and does its own part, such as dropping the node's
    /// memory and restarting its disk.
    Fault(Fault),
}

#[derive(Clone, Debug)]
enum Pending<M, L> {
    /// If `connection` is `None`, the message has already arrived, and link faults no longer affect it.
    Message {
        from: Actor,
        to: Actor,
        connection: Option<u64>,
        message: M,
    },
    Local {
        actor: Actor,
        payload: L,
    },
    Broken {
        actor: Actor,
        peer: Actor,
    },
    Fault(Fault),
}

#[derive(Clone, Debug)]
struct Scheduled<M, L> {
    /// The life of the target actor; 0 for faults.
    incarnation: u64,
    pending: Pending<M, L>,
}

#[derive(Clone, Debug)]
struct ActorState<M, L> {
    clock: Clock,
    incarnation: u64,
    up: bool,
    stopped: bool,
    waiting: VecDeque<Scheduled<M, L>>,
}

/// A simulated world.
#[derive(Clone, Debug)]
pub struct World<M, L> {
    seed: u64,
    now: WorldTime,
    queue: Queue<Scheduled<M, L>>,
    actors: Vec<ActorState<M, L>>,
    /// Pending notifications of broken streams, so that each end gets only one.
    telling: BTreeSet<(Actor, Actor)>,
    network: Network,
    trace: Trace,
    prng: Prng,
}

impl<M: Clone, L> World<M, L> {
    /// An empty world at time 0 with good links.
    pub fn new(seed: u64) -> Self {
        let prng = Prng::new(seed);
        Self {
            seed,
            now: WorldTime::default(),
            queue: Queue::default(),
            actors: Vec::new(),
            telling: BTreeSet::new(),
            network: Network::new(LinkConfig::default(), prng.fork(1)),
            trace: Trace::default(),
            prng: prng.fork(2),
        }
    }

    /// The seed, for messages.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns a generator for one part of the harness. It is independent of other labels and of the run's events.
    pub fn prng(&self, label: u64) -> Prng {
        Prng::new(self.seed).fork(label.wrapping_add(1 << 32))
    }

    /// Adds an actor that is up.
    pub fn add_actor(&mut self, clock: Clock) -> Actor {
        let actor = Actor(u32::try_from(self.actors.len()).expect("fewer than 2^32 actors"));
        self.actors.push(ActorState { clock, incarnation: 0, up: true, stopped: false, waiting: VecDeque::new() });
        actor
    }

    /// True time.
    pub fn now(&self) -> WorldTime {
        self.now
    }

    /// Returns an actor's monotonic time. An actor must never see true time.
    pub fn local_now(&self, actor: Actor) -> Instant {
        self.state(actor).clock.read(self.now)
    }

    /// Returns an actor's wall-clock time.
    pub fn civil_now(&self, actor: Actor) -> Timestamp {
        self.state(actor).clock.read_civil(self.now)
    }

    /// Changes the rate of an actor's clock; see [`Clock::set_rate`]. Existing timers keep their true times.
    pub fn set_clock_rate(&mut self, actor: Actor, rate_ppm: i32) {
        let now = self.now;
        self.state_mut(actor).clock.set_rate(now, rate_ppm);
    }

    /// The links.
    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    /// Returns the trace, to which the harness may add the actors' effects.
    pub fn trace(&mut self) -> &mut Trace {
        &mut self.trace
    }

    /// Returns the number of queued events.
    pub fn pending(&self) -> usize {
        self.queue.len()
    }

    fn state(&self, actor: Actor) -> &ActorState<M, L> {
        &self.actors[actor.0 as usize]
    }

    fn state_mut(&mut self, actor: Actor) -> &mut ActorState<M, L> {
        &mut self.actors[actor.0 as usize]
    }

    fn push(&mut self, at: WorldTime, incarnation: u64, pending: Pending<M, L>) {
        self.queue.push(at.max(self.now), Scheduled { incarnation, pending });
    }

    /// Schedules a local event after a delay in true time, such as completed disk work or a client's next step.
    pub fn after(&mut self, actor: Actor, delay: Duration, payload: L) {
        let incarnation = self.state(actor).incarnation;
        self.push(self.now + delay, incarnation, Pending::Local { actor, payload });
    }

    /// Schedules a timer: a local event for when the actor's clock reads `local`.
    pub fn at_local(&mut self, actor: Actor, local: Instant, payload: L) {
        let state = self.state(actor);
        let at = state.clock.when(local, self.now);
        let incarnation = state.incarnation;
        self.push(at, incarnation, Pending::Local { actor, payload });
    }

    /// Schedules a fault at a true time.
    pub fn schedule_fault(&mut self, at: WorldTime, fault: Fault) {
        self.push(at, 0, Pending::Fault(fault));
    }

    /// Sends a message through the network. A message to the sender itself always arrives, after the events due now.
    ///
    /// # Panics
    /// If the sender is down.
    pub fn send(&mut self, from: Actor, to: Actor, message: M) {
        assert!(self.state(from).up, "{from} is down and sends to {to}");
        let incarnation = self.state(to).incarnation;
        if from == to {
            let pending = Pending::Message { from, to, connection: None, message };
            self.push(self.now, incarnation, pending);
            return;
        }
        let fate = if self.state(to).up {
            self.network.send(self.now, from, to)
        } else if self.network.link(from, to).datagram {
            Fate::Lost
        } else {
            self.network.broken(self.now, from, to)
        };
        match fate {
            Fate::Arrives(flight, again) => {
                if let Some(again) = again {
                    let connection = Some(again.connection);
                    let message = message.clone();
                    self.push(again.at, incarnation, Pending::Message { from, to, connection, message });
                }
                let pending = Pending::Message { from, to, connection: Some(flight.connection), message };
                self.push(flight.at, incarnation, pending);
            }
            Fate::Lost => {}
            Fate::Broken(at_sender, at_receiver) => {
                self.tell_broken(at_sender, from, to);
                self.tell_broken(at_receiver, to, from);
            }
        }
    }

    fn tell_broken(&mut self, at: WorldTime, actor: Actor, peer: Actor) {
        if self.state(actor).up && self.telling.insert((actor, peer)) {
            let incarnation = self.state(actor).incarnation;
            self.push(at, incarnation, Pending::Broken { actor, peer });
        }
    }

    /// Returns the next event up to `until`. If there is none, advances the time to `until` and returns `None`.
    pub fn next(&mut self, until: WorldTime) -> Option<Event<M, L>> {
        while let Some((at, scheduled)) = self.queue.pop(until) {
            self.now = at;
            if let Some(event) = self.happen(scheduled) {
                return Some(event);
            }
        }
        self.now = self.now.max(until);
        None
    }

    /// Delivers, defers or drops an event that is due.
    fn happen(&mut self, scheduled: Scheduled<M, L>) -> Option<Event<M, L>> {
        let actor = match &scheduled.pending {
            Pending::Message { to, .. } => *to,
            Pending::Local { actor, .. } | Pending::Broken { actor, .. } => *actor,
            Pending::Fault(fault) => {
                let fault = fault.clone();
                self.trace.note(&[self.now.0, u64::MAX], || format!("fault {fault:?}"));
                return Some(Event::Fault(fault));
            }
        };
        if let Pending::Broken { actor, peer } = scheduled.pending {
            self.telling.remove(&(actor, peer));
        }
        let now = self.now;
        let state = self.state_mut(actor);
        if !state.up || scheduled.incarnation != state.incarnation {
            return None;
        }
        if let Pending::Message { from, to, connection: Some(connection), .. } = scheduled.pending
            && !self.network.arrives(from, to, connection)
        {
            return None;
        }
        let state = self.state_mut(actor);
        if state.stopped {
            // The message has arrived, and waits in the socket buffer.
            let mut scheduled = scheduled;
            if let Pending::Message { connection, .. } = &mut scheduled.pending {
                *connection = None;
            }
            state.waiting.push_back(scheduled);
            return None;
        }
        let (kind, other) = match &scheduled.pending {
            Pending::Message { from, .. } => (1, from.0),
            Pending::Local { .. } => (2, 0),
            Pending::Broken { peer, .. } => (3, peer.0),
            Pending::Fault(_) => (4, 0),
        };
        let text = || format!("{now} {actor} {} {other}", ["", "message from", "local", "broken to", "fault"][kind]);
        self.trace.note(&[now.0, kind as u64, u64::from(actor.0), u64::from(other)], text);
        Some(match scheduled.pending {
            Pending::Message { from, to, message, .. } => Event::Message { from, to, message },
            Pending::Local { actor, payload } => Event::Local { actor, payload },
            Pending::Broken { actor, peer } => Event::Broken { actor, peer },
            Pending::Fault(fault) => Event::Fault(fault),
        })
    }

    /// Whether an actor is up (it may be stopped).
    pub fn is_up(&self, actor: Actor) -> bool {
        self.state(actor).up
    }

    /// Whether an actor is up and not stopped.
    pub fn is_running(&self, actor: Actor) -> bool {
        self.state(actor).up && !self.state(actor).stopped
    }

    /// Returns an actor's life number: how often it has crashed.
    pub fn incarnation(&self, actor: Actor) -> u64 {
        self.state(actor).incarnation
    }

    /// Crashes an actor, unless it is down. Peers with streams to it are notified later.
    pub fn crash(&mut self, actor: Actor) {
        let state = self.state_mut(actor);
        if !state.up {
            return;
        }
        state.up = false;
        state.stopped = false;
        state.incarnation += 1;
        state.waiting.clear();
        self.telling.retain(|(who, _)| *who != actor);
        for peer in (0..self.actors.len() as u32).map(Actor).filter(|peer| *peer != actor) {
            if self.prng.chance(1, 2) {
                self.network.break_stream(actor, peer);
            }
            self.network.break_stream(peer, actor);
            if !self.network.link(peer, actor).datagram
                && let Fate::Broken(at, _) = self.network.broken(self.now, peer, actor)
            {
                self.tell_broken(at, peer, actor);
            }
        }
    }

    /// Restarts an actor, unless it is up. Its clock has kept running.
    pub fn restart(&mut self, actor: Actor) {
        self.state_mut(actor).up = true;
    }

    /// Pauses an actor without notifying it.
    pub fn stop(&mut self, actor: Actor) {
        let state = self.state_mut(actor);
        state.stopped = state.up;
    }

    /// Resumes a stopped actor. Its deferred events are delivered now, in order.
    pub fn go_on(&mut self, actor: Actor) {
        let state = self.state_mut(actor);
        state.stopped = false;
        let waiting = std::mem::take(&mut state.waiting);
        for Scheduled { incarnation, pending } in waiting {
            self.push(self.now, incarnation, pending);
        }
    }

    /// Applies a fault to the world's actors, links and clocks.
    pub fn apply(&mut self, fault: &Fault) {
        match fault {
            Fault::Crash(actor) => self.crash(*actor),
            Fault::Restart(actor) => self.restart(*actor),
            Fault::Stop(actor) => self.stop(*actor),
            Fault::GoOn(actor) => self.go_on(*actor),
            Fault::Block { from, to } => self.network.block(*from, *to),
            Fault::Unblock { from, to } => self.network.unblock(*from, *to),
            Fault::Drift { actor, rate_ppm } => self.set_clock_rate(*actor, *rate_ppm),
            Fault::Link { from, to, config } => self.network.set_link(*from, *to, *config),
        }
    }
}
