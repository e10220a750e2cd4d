//! A host has the storage nodes copy random ranges, while its worker restarts, a node crashes, the source is truncated
//! or another host wants the target.
//!
//! The model: a copy stores exactly the bytes that its source had, and one that is declined leaves its target as it
//! was. After a worker restart, a declined copy may have stored some of its bytes, which its caller then overwrites.
//! Those are zeros where the source was truncated meanwhile.

use super::crossing::run_told;
use super::exchange::WRITES;
use super::{Failure, Outcome, Sim};
use holdfast_client_core::{Call, Config, HandleId, OpenMode, Reply};
use holdfast_journal::memory::Loss;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::size::KIB;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{NewNode, SetAttributes};
use std::time::Duration;

const ROUNDS: usize = 12;
/// Deadlines for the whole scenario, and for each call.
const OVER_BY: Duration = Duration::from_secs(60);
const ANSWERED_WITHIN: Duration = Duration::from_secs(20);
const COPIER: usize = 0;

/// What happens during a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    WorkerRestarts,
    NodeCrashes,
    SourceIsTruncated,
    TargetIsWanted,
}

const EVENTS: [Event; 6] = [
    Event::Nothing,
    Event::WorkerRestarts,
    Event::SourceIsTruncated,
    Event::NodeCrashes,
    Event::TargetIsWanted,
    Event::SourceIsTruncated,
];

/// A file that has a hole up to `start`, and then `bytes`.
pub(super) struct Model {
    pub(super) inode: InodeId,
    pub(super) name: FileName,
    start: u64,
    bytes: Vec<u8>,
}

impl Model {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

fn start(sim: &mut Sim, host: usize, call: Call) -> usize {
    let record = sim.record.calls.len();
    sim.call(host, 0, call);
    record
}

fn wait(sim: &mut Sim, record: usize) -> Result<Reply, String> {
    Ok(sim.answers(record..record + 1, ANSWERED_WITHIN)?.remove(0))
}

pub(super) fn ask(sim: &mut Sim, host: usize, call: Call) -> Result<Reply, String> {
    let record = start(sim, host, call);
    wait(sim, record)
}

/// Opens or creates a file. Its content has no slots, so the checker of registers must not know the handle.
fn open(sim: &mut Sim, host: usize, call: Call) -> Result<(InodeId, HandleId, u64), String> {
    match ask(sim, host, call)? {
        Reply::Created { attributes, handle: Some(handle), .. } | Reply::Opened { attributes, handle, .. } => {
            sim.record.handles.retain(|_, inode| *inode != attributes.inode);
            Ok((attributes.inode, handle, attributes.size))
        }
        other => Err(format!("no handle in {other:?}")),
    }
}

/// Makes a file of `length` random bytes, at its start or across its first chunk boundary.
pub(super) fn make(sim: &mut Sim, host: usize, name: &str, length: u64) -> Result<(Model, HandleId), String> {
    let name = FileName::new(name.as_bytes()).expect("a valid name");
    let create = Call::Create {
        parent: InodeId::ROOT,
        name: name.clone(),
        node: NewNode::File,
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
        exclusive: true,
        open: Some(WRITES),
    };
    let (inode, handle, _) = open(sim, host, create)?;
    let start = if length > 0 && sim.prng.chance(1, 2) { CHUNK_BYTES - sim.prng.between(1, 60 * KIB) } else { 0 };
    let mut bytes = vec![0; length as usize];
    sim.prng.fill(&mut bytes);
    ask(sim, host, Call::write(handle, start, bytes.clone().into()))?;
    Ok((Model { inode, name, start, bytes }, handle))
}

/// A file's bytes from `offset` to its end.
pub(super) fn read(sim: &mut Sim, host: usize, inode: InodeId, offset: u64) -> Result<Vec<u8>, String> {
    let (_, handle, size) = open(sim, host, Call::Open { inode, mode: OpenMode::default() })?;
    let read = ask(sim, host, Call::read(handle, offset, size.saturating_sub(offset) as u32 + 1))?;
    ask(sim, host, Call::Release { handle })?;
    if let Reply::Data(data) = read { Ok(data.into_bytes().to_vec()) } else { Err(format!("read {read:?}")) }
}

/// Lets the event happen, and waits for the call that it makes.
fn disturb(sim: &mut Sim, event: Event, other: usize, source: &Model, target: &Model) -> Result<(), String> {
    match event {
        Event::Nothing => {}
        Event::WorkerRestarts => sim.forget_what_was_read(COPIER),
        Event::NodeCrashes => {
            let at = sim.prng.below(sim.nodes.len() as u64) as usize;
            let actor = sim.nodes[at].actor;
            sim.crash_actor(actor, Loss::Process);
            sim.advance(Duration::from_millis(300))?;
            sim.restart_actor(actor);
        }
        Event::SourceIsTruncated => {
            let size = if sim.prng.chance(1, 2) { 0 } else { source.start + 1 };
            let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
            ask(sim, other, Call::SetAttributes { inode: source.inode, set })?;
        }
        Event::TargetIsWanted => _ = ask(sim, other, Call::GetAttributes { inode: target.inode })?,
    }
    Ok(())
}

/// Returns whether the storage nodes have made the copy.
fn run_round(sim: &mut Sim, round: usize, other: usize) -> Result<bool, String> {
    let event = EVENTS[round % EVENTS.len()];
    let length = sim.prng.between(70 * KIB, 200 * KIB);
    let (source, mut source_handle) = make(sim, COPIER, &format!("source{round}"), length)?;
    if sim.prng.chance(1, 2) {
        // The source is then at rest, and on a shared volume has only a read lease.
        ask(sim, COPIER, Call::Release { handle: source_handle })?;
        read(sim, other, source.inode, source.end())?;
        sim.advance(Duration::from_millis(1200))?;
        source_handle = open(sim, COPIER, Call::Open { inode: source.inode, mode: OpenMode::default() })?.1;
    }
    let header = *sim.prng.pick(&[0, 0, 0, 0, 100, 8192]);
    let (target, handle) = make(sim, COPIER, &format!("target{round}"), header)?;
    let skipped = *sim.prng.pick(&[0, 0, 1, 5000]);
    let gap = *sim.prng.pick(&[0, 0, 0, 0, 10, 20_000]);
    let offset = target.end() + gap;
    ask(sim, COPIER, Call::GetAttributes { inode: source.inode })?;
    let source_offset = source.start + skipped;
    let restarts = sim.stats.cores_killed;
    let copy =
        start(sim, COPIER, Call::Copy { source: source_handle, source_offset, handle, offset, length: u64::MAX });
    let delay = Duration::from_micros(sim.prng.below(25_000));
    sim.advance(delay)?;
    disturb(sim, event, other, &source, &target)?;
    let reply = wait(sim, copy)?;
    // Workers are also killed at random.
    let has_restarted = sim.stats.cores_killed > restarts;

    let whole = [&target.bytes[..], &vec![0; gap as usize], &source.bytes[skipped as usize..]].concat();
    let found = read(sim, other, target.inode, target.start)?;
    let is_right = match reply {
        Reply::Written { length, .. } => u64::from(length) == source.end() - source_offset && found == whole,
        _ if has_restarted && event == Event::SourceIsTruncated => {
            found.starts_with(&target.bytes) && found.len() <= whole.len()
        }
        _ if has_restarted => found.len() >= target.bytes.len() && whole.starts_with(&found),
        _ => found == target.bytes,
    };
    if !is_right {
        let differs = found.iter().zip(&whole).position(|(found, whole)| found != whole);
        let (found, whole) = (found.len(), whole.len());
        return Err(format!("round {round}, {event:?}: {reply:?} left {found} of {whole} bytes, wrong at {differs:?}"));
    }
    for (file, handle) in [(source, source_handle), (target, handle)] {
        ask(sim, COPIER, Call::Release { handle })?;
        ask(sim, COPIER, Call::Unlink { parent: InodeId::ROOT, name: file.name })?;
    }
    Ok(reply != Reply::Done)
}

/// Runs the scenario with one or two hosts, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a copy differs from the model, too few were made, or a check has failed.
pub fn run_copies(seed: u64, hosts: usize) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        sim.clients[COPIER].tune = |config| Config { async_ops_max: 100, ..config };
        (0..hosts).try_for_each(|host| sim.come_to_stay(host))?;
        let mut made = 0;
        for round in 0..ROUNDS {
            made += usize::from(run_round(sim, round, hosts - 1)?);
        }
        if made < ROUNDS / 4 { Err(format!("only {made} of {ROUNDS} copies were made")) } else { Ok(()) }
    })
}
