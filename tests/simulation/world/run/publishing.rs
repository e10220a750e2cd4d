//! A directed scenario: each of two hosts keeps replacing a file that the other reads, during outages.
//!
//! A reader opens most versions under a read lease, without a message. Each must still be readable until it is closed.

use super::crossing::run_told;
use super::timing::mount;
use super::{Failure, Outcome, Sim};
use crate::script::APART;
use holdfast_client_core::{Call, ClientError, HandleId, OpenMode, Reply};
use holdfast_journal::memory::Loss;
use holdfast_sim::{Actor, WorldTime};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{NamespaceError, NewNode, RenameMode};
use std::collections::VecDeque;
use std::time::Duration;

const OUTAGES: u32 = 6;
/// Deadline for an outage and the reads that follow it.
const WITHIN: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_micros(500);
const ROOT: InodeId = InodeId::ROOT;

/// Who is out of reach.
#[derive(Clone, Copy, Debug)]
pub enum Unreachable {
    /// A majority of the metadata servers.
    Servers,
    /// One or both hosts, for longer than their read leases last.
    Hosts,
}

/// A program that opens a file, uses it and closes it, again and again.
struct Program {
    host: usize,
    /// The call with which each round begins.
    first: Call,
    /// The remaining calls of this round.
    calls: VecDeque<Call>,
    /// The record of the call in flight.
    waiting: Option<usize>,
    sleeps_until: WorldTime,
    opens: u64,
}

impl Program {
    fn new(sim: &Sim, host: usize, first: Call) -> Self {
        Self { host, first, calls: VecDeque::new(), waiting: None, sleeps_until: sim.world.now(), opens: 0 }
    }

    fn step(&mut self, sim: &mut Sim) -> Result<(), String> {
        if let Some(record) = self.waiting {
            let asked = &sim.record.calls[record];
            let Some(returned) = &asked.returned else { return Ok(()) };
            self.follow(&asked.call, &returned.result)?;
            self.waiting = None;
            let longest = *sim.prng.pick(&[1, 1, 3, 30]);
            self.sleeps_until = sim.world.now() + Duration::from_millis(sim.prng.below(longest));
        }
        if sim.world.now() >= self.sleeps_until {
            let call = self.calls.pop_front().unwrap_or_else(|| self.first.clone());
            self.waiting = Some(sim.record.calls.len());
            sim.call(self.host, APART, call);
        }
        Ok(())
    }

    /// Plans the calls that follow from a result.
    fn follow(&mut self, call: &Call, result: &Result<Reply, ClientError>) -> Result<(), String> {
        match (call, result) {
            (Call::Lookup { .. }, Ok(Reply::Attributes(file))) => {
                self.calls.push_back(Call::Open { inode: file.inode, mode: OpenMode::default() });
            }
            (_, Ok(Reply::Created { attributes, handle: Some(handle), .. })) => {
                self.opens += 1;
                self.calls.extend(publish(self.host, attributes.inode, *handle));
            }
            (_, Ok(Reply::Opened { attributes, handle, .. })) => {
                self.opens += 1;
                self.calls.extend(read(attributes.inode, *handle));
            }
            (Call::Lookup { .. }, Err(ClientError::Namespace(NamespaceError::NotFound))) if self.opens == 0 => {}
            // The file was replaced after the lookup. The kernel would look the name up again.
            (Call::Open { .. }, Err(ClientError::Stale | ClientError::Namespace(NamespaceError::Stale))) => {}
            // A new worker repeats a release that its predecessor has carried out.
            (Call::Release { .. }, Err(ClientError::BadHandle)) => {}
            (_, Err(error)) => return Err(format!("host {}: {call:?} returned {error:?}", self.host)),
            (_, Ok(_)) => {}
        }
        Ok(())
    }
}

fn name(text: &str, writer: usize) -> FileName {
    FileName::new(format!("{text}-{writer}").as_bytes()).expect("a valid name")
}

fn create(writer: usize) -> Call {
    let open = Some(OpenMode { write: true, ..OpenMode::default() });
    let node = NewNode::File;
    Call::Create {
        parent: ROOT,
        name: name("new", writer),
        node,
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
        exclusive: true,
        open,
    }
}

fn publish(writer: usize, inode: InodeId, handle: HandleId) -> [Call; 4] {
    let sync = |inode| Call::Fsync { inode, handle: None, data_only: false };
    let rename = Call::Rename {
        from_parent: ROOT,
        from_name: name("new", writer),
        to_parent: ROOT,
        to_name: name("current", writer),
        mode: RenameMode::Replace,
    };
    [sync(inode), rename, sync(ROOT), Call::Release { handle }]
}

fn look_up(writer: usize) -> Call {
    Call::Lookup { parent: ROOT, name: name("current", writer) }
}

fn read(inode: InodeId, handle: HandleId) -> [Call; 3] {
    [Call::GetAttributes { inode }, Call::read(handle, 0, 4096), Call::Release { handle }]
}

/// Lets each program open its file some more times.
fn work(sim: &mut Sim, programs: &mut [Program; 4]) -> Result<(), String> {
    let goals = programs.each_ref().map(|program| program.opens + sim.prng.between(5, 40));
    let end = sim.world.now() + WITHIN;
    while let Some((late, _)) = programs.iter().zip(goals).find(|(program, goal)| program.opens < *goal) {
        if sim.world.now() > end {
            return Err(format!("host {} makes no progress", late.host));
        }
        programs.iter_mut().try_for_each(|program| program.step(sim))?;
        sim.advance(STEP)?;
    }
    Ok(())
}

fn crash_servers(sim: &mut Sim) {
    let mut servers = Vec::from_iter(sim.servers.iter().map(|server| server.actor));
    sim.prng.shuffle(&mut servers);
    for server in &servers[..2] {
        let length = Duration::from_millis(sim.prng.between(100, 7_000));
        sim.crash_for(*server, Loss::Process, length);
    }
}

/// Freezes hosts, or cuts their links in one direction or both. They return before they can be fenced.
fn silence_hosts(sim: &mut Sim) {
    let others: Vec<Actor> = (0..sim.director.0).map(Actor).collect();
    let hosts = sim.prng.pick(&[0..1, 1..2, 0..2]).clone();
    for host in hosts {
        let host = sim.clients[host].actor;
        let length = Duration::from_millis(sim.prng.between(4_600, 7_000));
        let others_than_host = others.iter().filter(|other| **other != host);
        match sim.prng.below(4) {
            0 => sim.stop_for(host, length),
            1 => sim.part_for(host, &others, length),
            2 => others_than_host.for_each(|other| sim.block_for(host, *other, length)),
            _ => others_than_host.for_each(|other| sim.block_for(*other, host, length)),
        }
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a call on an open file has failed, or a check has.
pub fn run_publishing(seed: u64, unreachable: Unreachable) -> Result<Outcome, Failure> {
    run_told(seed, WITHIN * OUTAGES, |sim| {
        (0..2).try_for_each(|host| mount(sim, host))?;
        let mut programs = [(0, create(0)), (0, look_up(1)), (1, create(1)), (1, look_up(0))]
            .map(|(host, first)| Program::new(sim, host, first));
        work(sim, &mut programs)?;
        for _ in 0..OUTAGES {
            match unreachable {
                Unreachable::Servers => crash_servers(sim),
                Unreachable::Hosts => silence_hosts(sim),
            }
            work(sim, &mut programs)?;
        }
        Ok(())
    })
}
