//! Runs seeds: `cargo xtask sim --seeds N --from S [--bugs] [--bug NAME] [--probes] [--threads 2] [KIND]`.
//!
//! `--bugs` checks that each injected bug is caught, or only the one that `--bug` names.
//!
//! `--probes` lists the probed checks with the number of seeds in which each has fired.
//!
//! `--removals` switches off each of those checks, or those that `--check NAME` names, and looks for one of 100 seeds that
//! notices. `--tries N` tries only the likeliest seeds.
//!
//! `--no-tail` does not run a failed seed again for the end of its trace.
//!
//! `--notes` marks the result lines for the test runner, which prints only those.
//!
//! | kind | each seed |
//! | --- | --- |
//! | none | is one of the next four kinds |
//! | `--calls` | makes random calls under random faults |
//! | `--pauses` | runs small applications while their hosts pause or are cut off |
//! | `--successors` | lets another host take over the files of a host that pauses or is cut off |
//! | `--crashes` | has another host check the files of a host that crashes, pauses or is cut off |
//! | `--upgrade` | starts with the previous release, and upgrades it during the faults |
//! | `--snapshots` | takes snapshots |
//! | `--browsers` | deletes snapshots while browsers read them |
//! | `--losses` | lets all replicas of some blocks rot |
//! | `--shards` | is a life with three metadata shards and storage pools |
//! | `--swarm` | aims a few kinds of call and fault at a few blocks |
//! | `--rush` | has all clients append to one log or change one directory at once, so that they take turns |
//! | `--rates` | sets, changes and removes rate limits, and takes snapshots |
//! | `--life` | has an operator that gives every administrative command |
//! | `--pools` | is such a life with storage pools |

mod removals;

use holdfast_simulation::{
    BUGS, DISKS_RESTORED, Failure, Outcome, Probes, Totals, run, run_any, run_life, run_pauses, run_rushes, run_swarm,
    run_upgrade, run_with_losses, run_with_snapshots, scenario_for,
};
use holdfast_types::InjectedBug;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::Write;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Every injected bug must be caught within this many seeds.
const CAUGHT_WITHIN: u64 = 200;

/// Seeds of a directed scenario. Each must pass without the bug, and one must fail with it.
const SCENARIO_SEEDS: u64 = 6;

/// Trailing trace lines printed for a failure without `--trace`.
const TAIL_LINES: usize = 30;

struct Options {
    seeds: u64,
    from: u64,
    threads: usize,
    bugs: bool,
    bug: Option<InjectedBug>,
    /// Number of trace entries to keep and print.
    trace: usize,
    keep_going: bool,
    notes: bool,
    probes: bool,
    removals: bool,
    checks: Vec<String>,
    tries: usize,
    prints_tail: bool,
    kind: Kind,
}

/// A kind of run: its flag, and the function that runs a seed.
type Kind = (&'static str, fn(u64, Option<InjectedBug>, usize) -> Result<Outcome, Failure>);

const PLAIN: Kind = ("", run_any);
const CALLS: Kind = ("--calls", run);
const PAUSES: Kind = ("--pauses", run_pauses);
const SUCCESSORS: Kind = ("--successors", holdfast_simulation::run_successors);
const CRASHES: Kind = ("--crashes", holdfast_simulation::run_crashes);
const UPGRADE: Kind = ("--upgrade", run_upgrade);
const SNAPSHOTS: Kind = ("--snapshots", run_with_snapshots);
const BROWSERS: Kind = ("--browsers", holdfast_simulation::run_with_browsers);
const LOSSES: Kind = ("--losses", run_with_losses);
const SHARDS: Kind = ("--shards", holdfast_simulation::run_with_shards);
const SWARM: Kind = ("--swarm", run_swarm);
const RUSH: Kind = ("--rush", run_rushes);
const RATES: Kind = ("--rates", holdfast_simulation::run_with_rates);
const LIFE: Kind = ("--life", run_life);
const POOLS: Kind = ("--pools", holdfast_simulation::run_with_pools);

impl Options {
    fn run(&self, seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
        self.kind.1(seed, bug, keep)
    }

    fn is(&self, kind: Kind) -> bool {
        self.kind.0 == kind.0
    }

    /// Prints result lines, marked if `--notes` is set.
    fn say(&self, text: &str) {
        let mark = if self.notes { "NOTE " } else { "" };
        text.lines().for_each(|line| println!("{mark}{line}"));
        let _ = std::io::stdout().flush();
    }
}

fn options() -> Result<Options, String> {
    let mut options = Options {
        seeds: 100,
        from: 1,
        threads: 2,
        bugs: false,
        bug: None,
        trace: 0,
        keep_going: false,
        notes: false,
        probes: false,
        removals: false,
        checks: Vec::new(),
        tries: usize::MAX,
        prints_tail: true,
        kind: PLAIN,
    };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
        let number = |text: String| text.parse::<u64>().map_err(|error| format!("{text}: {error}"));
        match word.as_str() {
            "--seeds" => options.seeds = number(value()?)?,
            "--from" => options.from = number(value()?)?,
            "--threads" => options.threads = number(value()?)?.max(1) as usize,
            "--bugs" => options.bugs = true,
            "--bug" => {
                let name = value()?;
                options.bug = Some(named(&name)?);
            }
            "--trace" => options.trace = number(value()?)? as usize,
            "--keep-going" => options.keep_going = true,
            "--probes" => options.probes = true,
            "--removals" => options.removals = true,
            "--check" => options.checks.push(value()?),
            "--tries" => options.tries = number(value()?)? as usize,
            "--no-tail" => options.prints_tail = false,
            "--notes" => options.notes = true,
            other => {
                let kind = [
                    CALLS, PAUSES, SUCCESSORS, CRASHES, UPGRADE, SNAPSHOTS, BROWSERS, LOSSES, SHARDS, SWARM, RUSH,
                    RATES, LIFE, POOLS,
                ]
                .into_iter()
                .find(|(flag, _)| *flag == other);
                options.kind = kind.ok_or_else(|| format!("unknown option {other:?}"))?;
            }
        }
    }
    Ok(options)
}

fn named(name: &str) -> Result<InjectedBug, String> {
    let found = BUGS.iter().map(|(bug, _)| *bug).find(|bug| format!("{bug:?}") == name);
    found.ok_or_else(|| format!("no injected bug is named {name:?}; tests/simulation/world/bugs.rs lists them"))
}

fn main() -> ExitCode {
    let options = match options() {
        Ok(options) => options,
        Err(error) => {
            eprintln!("sim: {error}");
            return ExitCode::FAILURE;
        }
    };
    let good = if options.removals {
        removals::run(&options).inspect_err(|error| eprintln!("sim: {error}")).unwrap_or(false)
    } else if options.bugs {
        bugs(&options)
    } else {
        seeds(&options)
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn replay_command(seed: u64, options: &Options) -> String {
    let injected = options.bug.map(|bug| format!(" --bug {bug:?}")).unwrap_or_default();
    let kind = options.kind.0;
    format!("cargo xtask sim --seeds 1 --from {seed} --threads 1 --trace 2000{injected} {kind}").trim_end().into()
}

/// Runs seeds on several threads until one fails or all are done. Calls `done` for each, one at a time.
fn run_all(
    options: &Options,
    (from, count): (u64, u64),
    bug: Option<InjectedBug>,
    mut done: impl FnMut(u64, &Result<Outcome, Failure>) -> bool + Send,
) {
    let (next, stop) = (AtomicU64::new(from), AtomicBool::new(false));
    let done = Mutex::new(&mut done);
    std::thread::scope(|scope| {
        for _ in 0..options.threads {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count {
                        return;
                    }
                    let result = options.run(seed, bug, options.trace);
                    let mut done = done.lock();
                    if !stop.load(Ordering::Relaxed) && !done(seed, &result) {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

fn seeds(options: &Options) -> bool {
    let mut probes = match options.probes.then(Probes::find).transpose() {
        Ok(probes) => probes,
        Err(error) => {
            eprintln!("sim: cannot list the probes in the source that this program was built from: {error}");
            return false;
        }
    };
    let started = Instant::now();
    let mut totals = Totals::default();
    let mut failures: VecDeque<(u64, Failure)> = VecDeque::new();
    let mut said = Instant::now();
    run_all(options, (options.from, options.seeds), options.bug, |seed, result| {
        match result {
            Ok(outcome) => {
                totals.add(&outcome.totals);
                if let Some(probes) = &mut probes {
                    probes.add(&outcome.probes);
                }
                if options.trace > 0 {
                    println!("seed {seed}: trace {:016x}", outcome.trace);
                }
            }
            Err(failure) => {
                println!("seed {seed} FAILED: {}", failure.reason);
                failures.push_back((seed, failure.clone()));
                if !options.keep_going {
                    return false;
                }
            }
        }
        if said.elapsed() > Duration::from_secs(5) {
            said = Instant::now();
            let done = totals.seeds + failures.len() as u64;
            let left = started.elapsed().mul_f64(options.seeds.saturating_sub(done) as f64 / done.max(1) as f64);
            println!("{done} of {} seeds, {} failed, about {} s left", options.seeds, failures.len(), left.as_secs());
            let _ = std::io::stdout().flush();
        }
        true
    });
    let seconds = started.elapsed().as_secs_f64() * options.threads as f64 / totals.seeds.max(1) as f64;
    options.say(&format!("{totals}{seconds:>12.2}  seconds per seed and thread"));
    if let Some(probes) = probes {
        options.say(&probes.to_string());
    }
    if let Some((seed, failure)) = failures.front() {
        let tail = if options.trace > 0 || !options.prints_tail {
            failure.tail.clone()
        } else {
            options.run(*seed, options.bug, TAIL_LINES * 10).err().unwrap_or_else(|| failure.clone()).tail
        };
        let lines: Vec<&str> = tail.lines().collect();
        let from = if options.trace > 0 { 0 } else { lines.len().saturating_sub(TAIL_LINES) };
        println!("{}", lines[from..].join("\n"));
        println!("seed {seed} FAILED: {}\nreplay: {}", failure.reason, replay_command(*seed, options));
        return false;
    }
    let missing = missing(options, &totals);
    if options.seeds >= 50 && !missing.is_empty() {
        println!("never happened: {}", missing.join(", "));
        return false;
    }
    true
}

/// The events that this kind of run must produce, and has not.
fn missing(options: &Options, totals: &Totals) -> Vec<&'static str> {
    if options.is(SWARM) || options.is(SHARDS) {
        return Vec::new();
    }
    if options.is(RUSH) {
        return never(&totals.rush_coverage());
    }
    if options.is(PAUSES) {
        return never(&totals.pause_coverage());
    }
    if options.is(SUCCESSORS) {
        return never(&totals.succession_coverage());
    }
    if options.is(CRASHES) {
        return never(&totals.crash_coverage());
    }
    if options.is(LIFE) || options.is(POOLS) {
        return totals.issued.missing();
    }
    let mut missing = totals.missing();
    if options.is(UPGRADE) {
        // Upgrades restore no disk.
        missing.retain(|event| *event != DISKS_RESTORED);
    } else {
        missing.extend(never(&totals.snapshot_coverage()));
    }
    if options.is(PLAIN) {
        missing.extend(never(&totals.pause_coverage()));
        missing.extend(never(&totals.succession_coverage()));
        missing.extend(never(&totals.crash_coverage()));
    }
    missing
}

fn never(events: &[(&'static str, u64)]) -> Vec<&'static str> {
    events.iter().filter(|(_, count)| *count == 0).map(|(name, _)| *name).collect()
}

/// Runs a bug's directed scenario, if it has one. Returns the first seed that catches the bug, and the violation.
fn run_scenario(bug: InjectedBug) -> Result<Option<(u64, String)>, String> {
    let Some(scenario) = scenario_for(bug) else { return Ok(None) };
    for seed in 1..=SCENARIO_SEEDS {
        scenario(seed, None).map_err(|failure| format!("seed {seed}: {}", failure.reason))?;
    }
    let caught = |seed| Some((seed, format!("directed: {}", scenario(seed, Some(bug)).err()?.reason)));
    Ok((1..=SCENARIO_SEEDS).find_map(caught))
}

/// Runs seeds with each bug until one fails.
fn bugs(options: &Options) -> bool {
    let mut all = true;
    for &(bug, hint) in BUGS.iter().filter(|(bug, _)| options.bug.is_none_or(|only| only == *bug)) {
        let name = format!("{bug:?}");
        let started = Instant::now();
        let mut found = run_scenario(bug).unwrap_or_else(|reason| {
            all = false;
            options.say(&format!("FAILED  {name:<28} its scenario fails without the bug: {reason}"));
            None
        });
        for range in [(hint, 1), (options.from, CAUGHT_WITHIN)] {
            if found.is_none() {
                run_all(options, range, Some(bug), |seed, result| match result {
                    Ok(_) => true,
                    // A search that gives up has proved nothing.
                    Err(failure) if failure.reason.contains("undecided") => true,
                    Err(failure) => {
                        found = Some((seed, failure.reason.clone()));
                        false
                    }
                });
            }
        }
        let seconds = started.elapsed().as_secs_f64();
        match found {
            Some((seed, reason)) => {
                let reason: String = reason.lines().next().unwrap_or_default().chars().take(160).collect();
                options.say(&format!("caught  {name:<28} seed {seed:<4} {seconds:>6.1} s  {reason}"));
            }
            None => {
                all = false;
                options.say(&format!("MISSED  {name:<28} {CAUGHT_WITHIN} seeds {seconds:>6.1} s"));
            }
        }
    }
    all
}
