//! Switches off each [probed check](holdfast_types::probes) in turn, and looks for a seed or a unit test that notices.
//!
//! A seed notices if it fails in any way, or hangs. Runs are deterministic, so only a seed in which a check fires can
//! notice its removal. Each trial is a process of its own, because a core without a check may loop or exhaust its stack.

use crate::{CALLS, CRASHES, Kind, LIFE, LOSSES, Options, PAUSES, RUSH, SNAPSHOTS, SUCCESSORS, SWARM, UPGRADE};
use holdfast_simulation::{Failure, Probes};
use holdfast_types::probes::{Fired, OFF_VARIABLE};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::Command;

/// The 100 seeds: so many of each kind. The kinds with jobs get more than their usual share, because they cost least.
const MIX: [(Kind, u64); 10] = [
    (CALLS, 26),
    (PAUSES, 26),
    (SUCCESSORS, 11),
    (CRASHES, 8),
    (SWARM, 10),
    (LIFE, 6),
    (RUSH, 4),
    (SNAPSHOTS, 3),
    (LOSSES, 3),
    (UPGRADE, 3),
];

/// A trial that needs more processor time hangs. By eye: ten times the slowest seed.
const TRIAL_SECONDS_MAX: u64 = 120;

/// A seed of one kind, which is named by its flag.
type Seed = (&'static str, u64);

/// Returns whether a seed or a unit test notices the removal of each check.
pub fn run(options: &Options) -> io::Result<bool> {
    let probes = Probes::find()?;
    if let Some(unknown) = options.checks.iter().find(|name| probes.seeds(name).is_none()) {
        return Err(io::Error::other(format!("no check is named {unknown:?}; --probes lists them")));
    }
    let is_chosen = |name: &&str| options.checks.is_empty() || options.checks.iter().any(|chosen| chosen == name);
    let fired = count_firings(options)?;
    let mut unnoticed: BTreeMap<&str, Vec<Seed>> =
        probes.names().filter(is_chosen).map(|name| (name, likeliest_first(name, &fired))).collect();
    let all = unnoticed.len();
    for (name, seeds) in &unnoticed {
        println!("fires      {name}: in {} seeds", seeds.len());
    }

    // Each round tries one more seed for each check, so the share of a run that is cut short is a lower bound.
    for round in 0..options.tries.min(fired.len()) {
        let trials: Vec<_> = unnoticed.iter().filter_map(|(name, seeds)| Some((*name, *seeds.get(round)?))).collect();
        let noticed = in_parallel(options, &trials, |&(name, seed)| {
            let Some(reason) = try_seed(name, seed)? else { return Ok(None) };
            println!("noticed    {name}: try {}, seed {} of {}: {reason}", round + 1, seed.1, seed.0);
            Ok(Some(name))
        })?;
        unnoticed.retain(|name, _| !noticed.contains(&Some(*name)));
        println!("after {} tries, the seeds notice {} of {all} removals", round + 1, all - unnoticed.len());
    }
    let noticed = all - unnoticed.len();
    options.say(&format!("the seeds notice {noticed} of {all} removals ({}%)", 100 * noticed / all));

    let mut is_complete = fired.len() as u64 == MIX.iter().map(|(_, count)| count).sum::<u64>();
    for name in unnoticed.into_keys() {
        let (verdict, is_noticed) = match Probes::unit_tests().find(|(check, _)| *check == name) {
            Some((_, test)) if try_unit_test(name, probes.core_of(name), test)? => (format!("{test} notices"), true),
            Some((_, test)) => (format!("MISSED: {test} passes without it"), false),
            None => ("MISSED: name a test in tests/simulation/noticed_by.txt".into(), false),
        };
        let line = format!("unnoticed  {name}: {verdict}");
        if is_noticed {
            println!("{line}")
        } else {
            options.say(&line)
        }
        is_complete &= is_noticed;
    }
    Ok(is_complete)
}

/// Runs the seeds with all checks. Leaves out those that fail even so.
fn count_firings(options: &Options) -> io::Result<Vec<(Seed, Fired)>> {
    let of_kind = |(kind, count): (Kind, u64)| (options.from..options.from + count).map(move |seed| (kind, seed));
    let seeds: Vec<_> = MIX.into_iter().flat_map(of_kind).collect();
    let passed = in_parallel(options, &seeds, |&((flag, run), seed)| {
        let report = |failure: &Failure| options.say(&format!("seed {seed} of {flag} FAILED: {}", failure.reason));
        Ok(run(seed, None, 0).inspect_err(report).ok().map(|outcome| ((flag, seed), outcome.probes)))
    })?;
    Ok(passed.into_iter().flatten().collect())
}

/// The seeds in which a check fires. The kinds take turns, because each has its own checkers. Each begins with the seed
/// in which the check fires most often.
fn likeliest_first(name: &str, fired: &[(Seed, Fired)]) -> Vec<Seed> {
    let mut seeds: Vec<_> =
        fired.iter().filter_map(|(seed, fired)| Some((Reverse(*fired.get(name)?), *seed))).collect();
    seeds.sort_unstable();
    let mut taken: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (count, seed) in seeds {
        ranked.push((*taken.entry(seed.0).and_modify(|rank| *rank += 1).or_default(), count, seed));
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(.., seed)| seed).collect()
}

/// Runs a seed without a check. Returns why it has failed, if it has.
fn try_seed(name: &str, (kind, seed): Seed) -> io::Result<Option<String>> {
    let arguments = ["--seeds", "1", "--threads", "1", "--no-tail", "--from", &seed.to_string(), kind];
    let output = bounded(&std::env::current_exe()?).args(arguments).env(OFF_VARIABLE, name).output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    Ok(match printed.lines().find_map(|line| line.split_once("FAILED: ")) {
        // A search that gives up has proved nothing.
        Some((_, reason)) => (!reason.contains("undecided")).then(|| reason.chars().take(200).collect()),
        None => (!output.status.success()).then(|| format!("it hangs or crashes, {}", output.status)),
    })
}

/// Whether a unit test of a core fails or hangs without a check. It must pass with it.
fn try_unit_test(name: &str, core: &str, test: &str) -> io::Result<bool> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let run = |mut command: Command| {
        command
            .current_dir(Probes::root().join(core))
            .args(["test", "--release", "--lib", "--", "--exact", test])
            .output()
    };
    let with_check = run(Command::new(&cargo))?;
    if !String::from_utf8_lossy(&with_check.stdout).contains(" 1 passed;") {
        let said = String::from_utf8_lossy(&[with_check.stderr, with_check.stdout].concat()).into_owned();
        return Err(io::Error::other(format!("{test} of {core} is missing, or fails with all checks:\n{said}")));
    }
    // The test is built by now, so only a test that hangs reaches the bound.
    let mut without_check = bounded(Path::new(&cargo));
    without_check.env(OFF_VARIABLE, name);
    Ok(!run(without_check)?.status.success())
}

/// A command with a limit on its processor time, which does not depend on the machine's load.
fn bounded(program: &Path) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit -c 0; ulimit -t {TRIAL_SECONDS_MAX}; exec \"$@\""), "sh"]).arg(program);
    command
}

/// Maps items on several threads. The results are in no particular order.
fn in_parallel<T: Sync, R: Send>(
    options: &Options,
    items: &[T],
    map: impl Fn(&T) -> io::Result<R> + Sync,
) -> io::Result<Vec<R>> {
    let (left, results) = (Mutex::new(items.iter()), Mutex::new(Vec::new()));
    let next = || left.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..options.threads {
            scope.spawn(|| {
                while let Some(item) = next() {
                    let result = map(item);
                    results.lock().push(result);
                }
            });
        }
    });
    results.into_inner().into_iter().collect()
}
