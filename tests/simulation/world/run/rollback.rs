//! A scenario in which clients work while the metadata directories are rolled back in turn, in whole or in part.
//!
//! Each rollback is one that the design can detect: the peers are running and connected, or all servers crash, or the
//! copy is recognized as a copy. The usual checks apply: one leader per term, one entry per index, and no acknowledged
//! change lost.

use super::{Failure, Outcome, Sim, judged};
use crate::Local;
use crate::setup::{Flavour, Setup};
use holdfast_journal::memory::Loss;
use holdfast_journal::{Disk, DiskFile, MemoryDisk};
use holdfast_metadata_core::History;
use holdfast_store::{Batch, KeyRange, MemoryTable, Table, View};
use holdfast_wire::history::Trust;
use std::time::Duration;

const ROUNDS: u32 = 6;
/// Deadline for all rounds.
const OVER_BY: Duration = Duration::from_secs(100);
/// Once all servers are up, they must catch up within this time.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(15);

/// A server's directory at one moment.
pub(super) struct Snapshot {
    logs: [MemoryDisk; 2],
    tables: [MemoryTable; 2],
    history: History,
}

/// What happens to the third server while entries are committed without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Third {
    KeepsUp,
    Crashes,
    IsCutOff,
}

fn copy_disk(disk: &MemoryDisk, seed: u64) -> std::io::Result<MemoryDisk> {
    let copy = MemoryDisk::new(seed);
    for (name, bytes) in disk.contents() {
        let file = copy.create(&name)?;
        file.write_at(&bytes, 0)?;
        file.sync_data()?;
    }
    copy.sync_directory()?;
    Ok(copy)
}

fn copy_table(table: &MemoryTable) -> MemoryTable {
    let (copy, mut rows) = (MemoryTable::new(), Batch::new());
    table.range(KeyRange::all()).flatten().for_each(|(key, value)| rows.put(key, value));
    copy.commit(rows).and_then(|()| copy.persist()).expect("an in-memory commit succeeds");
    copy
}

pub(super) fn snapshot(sim: &Sim, at: usize) -> Snapshot {
    let server = &sim.servers[at];
    Snapshot {
        logs: server.disks.each_ref().map(|disk| copy_disk(disk, sim.seed).expect("a disk in memory has room")),
        tables: server.tables.each_ref().map(copy_table),
        history: server.history.clone(),
    }
}

/// Restores the whole directory.
pub(super) fn put_back(sim: &mut Sim, at: usize, snapshot: Snapshot) {
    let server = &mut sim.servers[at];
    (server.disks, server.tables, server.history) = (snapshot.logs, snapshot.tables, snapshot.history);
}

/// Restores the whole directory, one shard's folder, or one log.
fn restore(sim: &mut Sim, at: usize, snapshot: Snapshot) {
    let (part, shard) = (sim.prng.below(4), sim.prng.below(2) as usize);
    if part < 2 {
        return put_back(sim, at, snapshot);
    }
    let server = &mut sim.servers[at];
    server.disks[shard] = snapshot.logs[shard].clone();
    if part == 2 {
        server.tables[shard] = snapshot.tables[shard].clone();
    }
}

pub(super) fn pause(sim: &mut Sim, ms_min: u64, ms_max: u64) -> Result<(), String> {
    let length = Duration::from_millis(sim.prng.between(ms_min, ms_max));
    sim.advance(length)
}

fn until_caught_up(sim: &mut Sim) -> Result<(), String> {
    sim.advance_while(CAUGHT_UP_WITHIN, Duration::from_millis(50), |sim| {
        let waiting = sim.servers.iter().flat_map(|server| &server.process).find_map(|process| process.core.waiting());
        let is_behind = waiting.is_some() || sim.leader_of(0).is_none() || sim.leader_of(1).is_none();
        is_behind.then(|| format!("the servers are all up but do not catch up: {waiting:?}"))
    })?;
    sim.advance(Duration::from_millis(500))
}

fn round(sim: &mut Sim) -> Result<(), String> {
    let mut order = [0, 1, 2];
    sim.prng.shuffle(&mut order);
    let [holder, victim, third] = order.map(|at| sim.servers[at].actor);
    let stopped = sim.prng.chance(1, 2);
    if stopped {
        let clean = sim.servers[order[1]].process.as_ref().and_then(|process| process.core.history_at_stop());
        sim.crash_actor(victim, Loss::Process);
        sim.servers[order[1]].history = clean.ok_or("a server that has caught up cannot stop cleanly")?;
    }
    let copy = snapshot(sim, order[1]);
    sim.restart_actor(victim);
    pause(sim, 0, 600)?;
    let fate = *sim.prng.pick(&[Third::KeepsUp, Third::Crashes, Third::Crashes, Third::IsCutOff]);
    sim.world.trace().note(&[], || format!("rollback of {victim}, stopped: {stopped}; {third} {fate:?}"));
    match fate {
        Third::KeepsUp => {}
        Third::Crashes => sim.crash_actor(third, Loss::Power),
        Third::IsCutOff => [holder, victim].into_iter().for_each(|other| {
            sim.world.network().block(third, other);
            sim.world.network().block(other, third);
        }),
    }
    pause(sim, 500, 3_000)?;
    sim.crash_actor(victim, Loss::Process);
    if fate != Third::KeepsUp {
        sim.crash_actor(holder, Loss::Power);
    }
    restore(sim, order[1], copy);
    if fate == Third::IsCutOff {
        sim.servers[order[1]].history.trust = Trust::Copied;
    }
    sim.world.network().unblock_all();
    // Usually the only server with all entries starts last.
    let mut starts = [third, victim, holder];
    let shuffled = if sim.prng.chance(1, 3) { 3 } else { 2 };
    sim.prng.shuffle(&mut starts[..shuffled]);
    for actor in starts {
        sim.restart_actor(actor);
        pause(sim, 0, 2_500)?;
    }
    until_caught_up(sim)
}

/// Runs the scenario. `trusting` injects the bug that servers do not compare their histories.
///
/// # Errors
/// [`Failure`]: a rolled-back directory has won, a server has panicked or halted, or the servers did not catch up.
pub fn run_with_rollbacks(seed: u64, trusting: bool) -> Result<Outcome, Failure> {
    run_working(seed, (OVER_BY, 1_500), trusting, |sim| (0..ROUNDS).try_for_each(|_| round(sim)))
}

/// Runs `act` while three clients make so many calls, and then all checks. The faults end after `hostile`.
pub(super) fn run_working(
    seed: u64,
    (hostile, calls): (Duration, u32),
    trusting: bool,
    act: impl FnOnce(&mut Sim) -> Result<(), String>,
) -> Result<Outcome, Failure> {
    // This flavour has no ambushes.
    let (flavour, slots, think_ms) = (Flavour::Slow, 2, 300);
    let setup = Setup {
        flavour,
        hostile,
        calls,
        slots,
        think_ms,
        nodes: 4,
        clients: 3,
        directed: true,
        ..Setup::of(seed, None)
    };
    judged(Sim::new(seed, setup, 0), |sim| {
        for at in 0..sim.servers.len() {
            sim.servers[at].trusting = trusting;
            sim.start_server(at);
        }
        (0..sim.nodes.len()).for_each(|at| sim.start_node(at));
        for at in 0..3 {
            sim.world.after(sim.clients[at].actor, Duration::from_millis(500), Local::MountNow);
        }
        sim.world.after(sim.director, hostile, Local::Heal);
        sim.advance(Duration::from_secs(5))?;
        act(sim)?;
        sim.run_to_the_end()
    })
}
