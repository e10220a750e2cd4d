//! A host pauses and is fenced, and another writes meanwhile. The paused mount comes back with all its data, unless the
//! other host has replaced it. The cases share one pause, each on a volume of its own.

use crate::resume::SHELL;
use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, Told, can_mount};
use rustix::process::Signal;

/// The two hosts.
const PAUSED: usize = 0;
const OTHER: usize = 1;

const OPEN_LOG: &str = "(log := os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND))";
const APPEND_A: (usize, &str) = (PAUSED, "os.write(log, b'a')");
const APPEND_B: (usize, &str) = (OTHER, "os.write(log, b'b')");
const SHARE_LOG: &[(usize, &str)] =
    &[(PAUSED, OPEN_LOG), (OTHER, OPEN_LOG), APPEND_A, APPEND_B, APPEND_A, APPEND_B, APPEND_A];

struct Case {
    volume: &'static str,
    before: &'static [&'static [(usize, &'static str)]],
    /// What the other host does after the fence.
    meanwhile: &'static str,
    /// What the paused host then evaluates, and the result. `None` if it stays out.
    after: Option<(&'static str, &'static str)>,
}

const CASES: [Case; 5] = [
    Case {
        volume: "follower",
        before: &[&[
            (OTHER, OPEN_LOG),
            (PAUSED, "put('config', b'old'), (config := os.open('config', 0))"),
            (OTHER, "os.chmod('config', 0o600)"),
            (PAUSED, "(tail := os.open('log', 0))"),
            (
                PAUSED,
                "(unnamed := new('gone', b'synced')), os.unlink('gone'), os.fsync(unnamed), os.write(unnamed, b'+')",
            ),
        ]],
        meanwhile: "os.write(log, b'line'), put('next', b'new'), os.rename('next', 'config')",
        after: Some((
            "[os.pread(file, 9, 0) for file in (tail, config, unnamed)], cat('config')",
            "([b'line', b'old', b'synced+'], 'new')",
        )),
    },
    Case {
        volume: "partner",
        before: &[SHARE_LOG],
        meanwhile: "os.write(log, b'B')",
        after: Some(("os.write(log, b'A') and cat('log')", "ababaBA")),
    },
    Case {
        volume: "shells",
        before: &[
            SHARE_LOG,
            &[
                (OTHER, "os.close(log), os.mkdir('after-the-close')"),
                (PAUSED, "os.close(log), sync('.')"),
                (PAUSED, OPEN_LOG),
                APPEND_A,
            ],
        ],
        meanwhile: "os.write(os.open('log', os.O_WRONLY | os.O_APPEND), b'B')",
        after: Some(("''.join(sorted(cat('log')))", "Baaaabb")),
    },
    Case {
        volume: "standby",
        before: &[&[(PAUSED, OPEN_LOG), (OTHER, OPEN_LOG), APPEND_A, APPEND_A, APPEND_A]],
        meanwhile: "os.write(log, b'B')",
        after: None,
    },
    Case {
        volume: "stale-lock",
        before: &[&[(PAUSED, "os.close(os.open('lock', os.O_CREAT | os.O_EXCL)), sync('.')")]],
        meanwhile: "os.unlink('lock'), put('lock', b''), os.unlink('lock')",
        after: None,
    },
];

fn run(case: &Case, shell: &mut Told, line: &str) {
    assert_eq!(shell.ask(&format!("[{line}] and None")), "None", "{}: {line}", case.volume);
}

#[test]
fn a_paused_mount_comes_back_unless_it_was_replaced() {
    if !can_mount("a_paused_mount_comes_back_unless_it_was_replaced", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let options = format!("writeback_delay=120,quarantine={}", cluster.folder().join("quarantine").display());
    let mut plays = Vec::new();
    for case in &CASES {
        cluster.admin(&["volume", "create", case.volume]).expect("made");
        let wanted = Wanted { host: "client", volume: case.volume, options: &options, faults: false };
        let mounts = [(); 2].map(|()| cluster.prepare_mount_of(&wanted).expect("prepared"));
        let shells = mounts.map(|mount| {
            cluster.mounted(mount).restart().expect("mounted");
            Told::new(SHELL, cluster.mounted(mount).path())
        });
        plays.push((case, mounts[PAUSED], shells));
    }
    for (case, mount, shells) in &mut plays {
        for (host, line) in case.before.concat() {
            run(case, &mut shells[host], line);
        }
        // Reading this file takes a fence.
        run(case, &mut shells[PAUSED], "os.fsync(own := new('own', b'one')), os.write(own, b'two')");
        cluster.mounted(*mount).process().suspend().expect("stopped");
        shells[OTHER].begin("cat('own')");
    }
    for (case, mount, shells) in &mut plays {
        assert_eq!(shells[OTHER].answer(), "one", "{}", case.volume);
        run(case, &mut shells[OTHER], case.meanwhile);
        cluster.mounted(*mount).process().signal(Signal::CONT).expect("goes on");
    }
    for (case, mount, shells) in &mut plays {
        let found = [shells[PAUSED].ask("os.fsync(own)"), shells[OTHER].ask("cat('own')")];
        let wanted = if case.after.is_some() { ["None", "onetwo"] } else { ["EIO", "one"] };
        assert_eq!(found, wanted, "{}: {}", case.volume, cluster.mounted(*mount).process().log_tail());
        if let Some((line, result)) = case.after {
            assert_eq!(shells[PAUSED].ask(line), result, "{}", case.volume);
        }
    }
}
