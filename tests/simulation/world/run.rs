//! Drives one run through its phases and checks.

pub(super) mod bounds;
pub(super) mod busy_hosts;
pub(super) mod cached;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod copies;
pub(super) mod crossing;
pub(super) mod dead_host;
pub(super) mod deposed;
pub(super) mod evicted;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod exchange;
pub(super) mod forks;
pub(super) mod group_snapshots;
pub(super) mod handover;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod host_death;
pub(super) mod kept_pages;
pub(super) mod late_write;
pub(super) mod life;
pub(super) mod lost_block;
#[allow(dead_code, reason = "the simulator's program runs seeds; tests/simulation/orders.rs runs these")]
pub(super) mod orders;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod outage;
pub(super) mod overfull;
pub(super) mod overwrite;
pub(super) mod pauses;
pub(super) mod power_cut;
pub(super) mod publishing;
pub(crate) mod rates;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod replay;
pub(super) mod restore;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod rollback;
pub(super) mod sets;
pub(super) mod shards;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod slow;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod small_files;
pub(super) mod snapshots;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod subscriber;
pub(super) mod swarm;
pub(super) mod timing;
#[allow(dead_code, reason = "tests/simulation/main.rs runs these")]
pub(super) mod turns;
pub(super) mod upgrade;
pub(crate) mod zombie;

use super::metadata::check_table;
use super::script::State;
use super::setup::Setup;
use super::slots::{SLOTS, slots_of};
use super::{AUDITOR, Local, Phase, Sim, Totals, requested_trace};
use crate::life::pools::HDD;
use holdfast_sim::WorldTime;
use holdfast_store::{KeyRange, View};
use holdfast_types::{InjectedBug, ShardId, probes};
use holdfast_wire::evidence::Risk;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::Mutation;
use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Once;
use std::time::Duration;

/// Once the faults have ended, every call must return and every group must recover within this time.
const PROGRESS_WITHIN: Duration = Duration::from_secs(90);
/// How often the run checks for the end of a phase.
const SLICE: Duration = Duration::from_millis(50);

/// One in this many seeds takes snapshots. It shares no factor with the periods of the seeds' other parameters.
const SNAPSHOTS_ONE_IN: u64 = 7;
/// Likewise for swarms.
const SWARMS_ONE_IN: u64 = 13;
/// Likewise for rate limits.
const RATES_ONE_IN: u64 = 17;
/// Likewise, seven seeds in nineteen have pauses in place of random calls and faults. Two of those have successors, and
/// two check what a crash leaves.
const PAUSES_PERIOD: u64 = 19;
const PAUSES_AT: [u64; 3] = [1, 9, 17];
const SUCCESSORS_AT: [u64; 2] = [5, 13];
const CRASHES_AT: [u64; 2] = [7, 15];

/// A run that passed.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Event counters.
    pub totals: Totals,
    /// Hash of all events.
    pub trace: u64,
    /// How often each probed check has fired.
    pub probes: probes::Fired,
}

/// A run that failed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The violation.
    pub reason: String,
    /// The end of the trace; empty unless requested.
    pub tail: String,
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static WITHIN: RefCell<bool> = const { RefCell::new(false) };
}

/// The message of a panic.
fn said(payload: &dyn Any) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("a panic").to_owned()
}

/// Captures panics within a run as failures instead of printing them.
fn catch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if WITHIN.with(|within| *within.borrow()) {
                let place = info.location().map(|at| format!(" at {}:{}", at.file(), at.line())).unwrap_or_default();
                let text = said(info.payload());
                PANIC.with(|panic| *panic.borrow_mut() = Some(format!("panic{place}: {text}")));
            } else {
                before(info);
            }
        }));
    });
}

/// Runs a seed as [`run`], [`pauses::run_pauses`], [`pauses::run_successors`] or [`pauses::run_crashes`]. An injected
/// bug gets the kind that catches it.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_any(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    if bug.map_or(SUCCESSORS_AT.contains(&(seed % PAUSES_PERIOD)), |bug| bug == InjectedBug::TakenWithoutAsking) {
        return pauses::run_successors(seed, bug, keep);
    }
    if bug.is_none() && CRASHES_AT.contains(&(seed % PAUSES_PERIOD)) {
        return pauses::run_crashes(seed, bug, keep);
    }
    let has_pauses = bug.map_or(PAUSES_AT.contains(&(seed % PAUSES_PERIOD)), needs_jobs);
    if has_pauses { pauses::run_pauses(seed, bug, keep) } else { run(seed, bug, keep) }
}

/// Runs a seed of random calls and faults, with or without an injected bug.
/// Keeps the last `keep` entries of the trace as text.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    if bug.is_some_and(needs_life) {
        return life::run_life(seed, bug, keep);
    }
    if bug.map_or(seed % SWARMS_ONE_IN == SWARMS_ONE_IN - 1, needs_swarm) {
        return swarm::run_swarm(seed, bug, keep);
    }
    if seed % RATES_ONE_IN == RATES_ONE_IN - 1 {
        return rates::run_with_rates(seed, bug, keep);
    }
    if seed % SNAPSHOTS_ONE_IN == SNAPSHOTS_ONE_IN - 1 || bug.is_some_and(needs_snapshots) {
        return snapshots::run_with_snapshots(seed, bug, keep);
    }
    judged(Sim::new(seed, Setup::random(seed, bug), keep), |sim| {
        sim.begin_all();
        sim.run_to_the_end()
    })
}

fn needs_jobs(bug: InjectedBug) -> bool {
    matches!(bug, InjectedBug::OverwriteKeepsTurn | InjectedBug::WriteWithoutRefresh)
}

fn needs_life(bug: InjectedBug) -> bool {
    matches!(
        bug,
        InjectedBug::LostBlockStopsResync
            | InjectedBug::RestoreTrustsBackup
            | InjectedBug::LeftoversKept
            | InjectedBug::MovePurgesSharedChunks
    )
}

fn needs_swarm(bug: InjectedBug) -> bool {
    matches!(bug, InjectedBug::MemberReadUnsettled | InjectedBug::MemberReadUnderOldMap)
}

fn needs_snapshots(bug: InjectedBug) -> bool {
    use InjectedBug::{ForkNotCompared, OlderVersionsSkipped, PauseMapForgotten, PausedBeforeFlush, SharedBlocksFreed};
    matches!(bug, PausedBeforeFlush | PauseMapForgotten | SharedBlocksFreed | OlderVersionsSkipped | ForkNotCompared)
}

/// Runs a simulation and reports a panic as a failure.
fn judged(mut sim: Sim, run: impl FnOnce(&mut Sim) -> Result<(), String>) -> Result<Outcome, Failure> {
    catch_panics();
    WITHIN.with(|within| *within.borrow_mut() = true);
    let (result, probes) = probes::count(|| std::panic::catch_unwind(AssertUnwindSafe(|| run(&mut sim))));
    WITHIN.with(|within| *within.borrow_mut() = false);
    let result = result.unwrap_or_else(|_| {
        let panic = PANIC.with(|panic| panic.borrow_mut().take());
        Err(panic.unwrap_or_else(|| "a panic".into()))
    });
    let trace = sim.world.trace().hash();
    let tail = if sim.careful { sim.world.trace().to_string() } else { String::new() };
    if requested_trace().is_some() {
        eprintln!("{tail}");
    }
    match result {
        Ok(()) => Ok(Outcome { totals: sim.totals, trace, probes }),
        Err(reason) => {
            let reason = format!("[{:?} at {} in {:?}] {reason}", sim.setup.flavour, sim.world.now(), sim.phase);
            Err(Failure { reason, tail })
        }
    }
}

impl Sim {
    /// Runs all phases and the final checks.
    fn run_to_the_end(&mut self) -> Result<(), String> {
        while !self.phase_done()? {
            self.advance(SLICE)?;
        }
        self.read_members()?;
        self.quiesce()?;
        self.check_end()?;
        self.delete_members()?;
        self.count();
        Ok(())
    }

    fn begin_all(&mut self) {
        self.begin_servers();
        self.begin_clients_and_faults();
    }

    fn begin_servers(&mut self) {
        (0..SLOTS).for_each(|at| self.start_server(at));
        for at in 0..self.nodes.len() {
            if at < 4 || HDD.contains(&at) { self.start_node(at) } else { self.hold_back(at) }
        }
    }

    fn begin_clients_and_faults(&mut self) {
        for at in 0..self.setup.clients {
            let latest = if at == 0 || self.setup.focus.is_some() { 1_000 } else { 20_000 };
            let delay = Duration::from_millis(self.prng.between(10, latest));
            self.world.after(self.clients[at].actor, delay, Local::MountNow);
        }
        let hostile = self.setup.hostile;
        if self.setup.clients == 1 {
            // A second client mounts the volume near the end.
            self.world.after(self.clients[1].actor, hostile * 3 / 4, Local::MountNow);
        }
        self.unleash(WorldTime::after_start(hostile));
    }

    /// Advances simulated time.
    pub(super) fn advance(&mut self, time: Duration) -> Result<(), String> {
        let until = self.world.now() + time;
        while let Some(event) = self.world.next(until) {
            self.handle(event);
            if let Some(reason) = self.failure.take() {
                return Err(reason);
            }
        }
        if self.setup.pools { self.check_pools() } else { Ok(()) }
    }

    /// Advances simulated time by `step` until nothing is `left` to wait for. After `limit`, fails with what is left.
    fn advance_while(
        &mut self,
        limit: Duration,
        step: Duration,
        left: impl Fn(&Self) -> Option<String>,
    ) -> Result<(), String> {
        let end = self.world.now() + limit;
        while let Some(what) = left(self) {
            if self.world.now() > end {
                return Err(what);
            }
            self.advance(step)?;
        }
        Ok(())
    }

    /// Moves to the next phase if the current one is complete. Returns whether all phases are.
    fn phase_done(&mut self) -> Result<bool, String> {
        self.check_cores()?;
        if self.phase != Phase::Hostile {
            self.consent_to_restart();
            self.check_progress()?;
            if self.stats.damaged > 0 && self.degraded().is_some() {
                self.degraded_at = self.world.now();
            }
        }
        match self.phase {
            Phase::Hostile => {}
            Phase::Healed if self.calls_left == 0 && self.is_quiet() => self.phase = Phase::Leaving,
            Phase::Leaving if self.is_left() => {
                self.phase = Phase::Audit;
                let actor = self.clients[AUDITOR].actor;
                self.world.after(actor, Duration::ZERO, Local::MountNow);
                self.clients[AUDITOR].script.state = State::Away;
            }
            Phase::Leaving => {
                for at in 0..AUDITOR {
                    if self.clients[at].script.state == State::Live {
                        self.unmount(at);
                    }
                }
            }
            Phase::Audit if self.clients[AUDITOR].mounts > 0 && self.is_left() => self.phase = Phase::Settling,
            Phase::Settling => return Ok(self.degraded().is_none() && self.is_at_home()? && self.is_scrubbed()),
            Phase::Healed | Phase::Audit => {}
        }
        Ok(false)
    }

    /// Whether every group has had a full scrub since the last injected damage. A scrub skips members that are out of
    /// sync, so only one after the last resync counts.
    fn is_scrubbed(&self) -> bool {
        let Some(map) = self.leaders_map() else { return false };
        // A scrub that ended this long after the last damage also began after it.
        let healed = WorldTime::after_start(self.setup.hostile).max(self.degraded_at);
        let healed = healed + self.setup.storage_limits.scrub_every;
        self.groups_in_use(&map).all(|(group, view)| {
            let node = &self.nodes[view.primary.node.0 as usize - 1];
            let Some(process) = &node.process else { return false };
            let scrubs = process.cores.scrubs(self.world.local_now(node.actor));
            let of_group = scrubs.into_iter().find(|scrub| scrub.group == group);
            let since = self.world.now().since(healed).as_secs();
            of_group.is_some_and(|scrub| scrub.last.is_some_and(|(ago, _)| ago + 1 < since))
        })
    }

    fn check_cores(&self) -> Result<(), String> {
        let cores = self.nodes.iter().filter_map(|node| node.process.as_ref()).flat_map(|process| &process.cores.all);
        holdfast_storage_core::invariants::one_primary(cores)?;
        self.check_beliefs()
    }

    /// A group waits for an administrator if its restored disk holds newer operations than the trusted ones, because a
    /// second disk may be restored too. None is, so the checks still demand every acknowledged write.
    fn consent_to_restart(&mut self) {
        let is_overdue = self.world.now().since(WorldTime::after_start(self.setup.hostile)) > PROGRESS_WITHIN / 2;
        if is_overdue && self.stats.disks_restored > 0 && self.stats.consents == 0 && self.degraded().is_some() {
            self.stats.consents = 1;
            self.ask_as_admin(ShardId::CLUSTER, Request::RecoverGroups { risk: Risk::Unconfirmed });
        }
    }

    /// Checks that nothing waits for long once the faults have ended.
    fn check_progress(&self) -> Result<(), String> {
        let (now, healed) = (self.world.now(), WorldTime::after_start(self.setup.hostile));
        for client in &self.clients {
            for (record, _) in client.mount.iter().flat_map(|mount| mount.calls.values()) {
                let record = &self.record.calls[*record];
                if now.since(record.invoked_at.max(healed)) > PROGRESS_WITHIN {
                    let (degraded, record) = (self.degraded(), record.clone());
                    return Err(format!(
                        "client {} has waited since {} for {:?}; degraded: {degraded:?}",
                        record.client, record.invoked_at, record.call
                    ));
                }
            }
        }
        if now.since(healed.max(self.halted_at)) > PROGRESS_WITHIN
            && let Some(degraded) = self.degraded()
        {
            return Err(format!("{} s after healing: {degraded}", now.since(healed).as_secs()));
        }
        if now.since(healed) > PROGRESS_WITHIN * 20 {
            return Err(format!("{} calls are left, but the clients are idle", self.calls_left));
        }
        Ok(())
    }

    /// Runs until all servers have applied all entries.
    fn quiesce(&mut self) -> Result<(), String> {
        let end = self.world.now() + PROGRESS_WITHIN;
        self.advance(Duration::from_secs(2))?;
        loop {
            let running = self.servers.iter().filter_map(|server| Some((server.shards(), server.process.as_ref()?)));
            let applied: Vec<_> =
                running.flat_map(|(shards, process)| shards.into_iter().zip(process.core.shards())).collect();
            let last: BTreeMap<_, _> = applied.iter().map(|(shard, status)| (*shard, status.last)).collect();
            let is_level = applied.iter().all(|(shard, status)| [status.applied, status.last] == [last[shard]; 2]);
            if is_level && self.purges() == 0 {
                return Ok(());
            }
            if self.world.now() > end {
                return Err(format!("servers do not quiesce: {applied:?}, {} purges", self.purges()));
            }
            self.advance(SLICE)?;
        }
    }

    /// Number of unfinished purges and trims.
    fn purges(&self) -> usize {
        /// The purge and trim queue tables of `metadata/core`.
        const QUEUES: [u8; 2] = [0x0a, 0x0b];
        let rows = |shard| QUEUES.map(|queue| self.table_of(shard).range(KeyRange::prefix(vec![queue])).count());
        self.shards().flat_map(rows).sum()
    }

    fn check_tables(&self) -> Result<(), String> {
        for shard in std::iter::once(ShardId::CLUSTER).chain(self.shards()) {
            let at = shard.slot();
            let rows = |server: usize| -> Vec<_> {
                self.servers[server].tables[at]
                    .range(KeyRange::prefix(Vec::<u8>::new()))
                    .filter_map(Result::ok)
                    .collect()
            };
            let first = rows(slots_of(shard).start);
            for other in (0..self.servers.len()).filter(|other| self.servers[*other].shards().contains(&shard)) {
                let second = rows(other);
                if first != second {
                    let differs = first
                        .iter()
                        .find(|row| !second.contains(row))
                        .or(second.iter().find(|row| !first.contains(row)));
                    return Err(format!("{shard}: the table in slot {other} differs from the first at {differs:?}"));
                }
            }
            check_table(shard, self.table_of(shard))?;
        }
        Ok(())
    }

    fn check_end(&mut self) -> Result<(), String> {
        self.check_tables()?;
        self.check_replicas()?;
        let timeline = self.check_names()?;
        self.check_snapshots(&timeline)?;
        self.check_calls(&timeline)?;
        self.check_resumes(&timeline)?;
        self.check_locks()?;
        self.check_appends()?;
        self.check_data()
    }

    fn count(&mut self) {
        for counters in self.server_counters() {
            self.totals.add_server(&counters);
        }
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            for core in &process.cores.all {
                self.stats.discarded += core.discarded();
                self.stats.storage += core.counters();
            }
            self.stats.repairs += process.store.reader().damage_totals().repaired;
        }
        self.stats.calls = self.record.calls.iter().filter(|call| call.returned.is_some()).count() as u64;
        let regains = self
            .record
            .mutations
            .values()
            .filter(|record| matches!(record.mutation, Mutation::Regain(_) | Mutation::RegainShared(..)));
        self.stats.replays = regains.filter(|record| matches!(record.returned, Some((.., Ok(_))))).count() as u64;
        self.stats.entries = self.truth[1].entries.len() as u64;
        self.stats.seconds = self.world.now().0 / 1_000_000_000;
        self.totals.stats = self.stats;
        self.totals.seeds = 1;
    }
}
