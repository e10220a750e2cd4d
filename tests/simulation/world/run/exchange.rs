//! Each host holds a delegation and requests the next host's file, forming a cycle. At that moment all mounts restart
//! their workers. A new worker finishes its predecessor's requests before it returns a delegation, which must not cause
//! a deadlock.

use super::crossing::run_told;
use super::{Failure, Outcome, Sim};
use crate::blocks::{SLOT_BYTES, fill};
use crate::script::State;
use holdfast_client_core::{Call, HandleId, OpenMode, Reply};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{NewNode, SetAttributes};
use std::time::Duration;

/// How many times the workers restart.
const ROUNDS: usize = 6;
/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(120);
/// Deadline for each call. It is shorter than the timeout of a silent session, which would also free the files.
const ANSWERED_WITHIN: Duration = Duration::from_secs(8);

pub(super) const WRITES: OpenMode = OpenMode {
    write: true,
    append: false,
    durable: holdfast_client_core::Durability::Buffered,
    keep_atime: false,
    may_exist: true,
};

impl Sim {
    /// Mounts a host with a recovery journal, so that its worker can restart.
    pub(super) fn come_to_stay(&mut self, host: usize) -> Result<(), String> {
        loop {
            self.come(host);
            self.until_state(host, State::Live)?;
            if self.is_remembered(host) {
                return Ok(());
            }
            self.unmount(host);
            self.until_state(host, State::Away)?;
        }
    }

    /// Makes one call on each host. All must succeed.
    fn each(&mut self, hosts: usize, call: impl Fn(&Self, usize) -> Call) -> Result<Vec<Reply>, String> {
        let first = self.record.calls.len();
        for host in 0..hosts {
            let call = call(self, host);
            self.call(host, 0, call);
        }
        self.answers(first..first + hosts, ANSWERED_WITHIN)
    }

    fn release_all(&mut self, handles: &[HandleId]) -> Result<(), String> {
        self.each(handles.len(), |_, host| Call::Release { handle: handles[host] }).map(drop)
    }

    /// One round: every host creates a file with unflushed data, and requests the next host's file.
    fn exchange(&mut self, round: usize, hosts: usize) -> Result<(), String> {
        let made = self.each(hosts, |_, host| Call::Create {
            parent: InodeId::ROOT,
            name: FileName::new(format!("r{round}h{host}").as_bytes()).expect("a valid name"),
            node: NewNode::File,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            exclusive: true,
            open: Some(WRITES),
        })?;
        let made = made.iter().filter_map(|reply| match reply {
            Reply::Created { attributes, handle: Some(handle), .. } => Some((attributes.inode, *handle)),
            _ => None,
        });
        let (files, handles): (Vec<InodeId>, Vec<HandleId>) = made.unzip();
        self.each(hosts, |sim, host| {
            let value = sim.record.calls.len() as u64 + 1;
            Call::write(handles[host], 0, fill(value, 0..1).into())
        })?;
        let first = self.record.calls.len();
        for host in 0..hosts {
            let inode = files[(host + 1) % hosts];
            let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
            let call = match round % 3 {
                0 => Call::Open { inode, mode: OpenMode::default() },
                1 => Call::Open { inode, mode: WRITES },
                _ => Call::SetAttributes { inode, set },
            };
            self.call(host, 1, call);
        }
        (0..hosts).for_each(|host| self.forget_what_was_read(host));
        let replies = self.answers(first..first + hosts, ANSWERED_WITHIN)?;
        let opened = replies.iter().filter_map(|reply| match reply {
            Reply::Opened { handle, .. } => Some(*handle),
            _ => None,
        });
        let opened: Vec<HandleId> = opened.collect();
        if opened.len() == hosts {
            // The final checks verify the data.
            self.each(hosts, |_, host| Call::read(opened[host], 0, SLOT_BYTES as u32))?;
            self.release_all(&opened)?;
        }
        self.release_all(&handles)
    }
}

/// Runs the scenario with two or three hosts, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a call failed or took too long, or a check has failed.
pub fn run_exchange(seed: u64, hosts: usize) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        (0..hosts).try_for_each(|host| sim.come_to_stay(host))?;
        (0..ROUNDS).try_for_each(|round| sim.exchange(round, hosts))?;
        let aborts: u64 = sim.server_counters().iter().map(|counters| counters.aborts).sum();
        if aborts < ROUNDS as u64 {
            return Err(format!("only {aborts} of {ROUNDS} rounds formed a wait cycle, so the run proves nothing"));
        }
        Ok(())
    })
}
