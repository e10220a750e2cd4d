//! `cargo xtask test`: builds, then runs the tests in parallel with the CPU-bound steps.
//!
//! Tests of whole clusters mostly wait. Clippy and the simulator run at low priority in the idle time, so that both
//! cores of a small machine stay busy throughout.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::needs::{self, Tool};
use crate::nextest::{Nextest, Outcome, Selection, marked};
use crate::report::{self, Counts, Row};
use crate::services::Enabled;
use crate::step::Step;
use crate::suites::{self, BUILD, Context, SUITES, Suite, UNIT};
use crate::tier::Tier;

/// The time limit of the steps. It ends a hung step, and is twice what a slow machine takes for one tier.
const RUN_MAX: Duration = Duration::from_secs(85 * 60);
const LONG_RUN_MAX: Duration = Duration::from_secs(72 * 3600);

/// How many tests nextest runs at a time.
const THREADS: &str = "NEXTEST_TEST_THREADS";

/// The POSIX suite, at the version whose failures `docs/reference/posix.md` lists.
const PJDFSTEST: Tool = Tool { name: "pjdfstest", version: "0.2.2" };
/// The file system exerciser.
const FSX: Tool = Tool { name: "fsx", version: "0.3.2" };

/// The options of `cargo xtask test`.
#[derive(Debug)]
pub struct Options {
    /// Suites to run; empty means all.
    pub only: Vec<String>,
    /// Only tests whose name contains this, and no steps but the build.
    pub filter: Option<String>,
    /// How much of each suite to run.
    pub tier: Tier,
}

/// Runs the suites and prints the report. Returns whether the run has passed.
///
/// # Errors
/// When a suite's name is unknown, or files of the run cannot be written.
pub fn run(target: &Path, options: &Options) -> Result<bool> {
    if let Some(unknown) = options.only.iter().find(|name| !SUITES.iter().any(|suite| suite.name == name.as_str())) {
        let known: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
        bail!("no suite {unknown:?}; there are {}", known.join(", "));
    }
    let is_chosen = |suite: &&Suite| options.only.is_empty() || options.only.iter().any(|name| name == suite.name);
    let started = Instant::now();
    let run = Run {
        context: Context { target, tier: options.tier },
        chosen: SUITES.iter().filter(is_chosen).collect(),
        filter: options.filter.as_deref(),
        // The rest keeps the logs of the first tier, which runs before it.
        logs: target.join(if options.tier.has_first() { "test-logs" } else { "test-logs/rest" }),
        deadline: started + if options.tier == Tier::Long { LONG_RUN_MAX } else { RUN_MAX },
    };
    if run.logs.exists() {
        std::fs::remove_dir_all(&run.logs)?;
    }
    std::fs::create_dir_all(&run.logs)?;
    let services = Enabled::read(Path::new("/etc"));
    let mut rows = run.everything();
    for link in services.added() {
        rows.push(broken(BUILD, &anyhow::anyhow!("a service was enabled during the run: remove {}", link.display())));
    }
    let shown = SUITES.iter().map(|suite| suite.name).filter(|name| rows.iter().any(|row| row.suite == *name));
    let shown: Vec<&str> = shown.collect();
    report::print(rows, &shown, &run.logs, started.elapsed().as_secs())
}

struct Run<'a> {
    context: Context<'a>,
    chosen: Vec<&'static Suite>,
    filter: Option<&'a str>,
    logs: PathBuf,
    deadline: Instant,
}

/// Tools installed during the build, so that no installer runs beside a test.
struct Tools {
    nextest: PathBuf,
    environment: Vec<(&'static str, String)>,
    /// The further steps of each suite.
    steps: Vec<(&'static str, Vec<Step>)>,
}

impl Run<'_> {
    fn everything(&self) -> Vec<Row> {
        // The offline checks look at the crates of every platform.
        let mut build = vec![Step::exits("fetch", &["cargo", "fetch", "--locked", "--quiet"])];
        build.extend(suites::build(&self.chosen, self.context.tier));
        let (mut rows, tools) = std::thread::scope(|scope| {
            let tools = scope.spawn(|| self.install());
            (self.steps(BUILD, &build, &|| false), join(tools))
        });
        if rows.iter().any(|row| !row.counts.failures.is_empty()) {
            println!("the build is broken: the tests cannot run");
            return rows;
        }
        let list = |tools: &Tools| Nextest::list(&tools.nextest, &suites::targets(&self.chosen), &self.logs);
        match tools.and_then(|tools| Ok((list(&tools)?, tools))) {
            Ok((nextest, tools)) => rows.extend(self.tests_and_steps(&nextest, &tools)),
            Err(error) => rows.push(broken(BUILD, &error)),
        }
        rows
    }

    fn install(&self) -> Result<Tools> {
        let Context { target, tier } = self.context;
        // A test whose program is missing reports a skip, so a failed installation does not end the run.
        let packages = if tier.has_rest() { needs::packages } else { needs::first_tier_packages };
        if self.chosen.iter().any(|suite| suite.starts_servers)
            && let Err(error) = packages()
        {
            println!("    {error:#}");
        }
        let mut environment = Vec::new();
        if tier == Tier::Long {
            environment.push(("HOLDFAST_TEST_LONG", "1".to_owned()));
        } else if std::env::var_os(THREADS).is_none() {
            environment.push((THREADS, needs::capacity()?));
        }
        let is_chosen = |name: &str| self.chosen.iter().any(|suite| suite.name == name);
        let mut provide = |variable, installed: Result<PathBuf>| match installed {
            Ok(path) => environment.push((variable, path.to_string_lossy().into_owned())),
            Err(error) => println!("    {error:#}"),
        };
        if is_chosen("posix") && rustix::process::geteuid().is_root() {
            provide("HOLDFAST_TEST_PJDFSTEST", needs::cargo_tool(target, PJDFSTEST));
            if tier == Tier::Long {
                provide("HOLDFAST_TEST_FSX", needs::cargo_tool(target, FSX));
            }
        }
        if tier.has_rest() && is_chosen("plugins") {
            provide("HOLDFAST_TEST_HELM", needs::conda_program(target, "kubernetes-helm=4.2", "helm"));
        }
        if tier == Tier::Long && is_chosen("plugins") {
            provide("HOLDFAST_TEST_DEBIAN", needs::debian_root(target));
        }
        if tier.has_rest() && (is_chosen("cluster") || is_chosen("posix")) {
            provide("HOLDFAST_TEST_RCLONE", needs::conda_program(target, "rclone=1.73", "rclone"));
        }
        if tier == Tier::Long && is_chosen("cluster") {
            provide("HOLDFAST_TEST_SEAWEEDFS", needs::seaweedfs(target));
        }
        if tier == Tier::Long && is_chosen("posix") {
            provide("HOLDFAST_TEST_KERNEL", needs::old_kernel(target));
            provide("HOLDFAST_TEST_OLDEST_KERNEL", needs::oldest_kernel(target));
        }
        let with_steps = self.chosen.iter().filter(|_| self.filter.is_none());
        let steps = with_steps.map(|suite| Ok((suite.name, (suite.steps)(&self.context)?))).collect::<Result<_>>()?;
        Ok(Tools { nextest: needs::nextest(target)?, environment, steps })
    }

    fn tests_and_steps(&self, nextest: &Nextest, tools: &Tools) -> Vec<Row> {
        let steps_of =
            |(suite, steps): &(&'static str, Vec<Step>), yields: &dyn Fn() -> bool| self.steps(suite, steps, yields);
        let tests = || self.tests(nextest, &tools.environment).unwrap_or_else(|error| vec![broken(UNIT, &error)]);
        if self.context.tier == Tier::Long {
            // Measurements matter here, so run one thing at a time.
            return tests()
                .into_iter()
                .chain(tools.steps.iter().flat_map(|suite| steps_of(suite, &|| false)))
                .collect();
        }
        // The first tier's steps are too short to disturb a cluster.
        let has_clusters = self.chosen.iter().any(|suite| suite.starts_servers);
        let tests_go_first = AtomicBool::new(has_clusters && self.context.tier.has_rest());
        let yields = || tests_go_first.load(Ordering::Relaxed);
        std::thread::scope(|scope| {
            let beside: Vec<_> =
                tools.steps.iter().map(|suite| scope.spawn(move || steps_of(suite, &yields))).collect();
            let rows = tests();
            tests_go_first.store(false, Ordering::Relaxed);
            rows.into_iter().chain(beside.into_iter().flat_map(join)).collect()
        })
    }

    /// Runs the tests, shows their notes, and keeps the output of those that failed.
    fn tests(&self, nextest: &Nextest, environment: &[(&str, String)]) -> Result<Vec<Row>> {
        let selection = Selection {
            profile: self.context.tier.profile(),
            filterset: &format!("({}) & ({})", self.context.tier.filter(), suites::filter(&self.chosen)),
            name: self.filter,
        };
        let (outcomes, succeeded) = nextest.run(&selection, environment)?;
        let mut rows = Vec::new();
        for outcome in &outcomes {
            let Outcome { program, name, seconds, failed, output } = outcome;
            let suite = suites::of_program(program);
            for note in marked(output, "NOTE ") {
                println!("    {note}");
            }
            if *failed {
                std::fs::write(self.log(suite, name), output)?;
            }
            rows.push(Row { suite, name: format!("{program} {name}"), seconds: *seconds, counts: outcome.counts() });
        }
        if !succeeded && !outcomes.iter().any(|outcome| outcome.failed) {
            rows.push(broken(UNIT, &anyhow::anyhow!("nextest did not run every test")));
        }
        Ok(rows)
    }

    /// Runs the steps in sequence.
    fn steps(&self, suite: &'static str, steps: &[Step], yields: &dyn Fn() -> bool) -> Vec<Row> {
        let run = |step: &Step| {
            let started = Instant::now();
            let counts = step.run(&self.log(suite, &step.name), self.deadline, yields);
            let seconds = started.elapsed().as_secs_f64();
            println!("{suite}: {}: {seconds:.0} s", step.name);
            Row { suite, name: step.name.clone(), seconds, counts }
        };
        steps.iter().map(run).collect()
    }

    fn log(&self, suite: &str, name: &str) -> PathBuf {
        self.logs.join(format!("{suite}-{}.log", name.replace("::", "-").replace(' ', "-")))
    }
}

/// An error of the runner counts as a failed test, so that the run still ends with its closing line.
fn broken(suite: &'static str, error: &anyhow::Error) -> Row {
    let name = format!("{suite}: {error:#}");
    Row { suite, seconds: 0.0, counts: Counts::failure(&name), name }
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
