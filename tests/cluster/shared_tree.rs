//! On a shared volume a warm tree is served from the cache, and another mount's changes are visible at once.

use crate::telemetry::{get, value};
use holdfast_tests::command::{quote, shell};
use holdfast_tests::process::field;
use holdfast_tests::{Cluster, Options, can_mount, note};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(120);
const PER_DIRECTORY: u64 = 100;
/// The number of changes that are verified from the other mount.
const CHANGES: u64 = 120;

/// Lists a tree and stats each entry, as `find -ls` does. Returns the number of entries.
fn walk(at: &Path) -> u64 {
    // The other mount may have removed the entry since the listing.
    let there = |error: std::io::Error| assert_eq!(error.kind(), ErrorKind::NotFound, "{}: {error}", at.display());
    let mut count = 0;
    for entry in std::fs::read_dir(at).map_err(there).into_iter().flatten() {
        let Ok(path) = entry.map(|entry| entry.path()).map_err(there) else { break };
        match std::fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() => count += 1 + walk(&path),
            Ok(_) => count += 1,
            Err(error) => there(error),
        }
    }
    count
}

/// Messages that a mount has sent to metadata servers.
fn messages(telemetry: &str) -> f64 {
    let metrics = get(telemetry, "/metrics").expect("answers");
    value(&metrics, "holdfast_client_message_seconds_count{peer=\"metadata\"}")
}

/// Makes one change through a mount, and checks that the other mount shows it as soon as the call returns.
fn change(here: &Path, there: &Path, n: u64) {
    let name = format!("d{}/c{n}", n % 3);
    let (mine, theirs) = (here.join(&name), there.join(&name));
    let moved = format!("d{}/m{n}", (n + 1) % 3);
    match n % 8 {
        0 => {
            assert_eq!(std::fs::read(&theirs).expect_err("not there yet").kind(), ErrorKind::NotFound);
            std::fs::write(&mine, format!("first {n}")).expect("written");
            assert_eq!(std::fs::read(&theirs).expect("there"), format!("first {n}").as_bytes());
        }
        1 => {
            std::fs::write(&mine, vec![1; 5000]).expect("written");
            assert_eq!(std::fs::metadata(&theirs).expect("there").len(), 5000);
            std::fs::write(&mine, b"x").expect("written");
            assert_eq!(std::fs::read(&theirs).expect("there"), b"x");
        }
        2 => {
            let mode = 0o600 + (n as u32 & 0o7);
            std::fs::write(&mine, b"").expect("written");
            std::fs::metadata(&theirs).expect("there");
            std::fs::set_permissions(&mine, std::fs::Permissions::from_mode(mode)).expect("changed");
            assert_eq!(std::fs::metadata(&theirs).expect("there").mode() & 0o777, mode);
        }
        3 => {
            std::fs::write(&mine, b"moves").expect("written");
            assert!(std::fs::metadata(there.join(&moved)).is_err());
            std::fs::rename(&mine, here.join(&moved)).expect("renamed");
            assert_eq!(std::fs::metadata(&theirs).expect_err("gone").kind(), ErrorKind::NotFound);
            assert_eq!(std::fs::read(there.join(&moved)).expect("there"), b"moves");
            std::fs::remove_file(here.join(&moved)).expect("removed");
            assert_eq!(std::fs::metadata(there.join(&moved)).expect_err("gone").kind(), ErrorKind::NotFound);
        }
        4 => {
            std::fs::create_dir(&mine).expect("made");
            assert_eq!(std::fs::read_dir(&theirs).expect("there").count(), 0);
            std::fs::write(mine.join("a"), b"").expect("written");
            assert_eq!(std::fs::read_dir(&theirs).expect("there").count(), 1);
            std::fs::remove_dir_all(&mine).expect("removed");
            assert!(!theirs.exists());
        }
        5 => {
            symlink("here", &mine).expect("made");
            assert_eq!(std::fs::read_link(&theirs).expect("there"), Path::new("here"));
            std::fs::remove_file(&mine).expect("removed");
            symlink("there", &mine).expect("made");
            assert_eq!(std::fs::read_link(&theirs).expect("there"), Path::new("there"));
            std::fs::remove_file(&mine).expect("removed");
        }
        6 => {
            std::fs::write(&mine, b"linked").expect("written");
            assert_eq!(std::fs::metadata(&theirs).expect("there").nlink(), 1);
            std::fs::hard_link(&mine, here.join(&moved)).expect("linked");
            assert_eq!(std::fs::metadata(&theirs).expect("there").nlink(), 2);
            std::fs::remove_file(here.join(&moved)).expect("removed");
            assert_eq!(std::fs::metadata(&theirs).expect("there").nlink(), 1);
        }
        _ => {
            std::fs::write(&mine, b"goes").expect("written");
            assert!(theirs.exists());
            std::fs::remove_file(&mine).expect("removed");
            assert!(!theirs.exists());
        }
    }
}

#[test]
fn walks_with_and_without_attributes_show_the_other_hosts_changes() {
    if !can_mount("shared_tree::walks_with_and_without_attributes_show_the_other_hosts_changes", &["find"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let (first, second) = (cluster.mount().expect("mounted"), cluster.mount().expect("mounted"));
    let [here, there] = [first, second].map(|mount| quote(cluster.mounted(mount).path()));
    let run = |within: &str, line: &str| shell(&format!("cd {within} && {line}"), LIMIT).expect("it succeeds");
    run(&here, "for d in $(seq 40); do mkdir -p $d/below; (cd $d/below; touch $(seq $((d * 3)))); done");
    for (change, test) in [("true", ""), ("find -name 7 -type f -exec chmod 600 {} +", "-perm 600"), ("rm -r 3*", "")] {
        run(&here, change);
        for line in ["find | sort".into(), format!("find {test} -printf '%p %m %s\\n' | sort")] {
            assert_eq!(run(&there, &line), run(&here, &line), "{line}");
        }
    }
    cluster.mounted(second).unmount().expect("unmounts");
    cluster.mounted(first).unmount().expect("unmounts");
}

#[test]
fn a_warm_tree_is_cached_and_stays_coherent() {
    if !can_mount("shared_tree::a_warm_tree_is_cached_and_stays_coherent", &[]) {
        return;
    }
    let files = if holdfast_tests::report::long() { 100_000 } else { 3_000 };
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let (first, second) = (cluster.mount().expect("mounted"), cluster.mount().expect("mounted"));
    let here = cluster.mounted(first).path().to_path_buf();
    let there = cluster.mounted(second).path().to_path_buf();
    for directory in 0..files / PER_DIRECTORY {
        let path = here.join(format!("d{directory}"));
        std::fs::create_dir(&path).expect("made");
        for file in 0..PER_DIRECTORY {
            std::fs::File::create(path.join(format!("f{file}"))).expect("made");
        }
    }
    let telemetry = field(cluster.mounted(second).ready_line(), "telemetry").expect("named").to_owned();
    let mut rounds = Vec::new();
    for _ in 0..3 {
        let (before, begun) = (messages(&telemetry), Instant::now());
        let entries = walk(&there);
        assert_eq!(entries, files + files / PER_DIRECTORY);
        rounds.push((messages(&telemetry) - before, begun.elapsed()));
    }
    let entries = files + files / PER_DIRECTORY;
    let told: Vec<String> = rounds
        .iter()
        .map(|(sent, took)| format!("{sent} ({:.4} for each) in {:.2} s", sent / entries as f64, took.as_secs_f64()))
        .collect();
    note(&format!(
        "{entries} entries listed and looked at beside another mount, messages to metadata servers: {}",
        told.join(", ")
    ));
    // The count includes renewals, and the leases that the leader refused during the first second.
    let (last, _) = rounds[2];
    assert!(last * 20.0 < entries as f64, "{last} messages for {entries} cached entries");

    let known = std::fs::File::open(there.join("d0/f0")).expect("open");
    let before = cluster.mounted(second).calls("get_attributes").expect("counted");
    (0..1000).for_each(|_| assert_eq!(known.metadata().expect("there").len(), 0));
    let times = cluster.mounted(second).calls("get_attributes").expect("counted") - before;
    assert!(times < 50.0, "the kernel should cache leased attributes, but asked {times} times");
    std::fs::write(here.join("d0/f0"), b"longer").expect("written");
    assert_eq!(known.metadata().expect("there").len(), 6, "the kernel is notified when a lease ends");
    drop(known);

    // The other mount keeps walking the tree, so that each change has a lease to recall.
    let done = AtomicBool::new(false);
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let walker = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                walk(&there.join("d0"));
                walk(&there.join("d1"));
            }
        });
        let changes = std::panic::catch_unwind(|| (0..CHANGES).for_each(|n| change(&here, &there, n)));
        done.store(true, Ordering::Relaxed);
        walker.join().expect("walked");
        changes.expect("all changes were visible at once");
    });
    let each = begun.elapsed() / CHANGES as u32;
    note(&format!(
        "{CHANGES} changes were seen by the other mount at once; {} ms each, with looking",
        each.as_millis()
    ));
    cluster.mounted(second).unmount().expect("unmounts");
    cluster.mounted(first).unmount().expect("unmounts");
}
