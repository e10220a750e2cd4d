//! The suites of `cargo xtask test`, in the order they run.
//!
//! Tests of whole clusters mostly wait: for disks, and for what is silent to be missed. What needs nothing but the processors runs beside them,
//! and yields to them.

use std::path::Path;

use anyhow::Result;

use crate::needs;
use crate::programs::Programs;
use crate::step::Step;

/// Checks licences and sources; the version that `deny.toml` is written for.
const CARGO_DENY: (&str, &str) = ("cargo-deny", "0.19.0");
/// The POSIX suite, at the version whose failures `docs/posix.md` lists.
const PJDFSTEST: (&str, &str) = ("pjdfstest", "0.2.2");
/// The file system exerciser.
const FSX: (&str, &str) = ("fsx", "0.3.2");
/// Seeds the simulator runs each time; fresh ones are for the night.
const SIM_SEEDS: &str = "200";
/// And in a long run.
const SIM_SEEDS_LONG: &str = "5000";

/// How much more time a long run has: its longest test makes three million files, and its fsx runs have an hour each.
pub const LONGER: u64 = 12;

/// A suite: a name and what it runs.
pub struct Suite {
    /// The name in the table and behind `--only`.
    pub name: &'static str,
    /// Seconds on 2 cores when nothing is known from an earlier run.
    pub seconds_expected: u64,
    /// Seconds after which what is still running is ended and counted as failed. A long run has [`LONGER`] times as many.
    pub seconds_max: u64,
    /// When it runs in a run of everything.
    pub turn: Turn,
    /// Makes the steps; called when the suite's turn has come, so that it may install what it needs.
    pub steps: fn(&Context<'_>) -> Result<Vec<Step>>,
}

/// Where a suite has its place in a run of everything. Chosen by name, and in long runs, they come one after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// Before all others.
    First,
    /// One after the other.
    Next,
    /// Beside those, with what they leave of the machine.
    Beside,
}

/// What steps may depend on.
pub struct Context<'a> {
    /// Cargo's target folder.
    pub target: &'a Path,
    /// Long variants: 60 s of pgbench, 50 power cuts, more seeds.
    pub long: bool,
    /// What is built and installed gets what others leave of the machine.
    pub yields: bool,
    /// The test programs that were built.
    pub programs: &'a Programs,
}

/// All suites.
pub const SUITES: &[Suite] = &[
    Suite { name: "build", seconds_expected: 600, seconds_max: 2_400, turn: Turn::First, steps: build },
    Suite { name: "check", seconds_expected: 300, seconds_max: 1_800, turn: Turn::Beside, steps: check },
    Suite { name: "cores", seconds_expected: 120, seconds_max: 900, turn: Turn::Beside, steps: cores },
    Suite { name: "simulation", seconds_expected: 240, seconds_max: 1_200, turn: Turn::Beside, steps: simulation },
    Suite { name: "cluster", seconds_expected: 1_300, seconds_max: 2_700, turn: Turn::Next, steps: cluster },
    Suite { name: "plugins", seconds_expected: 90, seconds_max: 600, turn: Turn::Next, steps: plugins },
    Suite { name: "applications", seconds_expected: 240, seconds_max: 900, turn: Turn::Next, steps: applications },
    Suite { name: "docker", seconds_expected: 90, seconds_max: 600, turn: Turn::Next, steps: docker },
    Suite { name: "posix", seconds_expected: 300, seconds_max: 900, turn: Turn::Next, steps: posix },
    Suite { name: "unit", seconds_expected: 60, seconds_max: 900, turn: Turn::Next, steps: unit },
];

/// The steps of `cargo xtask check`.
///
/// Clippy uses the release profile, so that build scripts (one compiles a C library) run once for it and the build.
///
/// # Errors
/// When the tidy test does not build; a missing cargo-deny becomes a skip.
pub fn check(context: &Context<'_>) -> Result<Vec<Step>> {
    if context.yields {
        // Their suite's turn comes later, and says so if they are not there.
        let _ = [PJDFSTEST, FSX].map(|tool| needs::cargo_tool(context, tool));
    }
    let deny = match needs::prebuilt_tool(context, CARGO_DENY).or_else(|_| needs::cargo_tool(context, CARGO_DENY)) {
        Ok(program) => {
            Step::exits("deny", &[&program.to_string_lossy(), "--offline", "check", "bans", "licenses", "sources"])
        }
        Err(error) => Step::unavailable(
            "deny",
            &format!("cargo-deny could not be installed ({error}); the tidy test checks licences and sources"),
        ),
    };
    Ok(vec![
        // The offline checks look at the crates of every platform.
        Step::exits("fetch", &["cargo", "fetch", "--locked", "--quiet"]),
        Step::exits("fmt", &["cargo", "fmt", "--all", "--check"]),
        Step::exits(
            "clippy",
            &[
                "cargo",
                "clippy",
                "--release",
                "--workspace",
                "--all-targets",
                "--quiet",
                "--keep-going",
                "--",
                "-D",
                "warnings",
            ],
        ),
        Step::exits("clippy, with faults", &CLIPPY_FAULTS),
        small_tests("tidy", context)?,
        deny,
        Step::tests("doc tests", &["cargo", "test", "--release", "--workspace", "--doc", "--no-fail-fast"]),
    ])
}

/// A second binary beside the first; only our own crates that touch disks, clocks and connections are compiled again for it.
const FAULTS: [&str; 8] =
    ["cargo", "build", "--release", "--package", "holdfast", "--features=faults", "--bin", "holdfast-faults"];

/// What only that one has in it.
const CLIPPY_FAULTS: [&str; 11] = [
    "cargo",
    "clippy",
    "--release",
    "--quiet",
    "--package",
    "holdfast",
    "--features=faults",
    "--all-targets",
    "--",
    "-D",
    "warnings",
];

/// What the suites of processes need; the other tests are compiled beside those.
fn build(_: &Context<'_>) -> Result<Vec<Step>> {
    let mut suites = vec!["cargo", "test", "--release", "--workspace", "--no-run"];
    suites.extend(PROCESS_SUITES.iter().flat_map(|name| ["--test", name]));
    Ok(vec![
        Step::exits("build the binary", &["cargo", "build", "--release", "--package", "holdfast"]),
        Step::exits("build it with faults on demand", &FAULTS),
        Step::exits("build the suites", &suites),
    ])
}

/// Test programs that start servers.
pub const PROCESS_SUITES: &[&str] = &["cluster", "csi", "deploy", "applications", "docker", "posix"];

/// Test programs that the suites `check` and `simulation` run.
const RUN_ELSEWHERE: &[&str] = &["tidy", "simulation", "orders"];

/// Test programs that read no clock, nor wait for anything: they may be as slow as they like.
const CORES: &[&str] = &[
    "holdfast_types",
    "holdfast_wire",
    "holdfast_store",
    "holdfast_sim",
    "holdfast_client_core",
    "holdfast_metadata_core",
    "holdfast_storage_core",
    "fuzz",
    "reference",
    "compat",
];

fn cores(context: &Context<'_>) -> Result<Vec<Step>> {
    context.programs.all(context.yields)?;
    CORES.iter().map(|name| small_tests(name, context)).collect()
}

/// Tests of crates that have sockets, disks and clocks: every test program that no other suite has.
fn unit(context: &Context<'_>) -> Result<Vec<Step>> {
    let others = [PROCESS_SUITES, RUN_ELSEWHERE, CORES].concat();
    let all = context.programs.all(context.yields)?;
    all.iter().filter(|name| !others.contains(&name.as_str())).map(|name| small_tests(name, context)).collect()
}

/// The whole-cluster simulator: that its runs are determined by their seeds, fixed seeds, deliberate bugs.
fn simulation(context: &Context<'_>) -> Result<Vec<Step>> {
    let seeds = if context.long { SIM_SEEDS_LONG } else { SIM_SEEDS };
    // As the build step left it.
    let program = context.target.join("release/sim");
    let program = program.to_string_lossy();
    Ok(vec![
        suite_of("simulation", context)?,
        suite_of("orders", context)?,
        Step::exits("fixed seeds", &[&program, "--notes", "--seeds", seeds, "--from", "1"]),
        Step::exits("deliberate bugs are caught", &[&program, "--notes", "--mutations"]),
    ])
}

/// Several tests at the same time: they mostly wait, for what is silent to be missed and for disks. In a long run figures matter, and each
/// test has the machine to itself.
fn cluster(context: &Context<'_>) -> Result<Vec<Step>> {
    let suite = suite_of("cluster", context)?;
    Ok(vec![if context.long { suite } else { suite.at_once(CLUSTER_TESTS_AT_ONCE) }])
}

/// Each has six servers and more; with three of them two cores are too busy for what is to be noticed in time.
const CLUSTER_TESTS_AT_ONCE: u32 = 2;

fn plugins(context: &Context<'_>) -> Result<Vec<Step>> {
    Ok(vec![suite_of("csi", context)?, suite_of("deploy", context)?])
}

fn applications(context: &Context<'_>) -> Result<Vec<Step>> {
    Ok(vec![suite_of("applications", context)?])
}

/// Containers of the real engine, with volumes.
fn docker(context: &Context<'_>) -> Result<Vec<Step>> {
    Ok(vec![suite_of("docker", context)?])
}

fn posix(context: &Context<'_>) -> Result<Vec<Step>> {
    let mut step = suite_of("posix", context)?;
    // The tests themselves say that they cannot run when a tool is not there.
    for (key, tool) in [("HOLDFAST_TEST_PJDFSTEST", PJDFSTEST), ("HOLDFAST_TEST_FSX", FSX)] {
        match needs::cargo_tool(context, tool) {
            Ok(program) => step = step.with(key, &program.to_string_lossy()),
            Err(error) => println!("    {error:#}"),
        }
    }
    Ok(vec![step])
}

/// A test program that runs one test at a time: each has a cluster and two cores to itself, and its output (stalls, rates) goes to the log
/// as it comes.
fn suite_of(name: &str, context: &Context<'_>) -> Result<Step> {
    let mut step = small_tests(name, context)?;
    step.command.extend(["--test-threads=1", "--nocapture"].map(str::to_string));
    Ok(Step { paced: true, ..step })
}

/// A test program, in its full size if this is a long run. It is started without cargo, which would wait for what is compiled beside it.
fn small_tests(name: &str, context: &Context<'_>) -> Result<Step> {
    let program = context.programs.find(name, context.yields)?;
    let step = Step::tests(name, &[&program.path.to_string_lossy()]);
    let step = step.with("CARGO_MANIFEST_DIR", &program.package.to_string_lossy());
    let step = Step { directory: Some(program.package), paced: false, ..step };
    Ok(if context.long { step.with("HOLDFAST_TEST_LONG", "1") } else { step })
}
