//! `holdfast top` shows what a mount does, and a mount says what it is waiting for.

use anyhow::{Context, ensure};
use holdfast_tests::command::{holdfast, quote, run, shell};
use holdfast_tests::process::{Process, field};
use holdfast_tests::{Cluster, Ended, Options, can_mount, metrics, until};
use rustix::process::Signal;
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// Runs a line of shell in which `top` reports on `at`, and `$TOP` is that command without its path.
fn script(at: &Path, line: &str) -> String {
    // The program is passed as a descriptor, because another user may not reach its path.
    let program = quote(holdfast().expect("built"));
    let top = format!("exec 3<{program}; export TOP='/proc/self/fd/3 top -i 300ms' AT={}", quote(at));
    shell(&format!("{top}; top() {{ $TOP \"$AT\" \"$@\"; }}; {line}"), LIMIT).expect("it succeeds")
}

fn report(at: &Path, line: &str) -> Value {
    serde_json::from_str(&script(at, line)).expect("one object")
}

/// Waits until the mount's log, `top` and `/readyz` all say that it waits for `what`.
fn waits_for(cluster: &mut Cluster, mount: usize, what: &str) {
    let mount = cluster.mounted(mount);
    until(what, LIMIT, || {
        let log = mount.process().log();
        ensure!(log.lines().any(|line| line.contains("waiting for the cluster") && line.contains(what)), "{log}");
        let shown = script(mount.path(), "top -n 1");
        ensure!(shown.lines().any(|line| line.starts_with("WAITING") && line.contains(what)), "{shown}");
        let ready = metrics::get(field(mount.ready_line(), "telemetry").context("an address")?, "/readyz")?;
        ensure!(ready.starts_with("HTTP/1.1 503"), "{ready}");
        Ok(())
    })
    .expect("the mount says so");
}

fn waits_for_nothing(at: &Path) {
    until("the end of the wait", LIMIT, || {
        let report = report(at, "top -n 1 --json");
        ensure!(report["waiting_for"] == Value::Array(Vec::new()), "{report}");
        Ok(())
    })
    .expect("it ends");
}

#[test]
fn top_shows_the_busiest_files_to_those_who_may_see_them() {
    if !can_mount("top::top_shows_the_busiest_files_to_those_who_may_see_them", &["setpriv", "unshare", "script"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(1), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    std::fs::create_dir(at.join("old")).expect("made");
    let [busy, quiet] =
        ["old/secret\n\x1b[2J", "quiet"].map(|name| std::fs::File::create(at.join(name)).expect("made"));
    std::fs::rename(at.join("old"), at.join("new")).expect("renamed");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Ended(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                quiet.write_all_at(b"x", 0).and_then(|()| busy.write_all_at(&[7; 65_536], 0)).expect("written");
                busy.sync_data().expect("synced");
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        let seen = until("a report with both files", LIMIT, || {
            let seen = report(&at, "top -n 1 --json");
            ensure!(seen["files"][1]["requests"].as_u64() > Some(2), "{seen}");
            Ok(seen)
        });
        let seen = seen.expect("reported");
        assert_eq!([&seen["files"][0]["path"], &seen["files"][1]["path"]], ["/new/secret\n\x1b[2J", "/quiet"]);
        let of = |name: &str| seen["operations"].as_array().into_iter().flatten().find(|row| row["operation"] == name);
        let (writes, syncs) = (of("write").expect("writes"), of("fsync").expect("syncs"));
        assert!(writes["bytes"] == seen["written_bytes"] && writes["bytes"].as_u64() > Some(65_536), "{seen}");
        assert!(writes["cache_hits"].as_u64() > Some(0) && syncs["cache_hits"] == 0, "{seen}");
        assert!(syncs["mean_us"].as_u64() > Some(0) && syncs["max_us"].as_u64() >= syncs["mean_us"].as_u64(), "{seen}");

        // In a pipe it prints plain text, and ends when its reader does.
        let piped = script(&at, "top | head -n 30");
        assert!(piped.contains(r"/new/secret\n\u{1b}[2J") && !piped.contains('\x1b'), "{piped}");
        let terminal = script(&at, "TERM=xterm script -qec '$TOP \"$AT\" -n 2' /dev/null");
        assert_eq!((terminal.matches("\x1b[H").count(), terminal.matches("\x1b[2J").count()), (2, 0), "{terminal}");

        let other_user = "setpriv --reuid=65534 --regid=65534 --clear-groups $TOP \"$AT\" -n 1 --json";
        let container = "unshare -m sh -ec 'mkdir $AT.part; mount --bind $AT/new $AT.part; umount -l $AT; $TOP $AT.part -n 1 --json'";
        for watcher in [other_user, container] {
            let seen = report(&at, watcher);
            assert!(
                seen["files"].is_null() && seen["volume"] == "main" && !seen.to_string().contains("secret"),
                "{seen}"
            );
        }
    });
    drop((busy, quiet));

    let top = |path: &Path| {
        run(std::process::Command::new(holdfast().expect("built")).arg("top").arg(path), LIMIT).expect("ends")
    };
    let refused = top(cluster.folder());
    assert!(!refused.success && refused.stderr.contains("is not on a Holdfast volume"), "{refused:?}");
    let worker = cluster.mounted(mount).process().worker().expect("a worker");
    shell(&format!("kill -STOP {worker}"), LIMIT).expect("stopped");
    let silent = top(&at);
    shell(&format!("kill -CONT {worker}"), LIMIT).expect("continued");
    assert!(!silent.success && silent.stderr.contains("has not answered"), "{silent:?}");
    // It outlives a worker, and ends with the mount.
    let lines = format!(
        "top --json | {{ read -r a; kill -9 {worker}; read -r a; read -r a; read -r a; umount \"$AT\"; cat; echo $a; }}"
    );
    assert!(script(&at, &lines).contains("\"volume\":\"main\""));
}

#[test]
fn a_mount_says_what_it_is_waiting_for() {
    if !can_mount("top::a_mount_says_what_it_is_waiting_for", &[]) {
        return;
    }
    let mut cluster =
        Cluster::prepare(&Options { metadata: 1, groups: Some(1), ..Options::default() }).expect("prepared");

    // A background mount says it on the terminal, before the cluster has started.
    let (early, folder) = (cluster.folder().join("early"), cluster.folder().to_path_buf());
    std::fs::create_dir(&early).expect("made");
    cluster.janitor().promise(&format!("umount -l {}", quote(&early))).expect("promised");
    let words = [
        holdfast().expect("built"),
        "mount".into(),
        "--background".into(),
        "--cluster".into(),
        cluster.file(),
        "main".into(),
        early.clone(),
    ];
    let words = words.map(|word| word.to_string_lossy().into_owned()).to_vec();
    let mut background = Process::new("background", words, &folder.join("background.log"), cluster.janitor());
    background.set_variable("XDG_STATE_HOME", &folder.to_string_lossy());
    background.start().expect("started");
    let says =
        |what: &str| until(what, LIMIT, || background.log().contains(what).then_some(()).context(background.log()));
    let for_a_leader = says("a metadata leader: metadata-1 ");
    cluster.server("metadata-1").expect("there").start().expect("started");
    let for_the_pool = says("not all storage nodes have registered");
    (1..=3).for_each(|n| cluster.restart(&format!("storage-{n}")).expect("started"));
    background.wait_ready(LIMIT).expect("mounted");
    shell(&format!("umount {}", quote(&early)), LIMIT).expect("unmounts");
    for_a_leader.and(for_the_pool).expect("it has said so");

    let mount = cluster.mount_on("client", "dirsync").expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    cluster.wait_at_rest(LIMIT).expect("every replica is in sync");
    (2..=3).for_each(|n| cluster.server(&format!("storage-{n}")).and_then(Process::kill).expect("killed"));
    // In another process: every child of this one would close the file, and wait.
    let write = format!("dd if=/dev/zero of={} count=1 conv=fsync", quote(at.join("f")));
    let writer = std::thread::spawn(move || shell(&write, 4 * LIMIT));
    waits_for(&mut cluster, mount, "storage-2, storage-3, which are down");
    (2..=3).for_each(|n| cluster.restart(&format!("storage-{n}")).expect("started"));
    writer.join().expect("no panic").expect("the write completes");
    let log = cluster.mounted(mount).process().log();
    assert!(log.contains("slow call operation=\"fsync\" server=storage-"), "{log}");
    assert!(!log.contains("slow call operation=\"fsync\" server=storage-1"), "the survivor is not the cause: {log}");
    waits_for_nothing(&at);

    cluster.server("metadata-1").expect("there").suspend().expect("stands still");
    let directory = at.join("d");
    let writer = std::thread::spawn(move || std::fs::create_dir(directory));
    waits_for(&mut cluster, mount, "metadata-1");
    cluster.server("metadata-1").expect("there").signal(Signal::CONT).expect("goes on");
    writer.join().expect("no panic").expect("the create completes");
    waits_for_nothing(&at);
    cluster.mounted(mount).unmount().expect("unmounts");
}
