//! The soak: PostgreSQL and a shared queue run on three server hosts, and one ordinary fault follows every 30 s.
//!
//! * No call may fail except in a power cut, nothing acknowledged may be lost, and the cluster must become healthy after
//!   each fault without a command.
//! * The first half draws every fault for every host, and gives the stalls. Each round begins with an interval without a
//!   fault, which gives the noise.
//! * The second half ends no process of the mounts or of one host, and gives their growth. Its stalls are not counted,
//!   because the leaders gather on that host.

mod budget;
mod database;
mod faults;
mod growth;
mod queue;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use holdfast_types::prng::Prng;

use super::work::Work;
use crate::facts::clock_after;
use crate::mount::Wanted;
use crate::{Cluster, Options};
use budget::Budget;
use database::Database;
use faults::{Fault, HOSTS};
use growth::Growth;
use queue::Queue;

/// The time from one fault to the next, unless the recovery takes longer.
const EVERY: Duration = Duration::from_secs(30);
/// The time allowed for becoming healthy, which includes filling a new disk.
const HEALTHY_LIMIT: Duration = Duration::from_secs(180);

/// The options of a soak.
#[derive(Debug, Clone, Copy)]
pub struct Soak {
    /// Determines the order of faults.
    pub seed: u64,
    /// The duration of the faults. The first half is prolonged until it has had each kind.
    pub time: Duration,
}

/// What a soak has measured.
#[derive(Debug)]
pub struct Report {
    budget: Budget,
    growth: Growth,
    steps: Vec<(&'static str, u64)>,
}

/// The cluster and what runs on it. Fields are dropped in order, so the cluster goes last.
struct Site {
    work: Work,
    database: Database,
    queue: Queue,
    mounts: [usize; 3],
    cluster: Cluster,
}

impl Soak {
    /// Runs the soak, and prints each fault with its stalls.
    ///
    /// # Errors
    /// When a call has failed, data is lost, or the cluster has not recovered by itself.
    pub fn run(&self) -> Result<Report> {
        let (mut prng, mut site) = (Prng::new(self.seed).fork(0x50a4), Site::start(self.seed)?);
        let (mut budget, mut growth) = (Budget::default(), Growth::default());
        let (begun, spared) = (Instant::now(), prng.between(1, HOSTS));
        println!("faults until about {} UTC", clock_after(self.time));
        let mut round = Vec::new();
        while !budget.has_every_fault() || begun.elapsed() < self.time / 2 {
            if round.is_empty() {
                budget.add_noise(&site.rest());
            }
            let (fault, host) = (next(&mut round, &mut prng), prng.between(1, HOSTS));
            budget.add(fault, &site.suffer(fault, host)?);
        }
        println!("from now on, the mounts and host {spared} keep running");
        growth.sample(&mut site.cluster, &site.mounts, spared)?;
        while begun.elapsed() < self.time {
            let (fault, host) = (next(&mut round, &mut prng), prng.between(1, HOSTS));
            if fault.leaves_running(host, spared) {
                site.suffer(fault, host)?;
                growth.sample(&mut site.cluster, &site.mounts, spared)?;
            }
        }
        println!("no more faults; looking for everything that was acknowledged");
        Ok(Report { budget, growth, steps: site.end()? })
    }
}

/// The next of a shuffled round of all faults.
fn next(round: &mut Vec<Fault>, prng: &mut Prng) -> Fault {
    if round.is_empty() {
        round.extend(Fault::ALL);
        prng.shuffle(round);
    }
    round.pop().expect("a round has faults")
}

fn listed(stalls: &[(&'static str, Duration)]) -> String {
    let said: Vec<_> = stalls.iter().map(|(name, stall)| format!("{name} {:.2} s", stall.as_secs_f64())).collect();
    said.join(", ")
}

impl Site {
    fn start(seed: u64) -> Result<Self> {
        // The default cache would still be filling at the end, which looks like a leak and could hide one.
        let metadata_cache = Some("4 MiB");
        let options = Options { namespaces: true, power_loss: true, metadata_cache, ..Options::default() };
        let mut cluster = Cluster::start(&options)?;
        cluster.admin(&["volume", "create", "db"])?;
        let db = cluster.prepare_mount_of(&Wanted { volume: "db", ..Wanted::default() })?;
        cluster.mounted(db).restart()?;
        let mounts = [db, cluster.mount_on("client", "")?, cluster.mount_on("client-2", "")?];
        let [db, here, there] = mounts.map(|mount| cluster.mounted(mount).path().to_path_buf());
        let database = Database::create(&db, &cluster.folder().join("postgres"))?;
        let queue = Queue::create(&here)?;
        let workers = [database.writer()].into_iter().chain(queue.workers([&here, &there]));
        let work = Work::of(workers.collect(), seed, Duration::ZERO);
        work.wait_for_progress()?;
        Ok(Self { work, database, queue, mounts, cluster })
    }

    /// Injects a fault, heals it, and waits for the next one's turn. Returns each worker's stall in that time.
    fn suffer(&mut self, fault: Fault, host: u64) -> Result<Vec<(&'static str, Duration)>> {
        let begun = Instant::now();
        self.work.forget_stalls();
        let recovered = self
            .inject(fault, host)
            .and_then(|()| self.work.wait_for_progress())
            .and_then(|()| self.cluster.wait_healthy(HEALTHY_LIMIT));
        recovered.with_context(|| format!("{}\n{}", self.cluster.log_tails(), fault.on(host)))?;
        let healthy = begun.elapsed();
        std::thread::sleep(EVERY.saturating_sub(healthy));
        let stalls = self.work.stalls();
        println!("{}: {}; healthy after {} s", fault.on(host), listed(&stalls), healthy.as_secs());
        Ok(stalls)
    }

    /// Lets a fault's turn pass without one. Returns each worker's stall in that time.
    fn rest(&self) -> Vec<(&'static str, Duration)> {
        self.work.forget_stalls();
        std::thread::sleep(EVERY);
        let stalls = self.work.stalls();
        println!("no fault: {}", listed(&stalls));
        stalls
    }

    /// The final verification. Returns the workers' step counts.
    fn end(mut self) -> Result<Vec<(&'static str, u64)>> {
        let done = self.work.stop();
        let fresh = self.cluster.mount()?;
        let checks = [
            self.database.check().context("PostgreSQL"),
            self.queue.check(self.cluster.mounted(fresh).path()).context("the queue"),
            self.cluster.scrub().context("replicas"),
            self.cluster.admin(&["fsck"]).map(drop).context("fsck"),
        ];
        let mut found = done.violations();
        found.extend(checks.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")));
        if !found.is_empty() {
            bail!("{} findings:\n{}\n{}", found.len(), found.join("\n"), self.cluster.log_tails());
        }
        Ok(done.steps)
    }
}

impl Report {
    /// Whether the downtime is within its budget, and nothing has grown.
    pub fn meets_goals(&self) -> bool {
        self.budget.is_kept() && self.growth.is_flat()
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let steps: Vec<String> = self.steps.iter().map(|(name, count)| format!("{name} {count}")).collect();
        writeln!(f, "\n{}\n{}", self.budget, self.growth)?;
        write!(f, "nothing was lost, and no command was needed; steps: {}", steps.join(", "))
    }
}
