//! Two hosts extend one file by turns. When a write returns, the other host's kernel has the new size, also after that
//! host's worker was replaced or its connections were reset. A host that stalls delays one write. Hosts that append at
//! once do not pay a message for each append.

use super::crossing::{make, run_told};
use super::exchange::WRITES;
use super::timing::{call, create_open, mount};
use super::{Failure, Outcome, Sim};
use crate::appends::{LOG_START, record};
use crate::blocks::{REGION, SLOT_BYTES, fill};
use holdfast_client_core::{Call, Config, HandleId, OpenMode, Reply};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{NewNode, SetAttributes};
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(30);
/// Longer than the leader holds an answer, and shorter than a session's lease.
const STALL: Duration = Duration::from_secs(3);
/// A write that takes this long has waited for the stalled host.
const DELAYED: Duration = Duration::from_millis(400);
/// The appends of both hosts at once, and the most announcements that they may cause. They take about a second, in
/// which each host gets ten in the background.
const APPENDS: u64 = 60;
const ANNOUNCEMENTS_MAX: u64 = APPENDS / 2;

/// A file that both hosts have open for writing.
struct Turns {
    inode: InodeId,
    handles: [HandleId; 2],
    slots: u64,
}

impl Turns {
    /// Writes the next slot, and returns how long that took.
    fn extend(&mut self, sim: &mut Sim, host: usize) -> Result<Duration, String> {
        let (begun, slot) = (sim.world.now(), self.slots);
        let data = fill(sim.record.calls.len() as u64 + 1, slot..slot + 1).into();
        let handle = self.handles[host];
        call(sim, host, Call::write(handle, slot * SLOT_BYTES, data))?;
        self.slots += 1;
        Ok(sim.world.now().since(begun))
    }

    fn take_turns(&mut self, sim: &mut Sim) -> Result<(), String> {
        for host in [0, 1, 1, 0] {
            self.extend(sim, host)?;
            let (other, size) = (1 - host, self.slots * SLOT_BYTES);
            let raised = sim.clients[other].mount.as_ref().and_then(|mount| mount.raised_size(self.inode));
            if raised != Some(size) {
                return Err(format!("host {host} has extended a file to {size}, but host {other} has {raised:?}"));
            }
        }
        Ok(())
    }
}

/// Creates a log, and opens it for appending on the first `hosts`.
pub(super) fn open_log(sim: &mut Sim, hosts: usize) -> Result<Vec<HandleId>, String> {
    let create = make(InodeId::ROOT, FileName::new(b"log").expect("a valid name"), NewNode::File);
    let inode = match call(sim, 0, create)?.as_slice() {
        [Reply::Created { attributes, .. }] => attributes.inode,
        replies => return Err(format!("no log: {replies:?}")),
    };
    let set = SetAttributes { size: Some(LOG_START), ..SetAttributes::default() };
    call(sim, 0, Call::SetAttributes { inode, set })?;
    call(sim, 0, Call::Fsync { inode, handle: None, data_only: false })?;
    sim.logs.ready.push(inode);
    let open = |host| match call(sim, host, Call::Open { inode, mode: OpenMode { append: true, ..WRITES } })?[..] {
        [Reply::Opened { handle, .. }] => Ok(handle),
        _ => Err(format!("host {host} has no handle")),
    };
    (0..hosts).map(open).collect()
}

/// Each host starts its next append when its last has returned.
fn append_at_once(sim: &mut Sim) -> Result<(), String> {
    let raises = |sim: &Sim| sim.clients.iter().flat_map(|client| &client.mount).map(|mount| mount.raises).sum::<u64>();
    let (handles, before) = (open_log(sim, 2)?, raises(sim));
    let (first, begun, mut newest) = (sim.record.calls.len(), sim.world.now(), [None::<usize>; 2]);
    while sim.record.calls.len() < first + APPENDS as usize && sim.world.now().since(begun) < STALL {
        for host in 0..2 {
            if newest[host].is_none_or(|call| sim.record.calls[call].returned.is_some()) {
                let number = sim.record.calls.len();
                let data = record(number as u64 + 1, 16);
                sim.call(host, 0, Call::write(handles[host], 0, data));
                newest[host] = Some(number);
            }
        }
        sim.advance(Duration::from_micros(200))?;
    }
    let appends = sim.answers(first..sim.record.calls.len(), STALL)?.len() as u64;
    match raises(sim) - before {
        announcements if appends >= APPENDS && announcements <= ANNOUNCEMENTS_MAX => Ok(()),
        announcements => Err(format!(
            "{appends} appends at once caused {announcements} announcements in {:?}",
            sim.world.now().since(begun)
        )),
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a kernel lacked a size, a call failed or took too long, or a check has failed.
pub fn run_turns(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        // A worker that is replaced during the stall would still be looking for the leader at its end.
        sim.setup.kills_workers = false;
        sim.clients[1].tune = |config| Config { keeps_journal: true, ..config };
        (0..2).try_for_each(|host| mount(sim, host))?;
        let (first, inode) = create_open(sim, "f")?;
        let [Reply::Opened { handle: second, .. }] = call(sim, 1, Call::Open { inode, mode: WRITES })?[..] else {
            return Err("the second host has no handle".into());
        };
        let mut turns = Turns { inode, handles: [first, second], slots: 0 };
        turns.take_turns(sim)?;
        sim.forget_what_was_read(1);
        turns.take_turns(sim)?;

        // The stalled host must hold no read lease, whose recall would take longer.
        turns.extend(sim, 0)?;
        sim.stop_for(sim.clients[1].actor, STALL);
        let times = [turns.extend(sim, 0)?, turns.extend(sim, 0)?, turns.extend(sim, 0)?];
        if times.map(|time| time >= DELAYED) != [true, false, false] {
            return Err(format!("beside a stalled host, writes took {times:?}"));
        }
        sim.advance(STALL)?;
        turns.take_turns(sim)?;

        // Both ends of a connection learn of its reset. A blocked link would not do here: its two simulated streams
        // break one at a time, so an answer can vanish after the link is back, and only its deadline reveals that.
        for server in sim.servers.iter().map(|server| server.actor).collect::<Vec<_>>() {
            sim.broken(server, sim.clients[1].actor);
            sim.broken(sim.clients[1].actor, server);
        }
        turns.take_turns(sim)?;
        append_at_once(sim)
    })
}

/// One host opens a file for each write, and the other keeps it open and reads now and then. Each close gives the
/// reader's kernel the size, and most opens need no message.
///
/// # Errors
/// [`Failure`]: the kernel lacked a size, too many opens have waited, or a call or a check has failed.
pub fn run_reopening(seed: u64) -> Result<Outcome, Failure> {
    /// As many slots as lie next to each other.
    const ROUNDS: u64 = REGION;
    const WRITES_PER_READ: u64 = ROUNDS / 2;
    run_told(seed, OVER_BY, |sim| {
        // A new worker has to earn the turn again.
        sim.setup.kills_workers = false;
        (0..2).try_for_each(|host| mount(sim, host))?;
        let open = |sim: &mut Sim, host, inode, mode| match call(sim, host, Call::Open { inode, mode })?[..] {
            [Reply::Opened { handle, .. }] => Ok(handle),
            _ => Err(format!("host {host} has no handle")),
        };
        let (creator, inode) = create_open(sim, "f")?;
        let reader = open(sim, 1, inode, OpenMode::default())?;
        call(sim, 0, Call::Release { handle: creator })?;
        let mut turns = Turns { inode, handles: [creator, reader], slots: 0 };
        let mut local_opens = 0;
        for round in 1..=ROUNDS {
            let begun = sim.world.now();
            let handle = open(sim, 0, inode, WRITES)?;
            local_opens += u64::from(sim.world.now() == begun);
            turns.handles[0] = handle;
            turns.extend(sim, 0)?;
            call(sim, 0, Call::Flush { handle })?;
            let size = turns.slots * SLOT_BYTES;
            let raised = sim.clients[1].mount.as_ref().and_then(|mount| mount.raised_size(inode));
            if raised != Some(size) {
                return Err(format!("the writer has closed the file at {size}, but the reader has {raised:?}"));
            }
            call(sim, 0, Call::Release { handle })?;
            if round % WRITES_PER_READ == 0 {
                call(sim, 1, Call::read(reader, size - SLOT_BYTES, SLOT_BYTES as u32))?;
            }
            sim.advance(Duration::from_millis(15))?;
        }
        if local_opens < ROUNDS / 2 {
            return Err(format!("only {local_opens} of {ROUNDS} opens were answered locally"));
        }
        Ok(())
    })
}
