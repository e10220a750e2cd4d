//! `cargo xtask upgrade-test`: a rolling upgrade from the previous release while PostgreSQL runs. `cargo xtask test`
//! includes it only with `--long`.

use anyhow::{Context, Result, ensure};
use holdfast_tests::command::{holdfast, must, quote, shell};
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::site::{LIMIT, SERVERS, Site, install};
use holdfast_tests::{Ended, can_mount, note, releases, until};
use holdfast_wire::level::Level;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// No transaction and no `df` may take longer.
const STALL_MAX: Duration = Duration::from_secs(1);

/// The previous release.
struct Release {
    commit: &'static str,
    /// Its highest protocol level.
    level: Level,
    program: PathBuf,
}

fn release() -> Result<Release> {
    let wanted = releases::previous();
    Ok(Release { commit: wanted.commit, level: Level(wanted.level), program: wanted.program()? })
}

/// One kind of load: its number of runs, and its longest wait since the last check.
#[derive(Default)]
struct Meter {
    rounds: AtomicU64,
    longest_us: AtomicU64,
}

impl Meter {
    fn repeat(&self, stop: &AtomicBool, round: impl Fn() -> Result<Duration>) {
        while !stop.load(Ordering::SeqCst) {
            self.longest_us.fetch_max(round().expect("no call fails").as_micros() as u64, Ordering::SeqCst);
            self.rounds.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// The longest wait since the last call, including a whole round that begins after this call.
    fn longest(&self) -> Result<Duration> {
        let before = self.rounds.load(Ordering::SeqCst);
        until("the load to make progress", LIMIT, || {
            ensure!(self.rounds.load(Ordering::SeqCst) >= before + 2, "it has stopped");
            Ok(())
        })?;
        Ok(Duration::from_micros(self.longest_us.swap(0, Ordering::SeqCst)))
    }
}

/// Runs pgbench for a second. Returns its longest transaction.
fn pgbench(server: &Postgres, local: &Path) -> Result<Duration> {
    let prefix = format!("--log-prefix={}/latencies", local.display());
    let said = server.run(&["pgbench", "-n", "-c", "4", "-T", "1", "--log", &prefix])?;
    ensure!(said.contains("number of failed transactions: 0"), "{said}");
    let log = shell(&format!("cd {} && cat latencies.* && rm latencies.*", quote(local)), LIMIT)?;
    let latencies = log.lines().filter_map(|line| line.split(' ').nth(2)?.parse().ok());
    latencies.max().map(Duration::from_micros).context("pgbench completed no transaction")
}

fn df(at: &Path) -> Result<Duration> {
    let begun = Instant::now();
    must(Command::new("df").arg(at), LIMIT)?;
    Ok(begun.elapsed())
}

/// Waits until `admin upgrade status` shows this protocol level for the only mount.
fn wait_for_mount(site: &Site, level: Level) -> Result<()> {
    until("the mount's build", LIMIT, || {
        let mount = site.admin_json(&["upgrade", "status"])?["mounts"][0].take();
        ensure!(mount["level"] == level.0, "{mount}");
        Ok(())
    })
}

/// The steps of docs/operations/upgrading.md. `done` is called after each.
fn upgrade(site: &mut Site, old: &Release, done: &mut dyn FnMut(&str) -> Result<()>) -> Result<()> {
    let new = holdfast()?;
    let mut restart = |site: &mut Site, name: &str, program: &Path, step: &str| {
        site.stop(name)?;
        site.start(&[name], program)?;
        done(&format!("{step} {name}"))
    };
    for name in SERVERS {
        restart(site, name, &new, "upgrade")?;
    }
    for name in ["metadata-2", "storage-2"] {
        restart(site, name, &old.program, "roll back")?;
        let status = until("a healthy cluster", LIMIT, || site.admin(&["status"]))?;
        assert!(status.contains("mixed builds"), "{status}");
        let refused = site.try_admin(&["upgrade", "finalize", "--yes"])?;
        assert!(!refused.success && refused.stderr.contains(old.commit), "{}", refused.stderr);
        restart(site, name, &new, "upgrade again")?;
    }
    site.admin(&["upgrade", "finalize", "--yes"])?;
    wait_for_mount(site, old.level)?;
    done("finalize")?;

    let program = site.folder().join("holdfast");
    install(&std::fs::read(&new)?, &program)?;
    site.upgrade_mount("mount")?;
    wait_for_mount(site, Level::NEWEST)?;
    done("upgrade the mount")?;
    let running = std::fs::metadata(format!("/proc/{}/exe", site.process("mount")?.worker()?))?;
    assert_eq!(running.ino(), program.metadata()?.ino(), "the new worker did not stay");
    Ok(())
}

fn upgrade_under_load(site: &mut Site) -> Result<()> {
    let (old, program, local) = (release()?, site.folder().join("holdfast"), tempfile::tempdir()?);
    site.init(&old.program)?;
    site.start(&SERVERS, &old.program)?;
    install(&std::fs::read(&old.program)?, &program)?;
    let at = site.mount("mount", &program, "main", "noatime")?;
    let server = Postgres::create(&at, local.path());
    server.start();
    server.run(&["pgbench", "-i", "-q", "-s", "1"])?;

    let (stop, meters, mut stalls) = (AtomicBool::new(false), <[Meter; 2]>::default(), Vec::new());
    std::thread::scope(|scope| {
        let _ended = Ended(&stop);
        scope.spawn(|| meters[0].repeat(&stop, || pgbench(&server, local.path())));
        scope.spawn(|| meters[1].repeat(&stop, || df(&at)));
        let mut done = |step: &str| {
            let (transaction, df) = (meters[0].longest()?, meters[1].longest()?);
            note(&format!("{step}: longest transaction {transaction:.0?}, longest df {df:.0?}"));
            stalls.push((transaction.max(df), step.to_owned()));
            Ok(())
        };
        done("before the upgrade")?;
        upgrade(site, &old, &mut done)
    })?;
    server.check();
    server.stop("fast")?;
    site.stop("mount")?;

    // The release can still mount the finalized cluster, and reads what the new worker wrote.
    site.mount("mount", &old.program, "main", "noatime")?;
    server.check_pages();
    site.stop("mount")?;
    site.admin(&["fsck"])?;
    stalls.retain(|(stall, _)| *stall > STALL_MAX);
    ensure!(stalls.is_empty(), "stalls of more than {STALL_MAX:?}: {stalls:?}");
    Ok(())
}

#[test]
fn an_upgrade_under_load_causes_no_error_or_stall() {
    let programs = [&PROGRAMS[..], &["ip", "nsenter", "df"]].concat();
    if can_mount("an_upgrade_under_load_causes_no_error_or_stall", &programs) {
        let mut site = Site::new().expect("a site");
        upgrade_under_load(&mut site).expect("upgraded");
    }
}
