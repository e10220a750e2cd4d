//! The repository's tasks, run as `cargo xtask NAME`: no task runner has to be installed first.

mod bench;
mod fuzz;
mod needs;
mod nextest;
mod report;
mod run;
mod scripts;
mod services;
mod step;
mod suites;
mod tier;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};

use suites::UNDER_TEST;
use tier::Tier;

const USAGE: &str = "\
cargo xtask check                       fmt, clippy, tidy, deny, and the linters of scripts and workflows
cargo xtask test [--quick]              the first tier: all unit tests, pjdfstest, some seeds, and tests of each promise and plugin
cargo xtask test --full                 every test, and the linters; --rest runs only those that the first tier lacks
cargo xtask test --long                 full sizes and time bounds, one test at a time
cargo xtask test [--only SUITE,...] [--filter TEXT]
                                        some suites, or the tests whose name contains TEXT: of --full, unless you give a tier
cargo xtask package [--repository NAME] a .deb, a tarball, an OCI image of that name and its chart, in target/packages/
cargo xtask posix [--long]              the POSIX suite alone
cargo xtask oracle [--minutes 1] [--seed S] [--binary FILE] [--keep-going] [--replay FILE]
                                        random programs through several mounts and on ext4, compared; --help says more
cargo xtask sites [--seed S] [--seeds N] [--binary FILE]
                                        backups, standbys, moves and restores at two sites that lose disks and servers; --help says more
cargo xtask hosts [--seed S] [--seeds N] [--events EVENT,...] [--binary FILE]
                                        up to five hosts that join, leave, move and die, repaired only by printed advice; --help says more
cargo xtask upgrade-test                a rolling upgrade from the previous release under PostgreSQL; builds that release from git,
                                        unless HOLDFAST_RELEASE_BIN names its binary
cargo xtask kubernetes [--steps STEP,...] [--sidecars DIR] [--holdfast FILE]
                                        the packages on a real Kubernetes of four nodes, which fail under PostgreSQL; --help says more
cargo xtask fuzz [--minutes 10]         each cargo-fuzz target for that long; needs `cargo install --locked cargo-fuzz` and g++
cargo xtask sim --seeds N --from S      the simulator (its other switches are passed on: --bugs, ...)
cargo xtask scale [NODES[:MOUNTS] ...]  the real cores of up to 10,000 mounts: requests, bytes and visited rows of each phase
cargo xtask cluster [--metadata 3] [--storage 3] [--replicas 3] [--namespaces] [--power-loss]
                                        a cluster of separate processes to break by hand, removed at Ctrl-C
cargo xtask failover [--runs 5] [--only WORD] [--json FILE] [--page FILE]
                                        what writers see when a server is killed, frozen, stopped: medians of new clusters
cargo xtask rebuild [--gib 2] [--seconds 60] [--data-under DIR] [--page FILE]
                                        a storage node is replaced, and another one comes back: time, bytes copied, what who works notices
cargo xtask chaos [--minutes 10] [--seed S]
                                        faults at random while workers check themselves; then fsck, scrub, and everything acknowledged
cargo xtask chaos --soak [--minutes 45] [--seed S]
                                        PostgreSQL and a shared queue under a fault every 30 s: stalls, growth and yearly downtime
cargo xtask bench [--quick] [--label NAME] [--shared] [-o OPTIONS]
                                        fsbench on a mount and on the local disk beside it; results in target/bench-results/
cargo xtask bench --peers [--systems NAME,...] [--quick] [--repeats N] [--only WORKLOAD,...] [--scale FACTOR] [--label NAME]
                          [--before BINARY] [--delay-ms MS] [--idle-seconds S]
                                        fsbench on Holdfast over a network, GlusterFS, MooseFS, CephFS and the local disk
cargo xtask bench --floors [--operations 3000] [--rounds 5] [--data-under DIR]
                                        CPU time, wake-ups and system calls of a read and an append, beside a bare program's
cargo xtask bench --neighbours [--rounds 3] [--seconds 6] [--files 20000] [--data-under DIR]
                                        synced appends beside another volume's flood or rm -rf
cargo xtask bench --backup [--large-mib 1024] [--small-files 100000] [--database-mib 10240] [--repeats 3] [--data-under DIR]
                                        backups, increments and restores beside restic's";

fn main() -> ExitCode {
    match task() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            // The same status as when cargo cannot build this program, and unlike that of a failed test.
            ExitCode::from(101)
        }
    }
}

/// Runs the task that the command line names. Returns whether it succeeded.
fn task() -> Result<bool> {
    let root = root()?;
    std::env::set_current_dir(&root)?;
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |path| root.join(path));
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().unwrap_or_default();
    let rest: Vec<String> = arguments.collect();
    match name.as_str() {
        "check" if rest.is_empty() => test(&target, &["--only".into(), "check".into()]),
        "posix" => test(&target, &[vec!["--only".into(), "posix".into()], rest].concat()),
        "test" => test(&target, &rest),
        "sim" => Ok(build(&["--bin=sim"])? && pass_on(&target.join("release/sim"), &rest)?),
        "scale" => Ok(build(&["--bin=scale"])? && pass_on(&target.join("release/scale"), &rest)?),
        "upgrade-test" if rest.is_empty() => upgrade_test(),
        "fuzz" => fuzz::run(&target, &rest),
        name @ ("oracle" | "sites" | "hosts") => python_test(&target, name, &rest),
        "kubernetes" => kubernetes(&target, &rest),
        "cluster" => on_processes(&target, "cluster", &rest),
        "failover" => on_processes(&target, "failover", &rest),
        "rebuild" => on_processes(&target, "rebuild", &rest),
        "chaos" => on_processes(&target, "chaos", &rest),
        "bench" if rest.iter().any(|word| word == "--peers") => bench::race(&target, &rest),
        "bench" if rest.iter().any(|word| word == "--backup") => bench::backup(&target, &rest),
        "bench" if rest.iter().any(|word| word == "--neighbours") => bench::neighbours(&target, &rest),
        "bench" if rest.iter().any(|word| word == "--floors") => bench::floors(&target, &rest),
        "bench" => bench::run(&root, &target, &rest),
        "package" => package(&target, &rest),
        "help" | "--help" | "-h" => {
            println!("{USAGE}");
            Ok(true)
        }
        "check" | "upgrade-test" => bail!("{name} takes no {:?}\n{USAGE}", rest.join(" ")),
        other => bail!("no task {other:?}\n{USAGE}"),
    }
}

fn test(target: &Path, arguments: &[String]) -> Result<bool> {
    run::run(target, &test_options(arguments)?)
}

fn test_options(arguments: &[String]) -> Result<run::Options> {
    let (mut only, mut filter, mut tier) = (Vec::new(), None, None);
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--only" => {
                let names = words.next().context("--only needs names of suites")?;
                only.extend(names.split(',').map(str::to_string));
            }
            "--filter" => filter = Some(words.next().context("--filter needs part of a test's name")?.clone()),
            flag => {
                let given = Tier::of_flag(flag).with_context(|| format!("test does not know {flag:?}\n{USAGE}"))?;
                ensure!(tier.replace(given).is_none(), "give only one of --quick, --rest, --full and --long");
            }
        }
    }
    // A person who names a test wants it to run, whichever tier it is in.
    let implied = if only.is_empty() && filter.is_none() { Tier::First } else { Tier::Full };
    Ok(run::Options { only, filter, tier: tier.unwrap_or(implied) })
}

fn package(target: &Path, arguments: &[String]) -> Result<bool> {
    match arguments {
        [] => {}
        [option] if option.starts_with("--repository=") => {}
        [option, _] if option == "--repository" => {}
        _ => bail!("package takes no {:?}\n{USAGE}", arguments.join(" ")),
    }
    needs::packaging()?;
    let paths = ["dist/holdfast", "packages"].map(|path| target.join(path));
    let pack = |script: &str, options: &[String]| -> Result<bool> {
        let status = Command::new(script).args(&paths).args(options).status();
        Ok(status.with_context(|| format!("cannot start {script}"))?.success())
    };
    let is_built = cargo(&["build", "--locked", "--profile=dist", "--package=holdfast"])?;
    Ok(is_built && pack("deploy/package/build.sh", &[])? && pack("deploy/kubernetes/package.py", arguments)?)
}

/// Runs the rolling upgrade test, which `cargo xtask test` includes only with `--long`.
fn upgrade_test() -> Result<bool> {
    needs::packages()?;
    let test = "test --release --workspace --test cluster -- --nocapture rolling_upgrade::";
    Ok(build(&[UNDER_TEST])? && cargo(&test.split(' ').collect::<Vec<_>>())?)
}

/// Replaces this process with the test on a real Kubernetes. `arguments` come last, so they override the default
/// options.
fn kubernetes(target: &Path, arguments: &[String]) -> Result<bool> {
    let command = [&suites::kubernetes_command(target)?, arguments].concat();
    let has_binary = arguments.iter().any(|word| word.starts_with("--holdfast") || word == "--help");
    Ok((has_binary || package(target, &[])?) && pass_on(Path::new(&command[0]), &command[1..])?)
}

/// Replaces this process with the program in `tests/NAME`. `arguments` come last, so they override the default
/// options.
fn python_test(target: &Path, name: &str, arguments: &[String]) -> Result<bool> {
    needs::packages()?;
    let binary = format!("--binary={}", target.join("release/examples/holdfast").display());
    let out = format!("--out={}", target.join(name).display());
    let command = [&["-IB".to_owned(), format!("tests/{name}"), binary, out], arguments].concat();
    let has_binary = arguments.iter().any(|word| word.starts_with("--binary") || word == "--help");
    Ok((has_binary || build(&[UNDER_TEST])?) && pass_on(Path::new("python3"), &command)?)
}

/// Replaces this process with a program that starts clusters of processes.
fn on_processes(target: &Path, program: &str, arguments: &[String]) -> Result<bool> {
    needs::packages()?;
    Ok(build(&[UNDER_TEST, "--bin", program])? && pass_on(&target.join("release").join(program), arguments)?)
}

/// Builds cargo's `targets` with the whole workspace's features. One package's features would recompile half the tree.
pub fn build(targets: &[&str]) -> Result<bool> {
    cargo(&[&["build", "--release", "--workspace"], targets].concat())
}

/// Builds `holdfast` as users get it. A build of the workspace would add the tests' features, such as injected bugs.
///
/// # Errors
/// When cargo cannot be started.
pub fn build_release() -> Result<bool> {
    cargo(&["build", "--release", "--package=holdfast"])
}

fn cargo(arguments: &[&str]) -> Result<bool> {
    Ok(Command::new("cargo").args(arguments).status().context("cannot start cargo")?.success())
}

/// Replaces this process with `program`, so that Ctrl-C reaches it and the shell waits for its cleanup. Returns only on
/// error.
fn pass_on(program: &Path, arguments: &[String]) -> Result<bool> {
    use std::os::unix::process::CommandExt;
    let error = Command::new(program).args(arguments).exec();
    Err(error).with_context(|| format!("cannot start {}", program.display()))
}

/// The repository's folder: the one that holds this package.
fn root() -> Result<PathBuf> {
    let here =
        std::env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
    Ok(here.parent().context("xtask has no parent folder")?.to_path_buf())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_tier_is_the_default_unless_tests_are_named() {
        let tier = |line: &str| {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            test_options(&words).ok().map(|options| options.tier)
        };
        assert_eq!(["", "--quick", "--only posix --quick"].map(tier), [Some(Tier::First); 3]);
        assert_eq!(["--full", "--only posix", "--filter zombies"].map(tier), [Some(Tier::Full); 3]);
        assert_eq!(["--full --long", "--fast", "--only"].map(tier), [None; 3]);
    }
}
