//! Two hosts change one directory at once, each removing what the other creates, just as the first host's volume lease
//! is recalled. They must not deadlock. No faults are injected.

use super::{Failure, Outcome, Sim, judged};
use crate::Local;
use crate::script::State;
use crate::setup::{Flavour, Setup};
use holdfast_client_core::{Call, Reply};
use holdfast_types::{FileName, InjectedBug, InodeId};
use holdfast_wire::namespace::NewNode;
use std::ops::Range;
use std::time::Duration;

/// How many times the second host mounts and unmounts.
const ROUNDS: u32 = 12;
/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(60);
/// Deadline for each call. An estimate: several times what a recall of the volume lease may take, and far below any
/// session timer.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_500);
const HOSTS: [usize; 2] = [0, 1];

fn name(letter: char, round: u32) -> FileName {
    FileName::new(format!("{letter}{round}").as_bytes()).expect("a valid name")
}

/// Only a directory is made exclusively. Any other create can be answered under a lease, in any directory.
pub(super) fn make(parent: InodeId, name: FileName, node: NewNode) -> Call {
    let exclusive = node == NewNode::Directory;
    Call::Create { parent, name, node, mode: 0o755, umask: 0, uid: 0, gid: 0, exclusive, open: None }
}

/// Runs a fault-free scenario in which `act` directs the hosts, followed by the audit and all checks.
pub(super) fn run_told(
    seed: u64,
    over_by: Duration,
    act: impl FnOnce(&mut Sim) -> Result<(), String>,
) -> Result<Outcome, Failure> {
    run_told_with(seed, None, over_by, act)
}

/// As [`run_told`], with or without an injected bug.
pub(super) fn run_told_with(
    seed: u64,
    bug: Option<InjectedBug>,
    over_by: Duration,
    act: impl FnOnce(&mut Sim) -> Result<(), String>,
) -> Result<Outcome, Failure> {
    // This flavour has no ambushes.
    let flavour = Flavour::Slow;
    let (calls, leave_one_in) = (0, u64::from(u32::MAX));
    let setup = Setup {
        flavour,
        hostile: over_by,
        calls,
        leave_one_in,
        nodes: 4,
        clients: 3,
        directed: true,
        ..Setup::of(seed, bug)
    };
    judged(Sim::new(seed, setup, 0), |sim| {
        sim.calm();
        (0..sim.servers.len()).for_each(|at| sim.start_server(at));
        (0..sim.nodes.len()).for_each(|at| sim.start_node(at));
        sim.world.after(sim.director, over_by, Local::Heal);
        sim.advance(Duration::from_secs(5))?;
        act(sim)?;
        sim.run_to_the_end()
    })
}

impl Sim {
    /// Starts a host's mount without waiting for it.
    pub(super) fn come(&mut self, host: usize) {
        // A script mounts only while it has calls left. These hosts make only the scenario's calls.
        self.calls_left = 1;
        self.mount_now(host);
        self.calls_left = 0;
    }

    pub(super) fn until_state(&mut self, host: usize, state: State) -> Result<(), String> {
        self.advance_while(Duration::from_secs(20), Duration::from_millis(1), |sim| {
            let current = &sim.clients[host].script.state;
            (*current != state).then(|| format!("host {host} is still {current:?}, not {state:?}"))
        })
    }

    /// Starts calls at the same moment, in this order. All must succeed in time.
    fn together(&mut self, calls: Vec<(usize, Call)>) -> Result<Vec<Reply>, String> {
        let first = self.record.calls.len();
        let count = calls.len();
        for (slot, (host, call)) in calls.into_iter().enumerate() {
            self.call(host, slot, call);
        }
        self.answers(first..first + count, ANSWERED_WITHIN)
    }

    /// Waits for the replies to calls, given by record index. All must succeed in time.
    pub(super) fn answers(&mut self, calls: Range<usize>, within: Duration) -> Result<Vec<Reply>, String> {
        let begun = self.world.now();
        let mut replies = Vec::new();
        for record in calls.clone() {
            while self.record.calls[record].returned.is_none() {
                if self.world.now().since(begun) > within {
                    let waiting: Vec<_> =
                        self.record.calls[calls].iter().filter(|call| call.returned.is_none()).collect();
                    return Err(format!("no answer after {within:?}: {waiting:?}"));
                }
                self.advance(Duration::from_millis(1))?;
            }
            let asked = &self.record.calls[record];
            match asked.returned.as_ref().map(|returned| &returned.result) {
                Some(Ok(reply)) => replies.push(reply.clone()),
                other => return Err(format!("host {}: {:?} returned {other:?}", asked.client, asked.call)),
            }
        }
        Ok(replies)
    }

    /// One round: the second host mounts, races with the first and unmounts.
    fn cross(&mut self, directory: InodeId, round: u32) -> Result<(), String> {
        let [one, other] = HOSTS;
        let (dir, file) = (|| NewNode::Directory, || NewNode::File);
        let in_turn = |mut calls: Vec<(usize, Call)>| {
            let first = round as usize % calls.len();
            calls.rotate_left(first);
            calls
        };
        self.together(vec![(one, make(directory, name('a', round), file()))])?;
        self.come(other);
        // Vary the timing: before, during and after the recall of the first host's volume lease.
        self.advance(Duration::from_micros(u64::from(round) * 400))?;
        self.together(vec![
            (one, make(directory, name('x', round), dir())),
            (one, Call::Unlink { parent: directory, name: name('a', round) }),
        ])?;
        self.until_state(other, State::Live)?;
        self.together(vec![(other, make(directory, name('b', round), file()))])?;
        self.together(in_turn(vec![
            (one, make(directory, name('y', round), dir())),
            (other, Call::RemoveDirectory { parent: directory, name: name('x', round), found: None }),
            (one, Call::Unlink { parent: directory, name: name('b', round) }),
            (other, make(directory, name('c', round), file())),
        ]))?;
        self.together(in_turn(vec![
            (one, Call::Unlink { parent: directory, name: name('c', round) }),
            (other, Call::RemoveDirectory { parent: directory, name: name('y', round), found: None }),
        ]))?;
        self.unmount(other);
        self.until_state(other, State::Away)
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a call failed or took too long, or a check has failed.
pub fn run_crossing(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        sim.come(HOSTS[0]);
        sim.until_state(HOSTS[0], State::Live)?;
        let made = sim.together(vec![(HOSTS[0], make(InodeId::ROOT, name('d', 0), NewNode::Directory))])?;
        let Some(Reply::Created { attributes, .. }) = made.first() else {
            return Err(format!("no directory: {made:?}"));
        };
        let directory = attributes.inode;
        for round in 0..ROUNDS {
            sim.cross(directory, round)?;
        }
        // The directory must be empty.
        sim.together(vec![(
            HOSTS[0],
            Call::RemoveDirectory { parent: InodeId::ROOT, name: name('d', 0), found: None },
        )])?;
        Ok(())
    })
}
