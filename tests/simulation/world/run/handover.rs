//! A host changes files under a lock, unlocks, and is cut off. Another host then asks for the lock. If it gets the
//! lock, it sees all the changes, or else the first host loses its mount and never replays them.
//!
//! The seed selects the kind of lock, whether the first host has its write lease, and when that host is cut off.

use super::crossing::{make, run_told_with};
use super::outage::{expect, name};
use super::{Failure, Outcome, Sim};
use crate::blocks::{SLOT_BYTES, fill, offset_of};
use holdfast_client_core::{Call, HandleId, Reply};
use holdfast_sim::Actor;
use holdfast_types::{InjectedBug, InodeId};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::{NewNode, RenameMode};
use std::ops::Range;
use std::time::Duration;

/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(60);
/// Enough for a few commits, and well within the write-back delay.
const MOMENT: Duration = Duration::from_millis(300);
const FIRST: usize = 0;
const NEXT: usize = 1;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Flock,
    /// The first host keeps a shared lock, and the next one asks for another.
    Downgrade,
    Directory,
    Rename,
    /// The token of a directory, for `flock` on it.
    Token,
}

const KINDS: [Kind; 4] = [Kind::Flock, Kind::Downgrade, Kind::Directory, Kind::Rename];

/// The number of seeds that cover every combination. Four for tokens follow those of [`KINDS`], and then two in which the
/// first host keeps its token.
pub const HANDOVERS: u64 = 22;

/// A lock: the file `token` in a directory of its own, or a name beside it.
#[derive(Clone, Copy)]
struct Mutex {
    kind: Kind,
    directory: InodeId,
    token: InodeId,
}

impl Mutex {
    fn set(self, space: LockSpace, kind: Option<LockKind>) -> Call {
        let lock = Lock { space, owner: 1, pid: 1, start: 0, end: u64::MAX >> 1, kind };
        Call::SetLock { inode: self.token, lock, wait: false }
    }

    fn set_token(self, kind: Option<LockKind>) -> Call {
        Call::SetLock { inode: self.directory, lock: Lock::token(kind, true), wait: false }
    }

    fn rename(self, from: &str, to: &str) -> Call {
        Call::Rename {
            from_parent: self.directory,
            from_name: name(from),
            to_parent: self.directory,
            to_name: name(to),
            mode: RenameMode::Replace,
        }
    }

    fn lock(self, kind: LockKind) -> Call {
        match self.kind {
            Kind::Flock => self.set(LockSpace::Whole, Some(kind)),
            Kind::Downgrade => self.set(LockSpace::Range, Some(kind)),
            Kind::Directory => make(self.directory, name("lock"), NewNode::Directory),
            Kind::Rename => self.rename("token", "lock"),
            Kind::Token => self.set_token(Some(kind)),
        }
    }

    fn unlock(self) -> Call {
        match self.kind {
            Kind::Flock => self.set(LockSpace::Whole, None),
            Kind::Downgrade => self.set(LockSpace::Range, Some(LockKind::Shared)),
            Kind::Directory => Call::RemoveDirectory { parent: self.directory, name: name("lock"), found: None },
            Kind::Rename => self.rename("lock", "token"),
            Kind::Token => self.set_token(None),
        }
    }
}

fn create(sim: &mut Sim, parent: InodeId, text: &str, node: NewNode) -> Result<InodeId, String> {
    match sim.must(FIRST, make(parent, name(text), node))? {
        Reply::Created { attributes, .. } => Ok(attributes.inode),
        other => Err(format!("nothing was created: {other:?}")),
    }
}

fn write(sim: &mut Sim, handle: HandleId, slots: Range<u64>) -> Result<Vec<u8>, String> {
    let offset = offset_of(slots.start);
    let data = fill(sim.record.calls.len() as u64 + 1, slots);
    sim.must(FIRST, Call::write(handle, offset, data.clone().into()))?;
    Ok(data)
}

/// Whether the next host finds the list with this content, and the new name.
fn sees_all(sim: &mut Sim, store: InodeId, list: InodeId, content: &[u8]) -> Result<bool, String> {
    let handle = sim.open_file(NEXT, list, false)?;
    let read = sim.must(NEXT, Call::read(handle, 0, 2 * SLOT_BYTES as u32))?;
    sim.must(NEXT, Call::Release { handle })?;
    let Reply::Data(data) = read else { return Err(format!("no data: {read:?}")) };
    let has_blob = sim.attempt(NEXT, Call::Lookup { parent: store, name: name("blob") })?.is_ok();
    Ok(has_blob && data.into_bytes() == content)
}

fn cut_off_first(sim: &mut Sim) {
    let first = sim.clients[FIRST].actor;
    let others: Vec<Actor> = (0..sim.director.0).map(Actor).filter(|actor| *actor != first).collect();
    sim.world.network().part(&[first], &others);
}

/// The first host is cut off with a directory's token, and fenced when the next one demands it. It stays out exactly if
/// that one takes the token, whatever names it adds.
fn outlast_token(sim: &mut Sim, is_taken: bool) -> Result<(), String> {
    sim.setup.kills_workers = false;
    sim.come_to_stay(FIRST)?;
    let directory = create(sim, InodeId::ROOT, "locks", NewNode::Directory)?;
    let mutex = Mutex { kind: Kind::Token, directory, token: directory };
    sim.must(FIRST, mutex.lock(LockKind::Exclusive))?;
    sim.come_to_stay(NEXT)?;
    sim.advance(MOMENT)?;
    cut_off_first(sim);
    for is_demanded in [false, true] {
        let test = Call::TestLock { inode: directory, lock: Lock::token(Some(LockKind::Exclusive), is_demanded) };
        sim.must(NEXT, test.clone())?;
        sim.advance(Duration::from_secs(if is_demanded { 3 } else { 13 }))?;
        expect("the token is free", sim.must(NEXT, test)? == Reply::Conflict(None), is_demanded)?;
    }
    sim.must(NEXT, make(directory, name("added"), NewNode::Directory))?;
    if is_taken {
        sim.must(NEXT, mutex.lock(LockKind::Exclusive))?;
        sim.must(NEXT, mutex.unlock())?;
    }
    sim.world.network().unblock_all();
    let late = make(InodeId::ROOT, name("late"), NewNode::Directory);
    // At once, because a simulated host mounts again when its session is over.
    expect("the first host goes on", sim.attempt(FIRST, late)?.is_ok(), !is_taken)
}

fn hand_over(sim: &mut Sim, kind: Kind, is_leased: bool, is_sudden: bool) -> Result<(), String> {
    sim.setup.kills_workers = false;
    sim.come_to_stay(FIRST)?;
    sim.come_to_stay(NEXT)?;
    let directory = create(sim, InodeId::ROOT, "locks", NewNode::Directory)?;
    let store = create(sim, InodeId::ROOT, "store", NewNode::Directory)?;
    sim.advance(MOMENT)?;
    let list = create(sim, store, "list", NewNode::File)?;
    sim.advance(MOMENT)?;
    let token = create(sim, directory, "token", NewNode::File)?;
    let mutex = Mutex { kind, directory, token };
    if !is_leased {
        sim.must(NEXT, Call::Lookup { parent: directory, name: name("token") })?;
    }
    let handle = sim.open_file(FIRST, list, true)?;
    write(sim, handle, 0..1)?;
    sim.must(FIRST, Call::SyncAll)?;

    sim.must(FIRST, mutex.lock(LockKind::Exclusive))?;
    let content = write(sim, handle, 0..2)?;
    create(sim, store, "blob", NewNode::File)?;
    sim.must(FIRST, mutex.unlock())?;
    if !is_sudden {
        sim.advance(MOMENT)?;
    }
    cut_off_first(sim);

    let is_granted =
        sim.attempt(NEXT, mutex.lock(LockKind::Shared))?.is_ok_and(|reply| reply != Reply::Locked { granted: false });
    let has_seen_all = sees_all(sim, store, list, &content)?;
    if !(is_leased && is_sudden) {
        expect("the next host has the lock, and sees the changes", (is_granted, has_seen_all), (true, true))?;
    }
    sim.world.network().unblock_all();
    let is_back = sim.attempt(FIRST, Call::SyncAll)?.is_ok();
    if is_granted && !has_seen_all {
        expect("the first host's sync succeeds", is_back, false)?;
        return expect("the changes are replayed", sees_all(sim, store, list, &content)?, false);
    }
    expect("the first host's sync succeeds", is_back, true)?;
    expect("the changes are there in the end", sees_all(sim, store, list, &content)?, true)
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: the lock's next holder has missed a change, or a check has failed.
pub fn run_handover(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| match seed {
        ..16 => hand_over(sim, KINDS[(seed % 4) as usize], seed & 4 != 0, seed & 8 != 0),
        16..20 => hand_over(sim, Kind::Token, seed & 1 != 0, seed & 2 != 0),
        _ => outlast_token(sim, seed & 1 != 0),
    })
}
