//! The suites of `cargo xtask test`: which test programs and which further steps each one has.

use std::path::Path;

use anyhow::Result;

use crate::needs::{self, Tool};
use crate::scripts;
use crate::step::Step;
use crate::tier::Tier;

/// Checks licences and sources; the version that `deny.toml` is written for.
const CARGO_DENY: Tool = Tool { name: "cargo-deny", version: "0.19.0" };

/// Cargo's target for the `holdfast` that the tests run.
pub const UNDER_TEST: &str = "--example=holdfast";

/// The simulator's kinds of run besides the plain one.
const KINDS: [&str; 13] = [
    "--pauses",
    "--successors",
    "--crashes",
    "--upgrade",
    "--snapshots",
    "--browsers",
    "--losses",
    "--swarm",
    "--rush",
    "--rates",
    "--life",
    "--pools",
    "--shards",
];

/// The inputs available to steps.
pub struct Context<'a> {
    /// Cargo's target folder.
    pub target: &'a Path,
    /// How much is run.
    pub tier: Tier,
}

/// A suite: a name and what it runs.
pub struct Suite {
    /// The name in the table and for `--only`.
    pub name: &'static str,
    /// Its test programs, as nextest names them. [`UNIT`] has all that no other suite names.
    pub programs: &'static [&'static str],
    /// Whether it needs the `holdfast` binaries and the system's packages.
    pub starts_servers: bool,
    /// Creates its further steps and installs their tools. The steps run in order, beside the tests.
    pub steps: fn(&Context<'_>) -> Result<Vec<Step>>,
}

impl Suite {
    const fn of_servers(name: &'static str, programs: &'static [&'static str]) -> Self {
        Self { name, programs, starts_servers: true, steps: no_steps }
    }
}

/// Only builds; the build of every run is counted under this name.
pub const BUILD: &str = "build";
/// Tests of the crates that have sockets, disks and clocks.
pub const UNIT: &str = "unit";

/// All suites.
pub const SUITES: &[Suite] = &[
    Suite::of_servers(BUILD, &[]),
    Suite { name: "check", programs: &["holdfast-tests::tidy"], starts_servers: false, steps: check },
    Suite { name: "cores", programs: CORES, starts_servers: false, steps: no_steps },
    Suite { name: "simulation", programs: SIMULATION, starts_servers: false, steps: simulation },
    Suite::of_servers("cluster", &["holdfast-tests::cluster"]),
    Suite::of_servers("plugins", &["holdfast-tests::csi", "holdfast-tests::deploy"]),
    Suite::of_servers("applications", &["holdfast-tests::applications"]),
    Suite::of_servers("docker", &["holdfast-tests::docker"]),
    Suite::of_servers("posix", &["holdfast-tests::posix"]),
    Suite { name: "kubernetes", programs: &[], starts_servers: true, steps: kubernetes },
    Suite { name: UNIT, programs: &[], starts_servers: true, steps: doc_tests },
];

/// Test programs that read no clock and wait for nothing.
const CORES: &[&str] = &[
    "holdfast-types",
    "holdfast-wire",
    "holdfast-store",
    "holdfast-sim",
    "holdfast-client-core",
    "holdfast-metadata-core",
    "holdfast-storage-core",
    "holdfast-tests::fuzz",
    "holdfast-tests::reference",
    "holdfast-tests::compat",
];

const SIMULATION: &[&str] = &["holdfast-simulation::simulation", "holdfast-simulation::orders"];

/// The suite of a test program.
pub fn of_program(program: &str) -> &'static str {
    SUITES.iter().find(|suite| suite.programs.contains(&program)).map_or(UNIT, |suite| suite.name)
}

/// The filter of nextest that selects the tests of `chosen`.
pub fn filter(chosen: &[&Suite]) -> String {
    let has = |name: &str| chosen.iter().any(|suite| suite.name == name);
    // `unit` has no list of programs, so when it is chosen the filter names the programs to exclude.
    let (start, operator) = if has(UNIT) { ("all()", '-') } else { ("none()", '|') };
    let named = SUITES.iter().filter(|suite| has(suite.name) != has(UNIT)).flat_map(|suite| suite.programs);
    named.fold(start.to_owned(), |filter, program| format!("{filter} {operator} binary_id(={program})"))
}

/// Cargo's arguments that select the test programs of `chosen`.
pub fn targets(chosen: &[&Suite]) -> Vec<&'static str> {
    let named: Option<Vec<_>> = (chosen.iter().flat_map(|suite| suite.programs))
        .map(|program| program.split_once("::").map(|(_, test)| ["--test", test]))
        .collect();
    match named {
        Some(named) if !chosen.iter().any(|suite| [BUILD, UNIT].contains(&suite.name)) => named.concat(),
        _ => vec!["--tests"],
    }
}

/// The steps that build what `chosen` need. Always with the features of the whole workspace, so that each dependency is
/// compiled once.
pub fn build(chosen: &[&Suite], tier: Tier) -> Vec<Step> {
    let tests = [&["cargo", "build", "--release", "--workspace"], &targets(chosen)[..]].concat();
    if !chosen.iter().any(|suite| suite.starts_servers) {
        return vec![Step::exits("the tests", &tests)];
    }
    let mut steps = vec![Step::exits(
        "the binary and the tests",
        &[&tests[..], &[UNDER_TEST, "--keep-going", "--timings"]].concat(),
    )];
    if tier.has_rest() {
        // This recompiles the crates from `rpc` upwards. `xtask/rustc` leaves those with the feature unoptimized.
        let arguments = "build --release --package=holdfast --features=faults --example=holdfast-faults";
        steps.push(cargo("the binary with faults", arguments));
    }
    steps
}

fn cargo(name: &str, arguments: &str) -> Step {
    Step::exits(name, &["cargo"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>())
}

fn no_steps(_: &Context<'_>) -> Result<Vec<Step>> {
    Ok(Vec::new())
}

/// The steps of `cargo xtask check`. Clippy uses the release profile, so that build scripts (two compile C libraries)
/// run only once.
fn check(context: &Context<'_>) -> Result<Vec<Step>> {
    if !context.tier.has_rest() {
        return Ok(Vec::new());
    }
    let mut steps = vec![
        cargo("fmt", "fmt --all --check"),
        cargo(
            "clippy",
            "clippy --release --quiet --workspace --all-targets --features=holdfast/faults --keep-going -- -D warnings",
        ),
    ];
    steps.extend(scripts::steps(context.target)?);
    steps.push(match needs::tool(context.target, CARGO_DENY) {
        Ok(program) => {
            Step::exits("deny", &[&program.to_string_lossy(), "--offline", "check", "bans", "licenses", "sources"])
        }
        Err(error) => Step::unavailable("deny", &format!("cargo-deny could not be installed: {error:#}")),
    });
    if context.tier == Tier::Long {
        // Every other step has the tests' features, and the pass above has the faults too.
        steps.push(cargo("clippy as released", "clippy --release --quiet --package holdfast -- -D warnings"));
        let doc = "RUSTDOCFLAGS=-Dwarnings cargo doc --release --workspace --no-deps --keep-going";
        steps.push(Step::exits("cargo doc", &["sh", "-c", doc]));
    }
    Ok(steps)
}

/// The examples in doc comments, which nextest does not run.
fn doc_tests(context: &Context<'_>) -> Result<Vec<Step>> {
    let step = cargo("doc tests", "test --release --workspace --doc --no-fail-fast");
    Ok(Vec::from_iter(context.tier.has_rest().then_some(step)))
}

/// The whole-cluster simulator on fixed seeds, and with each injected bug.
fn simulation(context: &Context<'_>) -> Result<Vec<Step>> {
    // Cargo builds it with the tests of its package.
    let program = context.target.join("release/sim");
    let program = program.to_string_lossy();
    let mut steps = Vec::new();
    if context.tier.has_first() {
        // The swarms and lives of `--full` end before these seeds.
        let sample = [&*program, "--seeds", "2", "--from", "101"];
        steps.push(Step::exits("some seeds", &sample));
        steps.extend(KINDS.map(|kind| Step::exits(&format!("some seeds of {kind}"), &[&sample[..], &[kind]].concat())));
    }
    if context.tier.has_rest() {
        // From 50 seeds on, a batch fails if a rare event never happens. Only the long ones are large enough for that.
        let [plain, swarms, lives] =
            if context.tier == Tier::Long { ["5000", "2000", "1000"] } else { ["44", "8", "14"] };
        steps.push(Step::exits("fixed seeds", &[&program, "--notes", "--seeds", plain, "--from", "1"]));
        steps.push(Step::exits("injected bugs are caught", &[&program, "--notes", "--bugs"]));
        steps.push(Step::exits("swarms", &[&program, "--swarm", "--seeds", swarms, "--from", "1"]));
        steps.push(Step::exits("whole lives", &[&program, "--life", "--seeds", lives, "--from", "1"]));
    }
    if context.tier == Tier::Long {
        steps.push(Step::exits("lives with three shards", &[&program, "--shards", "--seeds", "1000", "--from", "1"]));
        steps.push(Step::exits("rolling upgrades", &[&program, "--upgrade", "--seeds", "1000", "--from", "1"]));
        steps.push(Step::exits("removed checks are noticed", &[&program, "--notes", "--removals"]));
    }
    Ok(steps)
}

/// The packaged image and chart on a real Kubernetes. It takes half an hour and the whole machine.
fn kubernetes(context: &Context<'_>) -> Result<Vec<Step>> {
    if context.tier != Tier::Long {
        return Ok(Vec::new());
    }
    // This skip has its own name, so that listing it does not excuse a failed installation.
    if !Path::new("/sys/fs/cgroup/freezer").is_dir() {
        return Ok(vec![Step::unavailable(
            "kubernetes::four_nodes_on_cgroup_v1",
            "this host has no cgroup v1 freezer",
        )]);
    }
    let command = match kubernetes_command(context.target) {
        Ok(command) => command,
        Err(error) => return Ok(vec![Step::unavailable("four nodes", &format!("{error:#}"))]),
    };
    let command: Vec<&str> = command.iter().map(String::as_str).collect();
    Ok(vec![
        cargo("the packages", "xtask package"),
        Step::exits("four nodes", &command),
        Step::exits(
            "an upgrade of the chart",
            &[&command[..], &["--steps=upgrade,drain,rotate,uninstall,reinstall,rbac"]].concat(),
        ),
    ])
}

/// Installs what the test on a real Kubernetes needs, and returns its command.
///
/// # Errors
/// When an installation fails.
pub fn kubernetes_command(target: &Path) -> Result<Vec<String>> {
    let programs = needs::kubernetes(target)?;
    let options = [format!("--kube-bin={}", programs.display()), format!("--target={}", target.display())];
    Ok(["tests/kubernetes/run.py".to_owned()].into_iter().chain(options).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(names: &[&str]) -> Vec<&'static Suite> {
        SUITES.iter().filter(|suite| names.contains(&suite.name)).collect()
    }

    #[test]
    fn unlisted_programs_run_with_the_unit_tests() {
        assert_eq!((of_program("holdfast-new"), of_program("holdfast-tests::csi")), (UNIT, "plugins"));
        assert_eq!(filter(&SUITES.iter().collect::<Vec<_>>()), "all()");
        let unit = filter(&chosen(&[UNIT, "docker"]));
        assert!(unit.starts_with("all() - ") && unit.contains("::posix") && !unit.contains("::docker"), "{unit}");
    }

    #[test]
    fn the_first_tier_and_the_rest_share_out_the_seeds_of_full() {
        let names = |tier| -> Vec<String> {
            let steps = simulation(&Context { target: Path::new("target"), tier }).expect("installs nothing");
            steps.into_iter().map(|step| step.name).collect()
        };
        assert_eq!([names(Tier::First), names(Tier::Rest)].concat(), names(Tier::Full));
    }

    #[test]
    fn only_chosen_suites_are_built_and_run() {
        let two = chosen(&["check", "posix"]);
        assert_eq!(targets(&two), ["--test", "tidy", "--test", "posix"]);
        assert_eq!(filter(&two), "none() | binary_id(=holdfast-tests::tidy) | binary_id(=holdfast-tests::posix)");
        assert_eq!(targets(&chosen(&["cores", "posix"])), ["--tests"]);
    }
}
