//! Directed scenarios for narrow windows: a late duplicate of a write, the first moments of a leader's term, and a
//! recall during a burst of changes.

use super::crossing::{make, run_told_with};
use super::{Failure, Outcome, Sim};
use crate::script::{APART, State};
use holdfast_client_core::{Call, HandleId, OpenMode, Reply};
use holdfast_types::{FileName, InjectedBug, InodeId};
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

/// Deadline for a scenario.
const OVER_BY: Duration = Duration::from_secs(20);
/// Deadline for a call or an election.
const WITHIN: Duration = Duration::from_secs(5);

pub(super) fn mount(sim: &mut Sim, host: usize) -> Result<(), String> {
    sim.come(host);
    sim.until_state(host, State::Live)
}

pub(super) fn call(sim: &mut Sim, host: usize, call: Call) -> Result<Vec<Reply>, String> {
    let record = sim.record.calls.len();
    sim.call(host, APART, call);
    sim.answers(record..record + 1, WITHIN)
}

/// Creates a file in the root on host 0, and opens it for writing.
pub(super) fn create_open(sim: &mut Sim, name: &str) -> Result<(HandleId, InodeId), String> {
    let (parent, name, node) = (InodeId::ROOT, FileName::new(name.as_bytes()).expect("a valid name"), NewNode::File);
    let open = Some(OpenMode { write: true, may_exist: true, ..OpenMode::default() });
    let create = Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open };
    match call(sim, 0, create)?.as_slice() {
        [Reply::Created { attributes, handle: Some(handle), .. }] => Ok((*handle, attributes.inode)),
        replies => Err(format!("no file: {replies:?}")),
    }
}

/// The first attempt of a write arrives after its retry, a later write to the same bytes and a read.
pub(crate) fn run_late_duplicate(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        mount(sim, 0)?;
        let file = create_open(sim, "f")?;
        sim.stragglers.hold_next_change();
        sim.write_at_once(0, file, 0..1);
        sim.advance(WITHIN)
    })
}

/// A host changes an inode under a leader that has not committed yet, while another caches it under the lease of the
/// leader before.
pub(crate) fn run_new_leader(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        (0..2).try_for_each(|host| mount(sim, host))?;
        sim.advance(Duration::from_secs(1))?;
        call(sim, 1, Call::GetAttributes { inode: InodeId::ROOT })?;
        sim.crash_leader_unknown_to(1);
        let end = sim.world.now() + WITHIN;
        let leader = loop {
            match sim.leader_of(1) {
                Some(leader) => break sim.servers[leader].actor,
                None if sim.world.now() > end => return Err("no leader is elected".into()),
                // Less than a round trip.
                None => sim.advance(Duration::from_micros(100))?,
            }
        };
        sim.stall(leader, Duration::from_millis(400));
        sim.change_elsewhere(0, InodeId::ROOT);
        sim.advance(WITHIN)
    })
}

/// A host looks into a directory while another creates names in it faster than they commit.
pub(crate) fn run_recall_in_burst(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        let name = |number: u32| FileName::new(format!("n{number}").as_bytes()).expect("a valid name");
        (0..2).try_for_each(|host| mount(sim, host))?;
        sim.advance(Duration::from_secs(1))?;
        let replies = call(sim, 0, make(InodeId::ROOT, name(0), NewNode::Directory))?;
        let [Reply::Created { attributes, .. }] = replies.as_slice() else {
            return Err(format!("no directory: {replies:?}"));
        };
        let parent = attributes.inode;
        // The first change in it fetches inode numbers.
        call(sim, 0, make(parent, name(0), NewNode::File))?;
        sim.advance(Duration::from_millis(200))?;
        let first = sim.record.calls.len();
        for number in 1..200 {
            sim.call(0, APART, make(parent, name(number), NewNode::File));
            if number == 20 {
                sim.call(1, APART, Call::GetAttributes { inode: parent });
            }
            sim.advance(Duration::from_micros(100))?;
        }
        sim.answers(first..sim.record.calls.len(), WITHIN).map(drop)
    })
}
