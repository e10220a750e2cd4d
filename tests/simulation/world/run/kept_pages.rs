//! A directed scenario in which a reader's leases end in each way, while another host overwrites one of its two files.

use super::crossing::run_told_with;
use super::timing::{call, create_open, mount};
use super::{Failure, Outcome, Sim};
use holdfast_client_core::{Call, HandleId, OpenMode, Reply};
use holdfast_types::{InjectedBug, InodeId};
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(30);
/// Deadline for a write.
const WITHIN: Duration = Duration::from_secs(5);
const READER: usize = 0;
const WRITER: usize = 1;

/// The reader keeps the pages of the unchanged file across a second mount, a lapse and a new leader.
pub(crate) fn run_kept_pages(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        // A new worker keeps no pages.
        sim.setup.kills_workers = false;
        mount(sim, READER)?;
        let unchanged = create_cached(sim, "unchanged")?;
        let changed = create_cached(sim, "changed")?;
        let filled_before = sim.next_call();

        mount(sim, WRITER)?;
        expect_pages(sim, unchanged, filled_before, true)?;
        expect_pages(sim, changed, filled_before, true)?;

        sim.crash_leader_unknown_to(READER);
        sim.advance(Duration::from_secs(4))?;
        let handle = open(sim, WRITER, changed, true)?;
        write_and_close(sim, WRITER, handle, changed)?;
        sim.advance(Duration::from_secs(5))?;
        expect_pages(sim, unchanged, filled_before, true)?;
        expect_pages(sim, changed, filled_before, false)
    })
}

fn create_cached(sim: &mut Sim, name: &str) -> Result<InodeId, String> {
    let (handle, inode) = create_open(sim, name)?;
    write_and_close(sim, READER, handle, inode)?;
    read(sim, inode)?;
    Ok(inode)
}

fn open(sim: &mut Sim, host: usize, inode: InodeId, write: bool) -> Result<HandleId, String> {
    match call(sim, host, Call::Open { inode, mode: OpenMode { write, ..OpenMode::default() } })?.as_slice() {
        [Reply::Opened { handle, .. }] => Ok(*handle),
        replies => Err(format!("{inode} is not open: {replies:?}")),
    }
}

fn write_and_close(sim: &mut Sim, host: usize, handle: HandleId, inode: InodeId) -> Result<(), String> {
    let first = sim.record.calls.len();
    sim.write_at_once(host, (handle, inode), 0..1);
    sim.answers(first..first + 2, WITHIN)?;
    call(sim, host, Call::Release { handle }).map(drop)
}

fn read(sim: &mut Sim, inode: InodeId) -> Result<(), String> {
    let handle = open(sim, READER, inode, false)?;
    call(sim, READER, Call::Release { handle }).map(drop)
}

/// Reads a file, and checks whether that uses the pages from before a message.
fn expect_pages(sim: &mut Sim, inode: InodeId, message: u64, are_kept: bool) -> Result<(), String> {
    read(sim, inode)?;
    let mount = sim.clients[READER].mount.as_ref().ok_or("the reader has no mount")?;
    match (mount.pages.predate(inode, message), are_kept) {
        (false, true) => Err(format!("{inode} is unchanged, but its pages were dropped")),
        (true, false) => Err(format!("{inode} has changed, but its pages were kept")),
        _ => Ok(()),
    }
}
