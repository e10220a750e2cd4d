//! A host is fenced while its overwrite of a shared file is unanswered, and then resumes. The seed selects whether storage
//! has got the write, whether another host replaces it before the fence, and when the first host's worker restarts.
//!
//! * After the fence, a host that has cached the file's times sees new ones exactly if its bytes have changed.
//! * The resumed mount makes the write only if storage never got it.

use super::crossing::run_told;
use super::outage::{create, expect, set_lock};
use super::{Failure, Outcome, Sim};
use crate::blocks::{SLOT_BYTES, fill};
use bytes::Bytes;
use holdfast_client_core::{Call, ClientError, HandleId, Reply};
use holdfast_sim::Actor;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::lock::LockKind;
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(60);
const ABSENT: usize = 0;
const RIVAL: usize = 1;
const WITNESS: usize = 2;

/// The number of seeds that cover every combination.
pub const OVERWRITES: u64 = 12;

impl Sim {
    /// Starts a write of the first slot. Returns its record's index and its bytes.
    fn launch_write(&mut self, host: usize, handle: HandleId) -> (usize, Bytes) {
        let data: Bytes = fill(self.record.calls.len() as u64 + 1, 0..1).into();
        let call = Call::write(handle, 0, data.clone());
        (self.launch(host, call), data)
    }

    fn write_first_slot(&mut self, host: usize, handle: HandleId) -> Result<Bytes, String> {
        let (record, data) = self.launch_write(host, handle);
        self.result_of(record)?.map(|_| data).map_err(|error| format!("host {host}: a write: {error}"))
    }

    fn holds(&mut self, handle: HandleId, wanted: &[u8]) -> Result<bool, String> {
        match self.must(RIVAL, Call::read(handle, 0, SLOT_BYTES as u32))? {
            Reply::Data(data) => Ok(data.into_bytes() == wanted),
            other => Err(format!("a read has returned {other:?}")),
        }
    }

    fn witnessed_times(&mut self, inode: InodeId) -> Result<[Timestamp; 2], String> {
        match self.must(WITNESS, Call::GetAttributes { inode })? {
            Reply::Attributes(attributes) => Ok([attributes.mtime, attributes.ctime]),
            other => Err(format!("no attributes: {other:?}")),
        }
    }

    fn fence_during_overwrite(&mut self, is_stored: bool, is_replaced: bool, restarts: u64) -> Result<(), String> {
        [ABSENT, RIVAL, WITNESS].into_iter().try_for_each(|host| self.come_to_stay(host))?;
        let (file, rivals) = self.opening(RIVAL, create("shared", NewNode::File))?;
        let own = self.open_file(ABSENT, file, true)?;
        // The first write extends the file. The second declares it, so the next one waits only for storage.
        self.write_first_slot(ABSENT, own)?;
        let mut content = self.write_first_slot(ABSENT, own)?;
        let (lock, _) = self.opening(ABSENT, create("lock", NewNode::File))?;
        self.must(ABSENT, set_lock(lock, 0, Some(LockKind::Exclusive)))?;
        let ended = self.session_of(ABSENT).ok_or("no session")?;

        let absent = self.clients[ABSENT].actor;
        for node in self.nodes.iter().map(|node| node.actor).collect::<Vec<_>>() {
            let (from, to) = if is_stored { (node, absent) } else { (absent, node) };
            self.world.network().block(from, to);
        }
        let (waiting, unanswered) = self.launch_write(ABSENT, own);
        self.advance(Duration::from_secs(1))?;
        expect("storage has the write", self.holds(rivals, &unanswered)?, is_stored)?;
        if is_replaced {
            content = self.write_first_slot(RIVAL, rivals)?;
        }
        let others: Vec<Actor> = (0..self.director.0).map(Actor).filter(|actor| *actor != absent).collect();
        self.world.network().part(&[absent], &others);
        // The file's cooldown is over by then, so the witness gets a read lease.
        self.advance(Duration::from_secs(2))?;
        let before = self.witnessed_times(file)?;
        // The absent host has a delegation on this file, so the open has it fenced.
        self.open_file(WITNESS, lock, false)?;
        self.advance(Duration::from_millis(200))?;
        let after = self.witnessed_times(file)?;
        expect("the times have advanced", [0, 1].map(|at| after[at] > before[at]), [is_stored; 2])?;

        self.world.network().unblock_all();
        if restarts > 0 {
            self.restart_while_resuming(ended, restarts == 2)?;
        }
        match self.result_of(waiting)? {
            Ok(_) if !is_stored || !is_replaced => content = unanswered,
            Ok(_) => {}
            // A worker that dies before it has learned of the end leaves no list of the call's changes.
            Err(ClientError::OutcomeUnknown) if restarts == 1 && is_stored && !is_replaced => content = unanswered,
            Err(ClientError::OutcomeUnknown) if restarts == 1 => {}
            Err(error) => return Err(format!("the write that waited: {error}")),
        }
        self.advance(Duration::from_secs(2))?;
        expect("the file has the last write", self.holds(rivals, &content)?, true)
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a call had the wrong result or took too long, or a check has failed.
pub fn run_overwrite(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        sim.setup.kills_workers = false;
        sim.fence_during_overwrite(seed % 2 == 1, seed / 2 % 2 == 1, seed / 4 % 3)
    })
}
