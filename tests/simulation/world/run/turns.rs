//! Two hosts extend one file by turns. When a write returns, the other host's kernel has the new size, also after that
//! host's worker was replaced. A host that stalls delays one write.

use super::crossing::run_told;
use super::exchange::WRITES;
use super::timing::{call, create_open, mount};
use super::{Failure, Outcome, Sim};
use crate::blocks::{SLOT_BYTES, fill};
use holdfast_client_core::{Call, Config, HandleId, Reply};
use holdfast_types::InodeId;
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(30);
/// Longer than the leader holds an answer, and shorter than a session's lease.
const STALL: Duration = Duration::from_secs(3);
/// A write that takes this long has waited for the stalled host.
const DELAYED: Duration = Duration::from_millis(400);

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
        call(sim, host, Call::Write { handle, offset: slot * SLOT_BYTES, data, clear_set_ids: false })?;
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

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a kernel lacked a size, a call failed or took too long, or a check has failed.
pub fn run_turns(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        sim.clients[1].tune = |config| Config { remember: true, ..config };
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
        sim.stall(sim.clients[1].actor, STALL);
        let times = [turns.extend(sim, 0)?, turns.extend(sim, 0)?, turns.extend(sim, 0)?];
        if times.map(|time| time >= DELAYED) != [true, false, false] {
            return Err(format!("beside a stalled host, writes took {times:?}"));
        }
        sim.advance(STALL)?;
        turns.take_turns(sim)
    })
}
