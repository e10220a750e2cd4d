//! POSIX suites on a mount. All cases must pass, and `tests/skips.toml` must list exactly the skipped ones, each with
//! its reason.
//!
//! Run them with `cargo xtask posix`, which installs the suites and names them in `$HOLDFAST_TEST_PJDFSTEST` and
//! `$HOLDFAST_TEST_FSX`.

mod browsing;
mod containers;
mod differences;
mod edges;
mod gateways;
mod handles;
mod mount_helper;
mod old_kernel;
mod oracle;
mod permissions;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_tests::command::{repository, run, shell};
use holdfast_tests::helpers::with_mount_helpers;
use holdfast_tests::{Ended, Up, can_mount, note, report, skip};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(600);
/// The timeout for all of pjdfstest beside a reading mount, where each change takes milliseconds.
const SHARED_LIMIT: Duration = Duration::from_secs(3600);
/// A long run of fsx makes half a million operations, at about 300 per second beside the other instance.
const FSX_LIMIT: Duration = Duration::from_secs(7200);

/// The line of the suite's configuration that lets cases remount.
const REMOUNT: &str = "allow_remount = true";

/// The parsed output of a pjdfstest run.
#[derive(Debug, Default)]
struct Outcome {
    passed: BTreeSet<String>,
    failed: BTreeSet<String>,
    skipped: BTreeSet<String>,
    /// The summary line. If it is missing, the run did not finish.
    summary: Option<String>,
}

impl Outcome {
    /// Merges a later run. A case that was skipped here and ran there takes that run's result.
    fn then(mut self, later: Self) -> Self {
        self.passed.extend(later.passed);
        self.failed.extend(later.failed);
        self.skipped.extend(later.skipped);
        self.skipped.retain(|case| !self.passed.contains(case) && !self.failed.contains(case));
        self
    }
}

fn sort_out(output: &str) -> Outcome {
    let mut outcome = Outcome::default();
    for line in output.lines() {
        let mut words = line.split_whitespace();
        match (words.next(), words.next(), words.next()) {
            (Some(name), Some("ok"), None) if name.contains("::") => drop(outcome.passed.insert(name.to_string())),
            (Some(name), Some("FAILED"), None) => drop(outcome.failed.insert(name.to_string())),
            (Some(name), Some("skipped"), None) => drop(outcome.skipped.insert(name.to_string())),
            (Some("Summary:"), _, _) => outcome.summary = Some(line.to_string()),
            _ => {}
        }
    }
    outcome
}

/// Cases of pjdfstest that `tests/skips.toml` lists.
fn skips_listed(file: &str) -> BTreeSet<String> {
    let file: toml::Table = file.parse().expect("TOML");
    let rows = file.get("skip").and_then(toml::Value::as_array).into_iter().flatten();
    let word = |row: &toml::Value, key: &str| row.get(key).and_then(toml::Value::as_str).unwrap_or_default().to_owned();
    rows.filter(|row| word(row, "suite") == "pjdfstest").map(|row| word(row, "name")).collect()
}

/// pjdfstest, and what it needs besides a mount.
struct Suite {
    program: OsString,
    /// A folder on another file system.
    second: TempDir,
    /// Links, and a configuration without remounts.
    folder: TempDir,
}

impl Suite {
    /// Returns `None` and skips `name` if the suite cannot run.
    fn find(name: &str) -> Option<Self> {
        if !can_mount(name, &["getfacl", "useradd"]) {
            return None;
        }
        let Some(program) = std::env::var_os("HOLDFAST_TEST_PJDFSTEST") else {
            skip(name, "pjdfstest is not installed (cargo xtask posix --long installs it)");
            return None;
        };
        // The suite switches between two users. Debian provides one, and the test creates the other.
        shell(
            "id tests >/dev/null 2>&1 || useradd --system --user-group --no-create-home --shell /usr/sbin/nologin tests || id tests",
            LIMIT,
        )
        .expect("user");
        let [second, folder] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let text = std::fs::read_to_string(Self::config()).expect("readable");
        std::fs::write(folder.path().join("others.toml"), text.replace(REMOUNT, "allow_remount = false"))
            .expect("writable");
        Some(Self { program, second, folder })
    }

    fn config() -> PathBuf {
        repository().join("tests/posix/pjdfstest.toml")
    }

    /// Runs the cases whose names contain one of the words, or all cases if none is given.
    fn run(&self, up: &Up, config: &Path, cases: &[&str], limit: Duration) -> Outcome {
        // Some cases remount the volume read-only and back: mount(8) needs its helper for that.
        let mut command = with_mount_helpers(self.folder.path(), Path::new(&self.program)).expect("links");
        command.arg("-c").arg(config).arg("-p").arg(up.mount()).arg("-s").arg(self.second.path()).args(cases);
        let said = run(command.env("NO_COLOR", "1").env("RUST_BACKTRACE", "0"), limit).expect("runs to completion");
        let outcome = sort_out(&said.stdout);
        assert!(outcome.summary.is_some(), "no summary:\n{}{}", said.stdout, said.stderr);
        if !outcome.failed.is_empty() {
            println!("{}", said.stdout);
        }
        outcome
    }

    /// Runs cases with remounts disabled.
    fn run_others(&self, up: &Up, cases: &[&str], limit: Duration) -> Outcome {
        self.run(up, &self.folder.path().join("others.toml"), cases, limit)
    }
}

#[test]
fn pjdfstest_passes_and_skips_what_is_listed() {
    let Some(suite) = Suite::find("pjdfstest_passes_and_skips_what_is_listed") else { return };
    let up = Up::start(&[]).expect("up is ready");
    // Cases that remount get their own process. Other cases leave files open for writing, which blocks a remount on a
    // local disk too.
    let outcome = suite.run_others(&up, &[], LIMIT).then(suite.run(&up, &Suite::config(), &["erofs"], LIMIT));
    note(&format!(
        "pjdfstest: {} passed, {} failed, {} skipped",
        outcome.passed.len(),
        outcome.failed.len(),
        outcome.skipped.len()
    ));
    assert!(outcome.passed.len() > 200, "hardly anything ran: {outcome:?}");
    let text = std::fs::read_to_string(repository().join("tests/skips.toml")).expect("readable");
    assert_eq!(outcome.skipped, skips_listed(&text), "tests/skips.toml names what is skipped, and why");
    assert_eq!(outcome.failed, BTreeSet::new());
}

/// Reads the names, attributes and first bytes of all current files. Returns the number of files and directories.
fn read_all(at: &Path) -> u64 {
    let mut count = 0;
    for path in std::fs::read_dir(at).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let Ok(found) = std::fs::symlink_metadata(&path) else { continue };
        count += 1;
        if found.is_dir() {
            count += read_all(&path);
        } else if found.is_file() {
            // The file may have been replaced by a pipe that has no writer.
            let flags = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
            let file = OpenOptions::new().read(true).custom_flags(flags).open(&path);
            // It may also be gone.
            let _ = file.and_then(|file| file.take(1 << 16).read_to_end(&mut Vec::new()));
        }
    }
    count
}

/// Another host that constantly reads the tree changes no result. A long run tries all cases, and a short run those of
/// a few calls.
#[test]
fn pjdfstest_passes_while_another_mount_reads_the_tree() {
    let Some(suite) = Suite::find("pjdfstest_passes_while_another_mount_reads_the_tree") else { return };
    let up = Up::start(&[]).expect("up is ready");
    // Some cases check the access time.
    let mut again = up.mount_again("noatime").expect("mounted");
    let (at, over) = (again.path().to_path_buf(), AtomicBool::new(false));
    let (outcome, seen) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut seen = 0;
            while !over.load(Ordering::Relaxed) {
                seen += read_all(&at);
            }
            seen
        });
        let ended = Ended(&over);
        let outcome = if report::long() {
            suite.run_others(&up, &[], SHARED_LIMIT)
        } else {
            suite.run_others(&up, &["unlink"], LIMIT).then(suite.run_others(&up, &["truncate"], LIMIT))
        };
        drop(ended);
        (outcome, reader.join().expect("it reads"))
    });
    note(&format!("pjdfstest beside a reader: {} passed, {seen} files and directories read", outcome.passed.len()));
    assert_eq!(outcome.failed, BTreeSet::new());
    assert!(outcome.passed.len() > if report::long() { 200 } else { 10 }, "hardly anything ran: {outcome:?}");
    assert!(seen > 10, "hardly anything was read");
    again.unmount().expect("unmounts");
}

/// The file system exerciser: random operations on one file, each read compared with what was written.
#[test]
fn fsx_finds_no_corruption() {
    let name = "fsx_finds_no_corruption";
    if !can_mount(name, &[]) {
        return;
    }
    let Some(program) = std::env::var_os("HOLDFAST_TEST_FSX") else {
        skip(name, "fsx is not installed (cargo xtask posix installs it)");
        return;
    };
    let up = Up::start(&[]).expect("up is ready");
    let kept = tempfile::tempdir().expect("a folder for what fsx leaves after a failure");
    let (seeds, operations) = if report::long() { (2, "500000") } else { (2, "4000") };
    let mount = up.mount();
    let exercise = |seed: u64| {
        let mut command = Command::new(&program);
        command.arg("-f").arg(repository().join("tests/posix/fsx.toml")).args([
            "-N",
            operations,
            "-S",
            &seed.to_string(),
        ]);
        command.arg("-P").arg(kept.path()).arg(mount.join(format!("fsx-{seed}")));
        let said = run(&mut command, FSX_LIMIT).expect("ends");
        let whole = said.success && said.stdout.contains("All operations completed");
        assert!(whole, "seed {seed}:\n{}{}", said.stdout, said.stderr);
    };
    // Run them concurrently, each on its own file, since they mostly wait for disks.
    std::thread::scope(|scope| (1..=seeds).for_each(|seed| drop(scope.spawn(move || exercise(seed)))));
    note(&format!("fsx: {seeds} seeds of {operations} operations agreed"));
}

#[test]
fn pjdfstest_output_is_parsed() {
    let outcome = sort_out(
        "chmod::errno::a    ok\nchmod::b  FAILED\n\tassertion failed: ok\nopen::c   skipped\n\trequires features: x\n\nSummary: 1 failed, 1 skipped, 1 passed, 0 expected failures, 3 total\n",
    );
    assert_eq!((outcome.passed.len(), outcome.failed.len(), outcome.skipped.len()), (1, 1, 1));
    let later = sort_out("open::c   ok\nopen::d  skipped\n");
    assert_eq!(
        Vec::from_iter(outcome.then(later).skipped),
        ["open::d"],
        "a case that ran later does not count as skipped"
    );
    let outcome = sort_out("chmod::b  FAILED\n\nSummary: 1 failed\n");
    assert!(outcome.summary.is_some() && outcome.failed.contains("chmod::b"));
    let file = "[[skip]]\nsuite = \"pjdfstest\"\nname = \"chmod::b\"\n[[skip]]\nname = \"ours::c\"\nreason = \"x\"\n";
    assert_eq!(skips_listed(file), outcome.failed, "and no others");
    assert_eq!(skips_listed("# nothing\n"), BTreeSet::new());
}
