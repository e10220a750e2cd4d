//! Runs in which hosts pause or are cut off while [jobs](crate::jobs) run on an otherwise healthy cluster.
//!
//! A seed has a few rounds, each with its own jobs and one outage. Beside the jobs' own checks:
//! * No call fails on a host that was not fenced.
//! * A fenced mount comes back without a failed call, unless another host may have replaced it.
//! * An outage that all hosts share fences none.
//! * A mount that an administrator has fenced stays out.

mod plan;

use super::{Failure, Outcome, judged};
use crate::jobs::Job;
use crate::jobs::round::{Round, Stage};
use crate::jobs::runner::Runner;
use crate::script::State;
use crate::setup::{Flavour, Setup};
use crate::{AUDITOR, Sim, VOLUME};
use holdfast_client_core::{Call, Config, Reply};
use holdfast_journal::memory::Loss;
use holdfast_sim::Actor;
use holdfast_types::prng::Prng;
use holdfast_types::size::{KIB, MIB};
use holdfast_types::{InjectedBug, SessionId, ShardId};
use holdfast_wire::metadata::Request;
use holdfast_wire::volume::Limits;
use plan::{Absence, Plan, Twist};
use std::rc::Rc;
use std::time::Duration;

/// The rounds with an outage. Chosen so that a seed costs less than one of random calls and faults.
const ROUNDS: usize = 5;
/// The longest time between the returns of two hosts from one outage.
const LAG_MS_MAX: u64 = 1_500;
/// Longer than any wait of a mount for storage that has a limit.
const STORAGE_AWAY: Duration = Duration::from_secs(12);
/// A busy stretch ends after this many calls at most.
const BUSY_CALLS_MAX: u64 = 300;

/// Draws the plan of one round.
type Draw = fn(&mut Prng) -> Plan;

/// As [`super::run`], with jobs and silent hosts in place of random calls and faults.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_pauses(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let rounds = [&[Plan::draw as Draw; ROUNDS][..], &[Plan::draw_visits, Plan::draw_rivals]].concat();
    run_rounds(Sim::new(seed, setup(seed, bug), keep), &rounds, |prng| {
        prng.chance(1, 3).then(|| Plan::draw_limited(prng))
    })
}

/// As [`run_pauses`], with a succession in each round, and a leader that refuses leases at random.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_successors(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let mut setup = setup(seed, bug);
    setup.metadata_limits.leases_refused_percent = *Prng::new(seed).fork(0x1ea5).pick(&[0, 20, 50, 100]);
    run_rounds(Sim::new(seed, setup, keep), &[Plan::draw_succession as Draw; ROUNDS], |_| None)
}

/// As [`run_pauses`], with a host in each round whose files another checks after a crash or during a pause.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_crashes(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let mut setup = setup(seed, bug);
    let (limits, mut prng) = (&mut setup.metadata_limits, Prng::new(seed).fork(0x1ea5));
    limits.leases_refused_percent = *prng.pick(&[0, 0, 0, 0, 20, 100]);
    if prng.chance(3, 4) {
        (limits.leases_per_session, limits.leases) = (1_000, 4_000);
    }
    run_rounds(Sim::new(seed, setup, keep), &[Plan::draw_crash as Draw; ROUNDS], |_| None)
}

fn setup(seed: u64, bug: Option<InjectedBug>) -> Setup {
    let mut setup = Setup {
        flavour: Flavour::Slow,
        calls: 0,
        nodes: 4,
        groups: 2,
        directed: true,
        delays_replays: seed.is_multiple_of(2) && bug.is_none(),
        hands_over_files: seed % 4 >= 2 && bug.is_none(),
        kills_workers: false,
        rots: false,
        restores: false,
        ..Setup::of(seed, bug)
    };
    setup.storage_limits.scrub_every = Duration::from_secs(3_600);
    setup
}

/// The other seeds cover synchronous directory operations, which leave nothing to replay.
fn buffering(config: Config) -> Config {
    Config { async_ops_max: 100, ..config }
}

fn strict(config: Config) -> Config {
    Config { strict_fence: true, ..buffering(config) }
}

fn large(config: Config) -> Config {
    Config { write_buffer_bytes: 8 * MIB, flush_bytes_in_flight: 2 * MIB, request_bytes: MIB, ..buffering(config) }
}

fn exclusive(mut config: Config) -> Config {
    config.client.exclusive = true;
    large(config)
}

/// `draw_last` may add a round after the checks, for what the namespace model does not know, such as a size limit.
fn run_rounds(sim: Sim, rounds: &[Draw], draw_last: fn(&mut Prng) -> Option<Plan>) -> Result<Outcome, Failure> {
    judged(sim, |sim| {
        let mut prng = Prng::new(sim.seed).fork(0x9a05);
        // The jobs make their own audits.
        sim.clients[AUDITOR].script.auditor = false;
        sim.calm();
        sim.begin_servers();
        sim.advance(Duration::from_secs(5))?;
        for draw in rounds {
            play(sim, &draw(&mut prng))?;
        }
        sim.quiesce()?;
        sim.check_tables()?;
        let timeline = sim.check_names()?;
        sim.check_resumes(&timeline)?;
        sim.check_locks()?;
        if let Some(plan) = draw_last(&mut prng) {
            play(sim, &plan)?;
        }
        sim.count();
        Ok(())
    })
}

fn play(sim: &mut Sim, plan: &Plan) -> Result<(), String> {
    let round = Rc::new(Round {
        cast: plan.cast.clone(),
        starts_alone: plan.starts_alone,
        is_strict: plan.is_strict,
        is_limited: plan.is_limited,
        number: (sim.record.calls.len() as u64).into(),
        ..Round::default()
    });
    sim.clients.iter_mut().for_each(|client| client.tune = buffering);
    sim.clients[plan.cast[0]].tune = match plan {
        Plan { is_strict: true, .. } => strict,
        Plan { is_exclusive: true, .. } => exclusive,
        Plan { has_large_buffer: true, .. } => large,
        _ => buffering,
    };
    let runner = Runner::new(round.clone());
    Director { sim, plan, round, runner, crashed: None }.direct().map_err(|reason| format!("{reason}; in {plan:?}"))
}

/// Leads one round through its stages. All mounts are new, and none is left in the end.
struct Director<'a> {
    sim: &'a mut Sim,
    plan: &'a Plan,
    round: Rc<Round>,
    runner: Runner,
    /// The session of a host that has crashed.
    crashed: Option<SessionId>,
}

impl Director<'_> {
    fn direct(&mut self) -> Result<(), String> {
        self.prepare()?;
        self.round.stage.set(Stage::Working);
        self.runner.set_busy(self.sim, true);
        self.runner.run_until(self.sim, |_, _| self.round.starting.get() == 0)?;
        self.keep_busy(1_500)?;
        if self.plan.others_join {
            self.plan.cast[1..].iter().try_for_each(|host| self.mount(*host))?;
        }
        if let Some(rest) = self.plan.rest {
            self.idle(rest)?;
        }
        if self.plan.is_limited {
            self.round.stage.set(Stage::Disturbed);
            self.runner.run_for(self.sim, Duration::from_millis(500))?;
        } else if !self.plan.absences.is_empty() {
            self.disturb()?;
        }
        self.stop()?;
        self.check_hosts()?;
        self.audit()
    }

    fn prepare(&mut self) -> Result<(), String> {
        let Plan { cast, jobs, starts_alone, is_limited, .. } = self.plan;
        let mounted = if *starts_alone { &cast[..1] } else { &cast[..] };
        if *is_limited {
            self.limit_volume()?;
        }
        mounted.iter().try_for_each(|host| self.mount(*host))?;
        for &job in jobs {
            let host = *self.sim.prng.pick(mounted);
            self.runner.spawn(self.sim, host, async move |process| job.run(process).await);
        }
        self.runner.run_until(self.sim, |_, _| self.round.prepared.get() == jobs.len())
    }

    fn limit_volume(&mut self) -> Result<(), String> {
        let host = self.plan.cast[0];
        self.mount(host)?;
        let Reply::Usage(usage) = self.sim.must(host, Call::StatVolume)? else { return Err("no usage".into()) };
        let limits =
            Limits { bytes: Some(usage.bytes_used + self.sim.prng.between(50, 300) * KIB), ..Limits::default() };
        self.unmount(host)?;
        self.sim.setup.fills_volume = true;
        self.sim.ask_as_admin(ShardId::CLUSTER, Request::LimitVolume { name: VOLUME.into(), limits });
        self.runner.run_for(self.sim, Duration::from_secs(1))
    }

    fn mount(&mut self, host: usize) -> Result<(), String> {
        self.sim.come(host);
        self.sim.until_state(host, State::Live)
    }

    fn unmount(&mut self, host: usize) -> Result<(), String> {
        if self.sim.clients[host].mount.is_some() {
            self.sim.unmount(host);
        }
        self.sim.until_state(host, State::Away)
    }

    /// Lets the programs work at full speed for a random time.
    fn keep_busy(&mut self, ms_max: u64) -> Result<(), String> {
        let time = Duration::from_micros(self.sim.prng.below(ms_max * 1_000));
        let calls = self.sim.record.calls.len() + self.sim.prng.below(BUSY_CALLS_MAX) as usize;
        self.runner.run(self.sim, time, |sim, _| sim.record.calls.len() >= calls).map(drop)
    }

    /// Lets the programs work a little, and then idle for `time`.
    fn idle(&mut self, time: Duration) -> Result<(), String> {
        self.keep_busy(50)?;
        self.runner.set_busy(self.sim, false);
        self.runner.run_for(self.sim, time)?;
        self.runner.set_busy(self.sim, true);
        Ok(())
    }

    // ---- the outage ----

    /// Runs until the outage is to begin.
    fn await_moment(&mut self) -> Result<(), String> {
        let (first, twist) = (self.plan.cast[0], self.plan.twist);
        if matches!(twist, Some(Twist::StorageGoesFirst | Twist::StorageStaysAway)) {
            let nodes: Vec<Actor> = self.sim.nodes.iter().map(|node| node.actor).collect();
            self.sim.world.network().part(&[self.sim.clients[first].actor], &nodes);
            self.keep_busy(200)?;
        }
        if twist == Some(Twist::StorageStaysAway) {
            self.idle(STORAGE_AWAY)?;
        }
        if twist == Some(Twist::WorkerDiesFirst) {
            self.round.is_struck_twice.set(self.sim.is_remembered(first));
            self.sim.forget_what_was_read(first);
            self.keep_busy(50)?;
        }
        if self.plan.jobs == [Job::Crash] && self.sim.prng.chance(1, 2) {
            // What a mount has buffered leaves in bursts, and a wrong order shows only within one.
            let sent = self.sim.record.mutations.len();
            self.runner.run(self.sim, Duration::from_secs(1), |sim, _| sim.record.mutations.len() > sent)?;
            self.keep_busy(5)?;
        } else if self.sim.prng.chance(2, 3) {
            // Most moments fall within a call that waits, but a host has the most to lose once its work has returned.
            self.runner.run(self.sim, Duration::from_millis(100), |_, _| self.round.hosts[first].resting.get() > 0)?;
        }
        Ok(())
    }

    /// Lets an outage pass. It lasts longer if another host is still checking the first one's files.
    fn sit_out(&mut self) -> Result<(), String> {
        self.round.awaits_inspection.set(self.plan.jobs == [Job::Crash]);
        if self.crashed.is_some() && self.sim.prng.chance(1, 2) {
            self.idle(Duration::from_millis(100))?;
            self.fence_crashed();
        }
        self.idle(self.plan.length)?;
        self.runner.set_busy(self.sim, !self.round.awaits_inspection.get());
        self.runner.run_until(self.sim, |_, _| !self.round.awaits_inspection.get())?;
        self.runner.set_busy(self.sim, true);
        Ok(())
    }

    fn disturb(&mut self) -> Result<(), String> {
        let Plan { cast, absences, twist, .. } = self.plan;
        let first = cast[0];
        self.await_moment()?;
        self.leave(first, absences[0]);
        self.round.stage.set(Stage::Disturbed);
        if let Some(delay) = self.plan.delay {
            self.idle(delay)?;
        }
        for (host, absence) in cast.iter().zip(absences).skip(1) {
            self.leave(*host, *absence);
        }
        if self.plan.is_exclusive {
            self.idle(Duration::from_millis(100))?;
            self.fence(first)?;
        }
        if self.plan.starts_alone && !self.plan.others_join {
            cast[1..].iter().for_each(|host| self.sim.come(*host));
        }
        self.sit_out()?;
        if self.plan.takes_all_away() && self.round.has_fence() {
            return Err("a host was fenced while all hosts were silent".into());
        }
        match (twist, self.sim.leader_of(1)) {
            (Some(Twist::LeaderCrashes), Some(leader)) => {
                self.sim.crash_for(self.sim.servers[leader].actor, Loss::Power, Duration::from_secs(1));
            }
            (Some(Twist::Fenced), _) => self.fence(first)?,
            _ => {}
        }
        for host in cast[1..absences.len()].iter() {
            self.come_back(*host);
            let lag = Duration::from_millis(self.sim.prng.below(LAG_MS_MAX));
            self.idle(lag)?;
        }
        self.wake_first()
    }

    /// Brings the first host back, and strikes it again while it resumes.
    fn wake_first(&mut self) -> Result<(), String> {
        let first = self.plan.cast[0];
        let ended = self.sim.session_of(first);
        self.come_back(first);
        if self.round.hosts[first].was_fenced.get() && ended.is_some() {
            let has_answer = |sim: &Sim, _: &Runner| sim.session_of(first) != ended;
            self.runner.run(self.sim, Duration::from_millis(50), has_answer)?;
            self.runner.set_busy(self.sim, false);
            self.runner.run_until(self.sim, has_answer)?;
            self.runner.set_busy(self.sim, true);
        }
        self.keep_busy(10)?;
        match self.plan.twist {
            Some(Twist::WorkerDies) => self.sim.forget_what_was_read(first),
            Some(twist @ (Twist::Relapse | Twist::CrashesInReplay)) => {
                self.round.is_struck_twice.set(true);
                self.leave(first, if twist == Twist::Relapse { self.plan.absences[0] } else { Absence::Crashed });
                self.sit_out()?;
                self.come_back(first);
            }
            Some(Twist::StorageGoesFirst | Twist::StorageStaysAway | Twist::WorkerDiesFirst) => {}
            Some(Twist::LeaderCrashes | Twist::Fenced) | None => {}
        }
        self.keep_busy(200)
    }

    fn leave(&mut self, host: usize, absence: Absence) {
        let sim = &mut *self.sim;
        let actor = sim.clients[host].actor;
        let servers = sim.servers.iter().map(|server| server.actor);
        sim.stats.faults += 1;
        self.round.hosts[host].fall_silent(self.round.now.get());
        let lost: Vec<Actor> = match absence {
            Absence::Crashed => {
                self.crashed = sim.session_of(host);
                self.round.hosts[host].was_fenced.set(true);
                return sim.crash_actor(actor, Loss::Power);
            }
            Absence::Frozen => return sim.world.stop(actor),
            Absence::CutOff => servers.chain(sim.nodes.iter().map(|node| node.actor)).collect(),
            Absence::CutFromMetadata => servers.collect(),
        };
        sim.world.network().part(&[actor], &lost);
    }

    fn come_back(&mut self, host: usize) {
        let actor = self.sim.clients[host].actor;
        self.round.hosts[host].come_back(self.round.now.get());
        for other in (0..self.sim.director.0).map(Actor) {
            self.sim.world.network().unblock(actor, other);
            self.sim.world.network().unblock(other, actor);
        }
        if !self.sim.world.is_up(actor) {
            self.fence_crashed();
            self.sim.restart_actor(actor);
        } else if !self.sim.world.is_running(actor) {
            self.sim.world.go_on(actor);
        }
    }

    /// Ends the session of a host that has crashed, as an administrator does. It would keep an exclusive mount out.
    fn fence_crashed(&mut self) {
        let Some(session) = self.crashed.take() else { return };
        self.sim.record.forced.insert(session);
        self.sim.ask_as_admin(ShardId::CLUSTER, Request::FenceSession { session });
        self.sim.ask_as_admin(self.sim.setup.main_shard, Request::EndSession { session });
    }

    fn fence(&mut self, host: usize) -> Result<(), String> {
        if self.crashed.is_some() {
            self.fence_crashed();
        } else {
            let session = self.sim.session_of(host).ok_or("no session to fence")?;
            self.sim.fence_client(host);
            self.sim.ask_as_admin(self.sim.setup.main_shard, Request::EndSession { session });
        }
        self.idle(Duration::from_millis(500))
    }

    // ---- the end ----

    /// Ends the programs, and syncs each host, which is its last chance to report a loss.
    fn stop(&mut self) -> Result<(), String> {
        let jobs = self.plan.jobs.len();
        self.round.stage.set(Stage::Stopping);
        self.runner.run_until(self.sim, |_, runner| runner.processes() == jobs)?;
        for host in &self.plan.cast {
            self.runner.spawn(self.sim, *host, async |process| {
                // A sync with nothing to send would not notice a fence.
                process.call(Call::StatVolume).await?;
                process.call(Call::SyncAll).await.map(drop)
            });
        }
        self.runner.run_until(self.sim, |_, runner| runner.processes() == jobs)
    }

    fn check_hosts(&mut self) -> Result<(), String> {
        for &host in &self.plan.cast {
            let was_fenced = self.round.hosts[host].was_fenced.get();
            if was_fenced && self.plan.forbids_fences() {
                return Err(format!("host {host} was fenced before it had time to return"));
            }
            let is_banned = host == self.plan.cast[0] && self.plan.twist == Some(Twist::Fenced);
            if is_banned && self.sim.clients[host].mount.is_some() {
                return Err(format!("host {host} is back after an administrator's fence"));
            }
            match &*self.round.hosts[host].failure.borrow() {
                Some(failure) if !was_fenced => return Err(format!("host {host} was not fenced, but: {failure}")),
                Some(failure) if !self.plan.allows_failure(host, &self.round) => {
                    return Err(format!("host {host} was not replaced, but: {failure}"));
                }
                Some(_) | None => {}
            }
        }
        Ok(())
    }

    /// Lets the jobs check their files through a new mount.
    fn audit(&mut self) -> Result<(), String> {
        self.plan.cast.iter().try_for_each(|host| self.unmount(*host))?;
        self.mount(AUDITOR)?;
        self.round.stage.set(Stage::Auditing);
        self.runner.run_until(self.sim, |_, runner| runner.processes() == 0)?;
        if let Some(failure) = self.round.hosts[AUDITOR].failure.take() {
            return Err(format!("the audit has failed: {failure}"));
        }
        self.sim.stats.sections += self.round.sections.get();
        self.sim.stats.successions += self.round.successions.get();
        self.sim.stats.trees_behind += self.round.trees_behind.get();
        self.unmount(AUDITOR)
    }
}
