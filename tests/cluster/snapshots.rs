//! Snapshots, clones and rollbacks, as an operator uses them.

use anyhow::ensure;
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::report::long;
use holdfast_tests::{Ended, Options, bound, can_mount, note, until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(90);

/// Makes a tree with every kind of row, and with files that span chunks.
const BUILD: &str = r#"mkdir -p tree/a/b tree/empty; cd tree
head -c 5000000 /dev/urandom > big; cp big cut; cp big punched; echo small > a/b/small; echo gone > gone
ln a/b/small link; ln -s a/b/small symlink; mkfifo fifo; chown 7:8 gone; chmod 4750 gone; touch -d 2001-02-03 a
truncate -s 20M sparse; echo end >> sparse
python3 -c 'import os; os.setxattr("big", "user.kept", b"1"); os.setxattr("a", "user.removed", b"2")'"#;
/// Changes all of it.
const CHANGE: &str = r#"cd tree
head -c 9000 /dev/urandom | dd of=big bs=1000 seek=4190 conv=notrunc status=none; echo more >> link
truncate -s 1000 cut; truncate -s 4500000 cut; fallocate -p -o 8192 -l 4300000 punched
echo x | dd of=sparse bs=1M seek=9 conv=notrunc status=none
rm gone symlink; ln -s elsewhere symlink; mv a/b moved; rmdir empty; ln big link-2; chmod 600 fifo; mktemp -p .
python3 -c 'import os; os.setxattr("big", "user.kept", b"3"); os.removexattr("a", "user.removed")'"#;
/// Prints all that a user can see of it.
const SHOW: &str = r#"cd tree; find . -printf '%p %y %m %U:%G %n %s %b %T@ %i %l\n' | sort
find . -type f -exec md5sum {} + | sort
python3 -c 'import os; print([(n, os.getxattr(f, n)) for f in ("big", "a") for n in os.listxattr(f)])'"#;

fn assert_clean(lab: &Lab) {
    assert_eq!(lab.json("fsck")["clean"], true);
    lab.scrub().expect("a clean scrub");
}

#[test]
fn a_snapshot_keeps_its_contents_whatever_happens_to_its_volume_and_its_cluster() {
    if !can_mount(
        "snapshots::a_snapshot_keeps_its_contents_whatever_happens_to_its_volume_and_its_cluster",
        &["python3"],
    ) {
        return;
    }
    let mut lab = Lab::start(1, 4);
    lab.run("volume create db --bytes 1GiB --open single-writer");
    let (live, _) = lab.attach("db", "");
    lab.script(live, BUILD);
    let first = lab.script(live, &format!("sync -f .; {SHOW}"));
    lab.run("snapshot create db first");
    lab.script(live, CHANGE);
    let second = lab.script(live, &format!("sync -f .; {SHOW}"));
    assert_ne!(first, second);
    assert_eq!(lab.json("snapshot create db@second")["name"], "second");
    assert_eq!(lab.within("db@first", SHOW), first);

    let clone = lab.json("volume create copy --from db@first --inodes 500");
    assert_eq!([&clone["bytes_limit"], &clone["inodes_limit"]], [1 << 30, 500]);
    assert_eq!(clone["open"], "single-writer");
    assert_eq!(lab.within("copy", SHOW), first);
    lab.within("copy", CHANGE);
    let cloned = lab.within("copy", SHOW);
    assert_ne!(cloned, first);
    assert_eq!(lab.script(live, SHOW), second);

    lab.script(live, "rm -r tree");
    lab.refuses("volume rollback db first", "it is mounted at");
    lab.detach(live);
    lab.run("volume rollback db first");
    assert_eq!(lab.within("db", SHOW), first);
    lab.within("db", CHANGE);
    assert_eq!(lab.column("snapshot list db", "name"), ["first", "second"], "later snapshots stay");
    lab.run("volume rollback db@second");
    let events = lab.run("events");
    assert!(
        ["snapshot_created", "volume_rolled_back", "from db@first"].iter().all(|text| events.contains(text)),
        "{events}"
    );
    assert_clean(&lab);

    lab.servers().iter_mut().for_each(|server| server.kill().expect("killed"));
    lab.start_all().expect("restarted");
    // Each group gets a new replica on the way, or had none on either node.
    lab.server("storage-1").and_then(|node| node.kill()).expect("killed");
    lab.run("storage remove 1 --wait");
    lab.forget("storage-1");
    lab.wait_healthy(LIMIT).expect("rebuilt");
    assert_clean(&lab);
    lab.server("storage-2").and_then(|node| node.kill()).expect("killed");
    for (name, expected) in [("db@first", &first), ("db@second", &second), ("db", &second), ("copy", &cloned)] {
        assert_eq!(&lab.within(name, SHOW), expected, "{name}");
    }
}

#[test]
fn a_snapshot_is_one_instant_across_hosts_and_has_their_buffered_writes() {
    if !can_mount("snapshots::a_snapshot_is_one_instant_across_hosts_and_has_their_buffered_writes", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let hosts = [0, 1].map(|_| lab.attach("main", "writeback_delay=60s").1);
    let create =
        |name: &str| [0, 1].map(|host| File::create(hosts[host].join(format!("{name}-{host}"))).expect("created"));
    let (mut buffered, counters) = (create("buffered"), create("counter"));
    let (count, ended, mut least) = (AtomicU64::new(0), AtomicBool::new(false), Vec::new());
    std::thread::scope(|scope| {
        let _ended = Ended(&ended);
        scope.spawn(|| {
            for next in (1u64..).take_while(|_| !ended.load(Ordering::Relaxed)) {
                counters
                    .iter()
                    .for_each(|file| file.write_all_at(format!("{next:12} ").as_bytes(), 0).expect("written"));
                count.store(next, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        for round in 0..if long() { 30 } else { 3 } {
            buffered.iter_mut().for_each(|file| file.write_all(b"x").expect("written"));
            least.push(count.load(Ordering::Relaxed));
            lab.run(&format!("snapshot create main {round}"));
        }
    });
    for (round, least) in least.into_iter().enumerate() {
        let said = lab.within(&format!("main@{round}"), "stat -c %s buffered-0 buffered-1; cat counter-0 counter-1");
        let mut found: Vec<u64> = said.split_whitespace().map(|word| word.parse().expect("a number")).collect();
        found.resize(4, 0);
        assert_eq!(found[..2], [round as u64 + 1; 2], "the buffered writes of round {round}");
        assert!(
            found[3] >= least && (found[3]..=found[3] + 1).contains(&found[2]),
            "round {round}: {found:?}, {least}"
        );
    }
}

#[test]
fn a_snapshot_goes_without_frozen_hosts_which_lose_nothing() {
    if !can_mount("snapshots::a_snapshot_goes_without_frozen_hosts_which_lose_nothing", &["python3"]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let (idle, _) = lab.attach("main", "");
    let idle_session = lab.json("sessions")[0]["id"].clone();
    let (writer, path) = lab.attach("main", "writeback_delay=60s");
    // A shell would flush the file each time it closes a copy of the descriptor.
    let script = "import os; f = os.open('file', os.O_WRONLY | os.O_CREAT); os.write(f, b'synced\\n'); os.fsync(f); \
                  os.write(f, b'buffered\\n'); os.write(1, b'ready\\n'); os.read(0, 1); os.fsync(f)";
    let mut holder = std::process::Command::new("python3")
        .args(["-c", script])
        .current_dir(&path)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("started");
    std::io::Read::read_exact(holder.stdout.as_mut().expect("piped"), &mut [0; 6]).expect("ready");
    for mount in [idle, writer] {
        lab.mounted(mount).process().suspend().expect("frozen");
    }
    lab.refuses("snapshot create main s", "--fence-silent");
    let taken = lab.json("snapshot create main s --fence-silent");
    let lacking = taken["lacks_writes_of"].as_str().expect("a mark");
    assert!(lacking.contains(&*path.to_string_lossy()) && lacking.matches("session").count() == 1, "{lacking}");
    assert!(lab.run("snapshot list --quick").contains("lacks the unflushed writes of"));
    assert_eq!(lab.within("main@s", "cat file"), "synced\n");
    lab.run("schedule set main --snapshots hourly=1");
    until("a scheduled snapshot", LIMIT, || {
        ensure!(lab.json("snapshot list --quick")[1]["lacks_writes_of"] == lacking);
        Ok(())
    })
    .expect("in time");

    for mount in [idle, writer] {
        lab.mounted(mount).process().signal(Signal::CONT).expect("thawed");
    }
    drop(holder.stdin.take());
    assert!(holder.wait().expect("ended").success(), "the resumed mount syncs");
    assert_eq!(lab.script(idle, "echo idle >> file; cat file"), "synced\nbuffered\nidle\n");
    assert_eq!(lab.json("sessions")[0]["id"], idle_session);
    assert_eq!(lab.within("main@s", "cat file"), "synced\n");
}

#[test]
fn a_frozen_mount_fails_the_snapshot_by_name_and_is_not_fenced() {
    if !can_mount("snapshots::a_frozen_mount_fails_the_snapshot_by_name_and_is_not_fenced", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let (frozen, path) = lab.attach("main", "writeback_delay=60s");
    let mut file = File::create(path.join("file")).expect("created");
    file.write_all(b"before").expect("written");
    let session = lab.json("sessions")[0]["id"].clone();
    // A child of this process would wait for the frozen mount when it closes the inherited file.
    drop(file);
    lab.mounted(frozen).process().suspend().expect("frozen");
    lab.refuses("snapshot create main s", &path.to_string_lossy());
    assert_eq!(lab.json("snapshot list"), serde_json::json!([]));
    lab.mounted(frozen).process().signal(Signal::CONT).expect("thawed");
    lab.script(frozen, "echo ' after' >> file");
    lab.run("snapshot create main s");
    assert_eq!(lab.json("sessions")[0]["id"], session);
    assert_eq!(lab.within("main@s", "cat file"), "before after\n");
}

#[test]
fn source_snapshot_and_clone_can_be_deleted_in_any_order_and_all_space_comes_back() {
    if !can_mount("snapshots::source_snapshot_and_clone_can_be_deleted_in_any_order_and_all_space_comes_back", &[]) {
        return;
    }
    const SUM: &str = "cat * | md5sum";
    let write =
        |file: &str| format!("dd if=/dev/urandom of={file} bs=256K count=1 seek=1 conv=notrunc status=none; {SUM}");
    let mut lab = Lab::start(1, 1);
    let mut families = Vec::new();
    for (n, order) in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]].into_iter().enumerate() {
        let names = [format!("v{n}"), format!("v{n}@s"), format!("c{n}")];
        lab.run(&format!("volume create v{n}"));
        let (live, _) = lab.attach(&names[0], "");
        let taken = lab.script(live, &format!("for f in a b c d; do head -c 1M /dev/urandom > $f; done; {SUM}"));
        lab.run(&format!("snapshot create v{n} s"));
        lab.run(&format!("volume create c{n} --from v{n}@s"));
        let sums = [
            lab.script(live, &format!("rm a b; {}", write("d"))),
            taken,
            lab.within(&names[2], &format!("rm a c; {}", write("d"))),
        ];
        lab.detach(live);
        families.push(order.map(|member| (member == 1, names[member].clone(), sums[member].clone())));
    }
    // Only the snapshot has `a`, and the part of `d` that both others have overwritten.
    until("the space that a snapshot alone holds", LIMIT, || {
        let listed = lab.json("snapshot list v0");
        ensure!(
            listed[0]["bytes_exclusive"] == (1 << 20) + (256 << 10)
                && listed[0]["bytes_used"].as_u64() >= Some(4 << 20),
            "{listed}"
        );
        Ok(())
    })
    .expect("measured");
    for step in 0..3 {
        for (is_snapshot, name, _) in families.iter().map(|members| &members[step]) {
            lab.run(&if *is_snapshot {
                format!("snapshot delete {name}")
            } else {
                format!("volume delete {name} --now")
            });
        }
        assert_eq!(lab.json("fsck")["clean"], true);
        for (_, name, sum) in families.iter().flat_map(|members| &members[step + 1..]) {
            assert_eq!(&lab.within(name, SUM), sum, "{name} after step {step}");
        }
    }
    let telemetry = holdfast_tests::metrics::address(lab.folder(), "metadata-1").expect("configured");
    until("all space to come back", LIMIT, || {
        let metrics = holdfast_tests::metrics::get(&telemetry, "/metrics")?;
        let used = holdfast_tests::metrics::value(&metrics, "holdfast_cluster_disk_used_bytes{node=\"1\",disk=\"1\"}")?;
        ensure!(used < 1e6 && lab.json("fsck --quick")["chunks"] == 0, "{used} bytes are used");
        Ok(())
    })
    .expect("in time");
}

#[test]
fn snapshots_are_mounted_read_only_and_commands_explain_their_refusals() {
    if !can_mount("snapshots::snapshots_are_mounted_read_only_and_commands_explain_their_refusals", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    lab.within("main", "echo old > file");
    lab.run("snapshot create main s");
    let (snapshot, path) = lab.attach("main@s", "rw");
    let refused =
        "for c in 'touch new' 'rm file' 'chmod 0 file' 'truncate -s 0 file'; do (! $c 2>&1) | grep -c Read-only; done";
    assert_eq!(lab.script(snapshot, &format!("findmnt -no OPTIONS . | cut -c -3; {refused}")), "ro,\n1\n1\n1\n1\n");
    let worker = lab.mounted(snapshot).process().worker().expect("a worker");
    kill_process(Pid::from_raw(worker).expect("a pid"), Signal::KILL).expect("killed");
    let remount = format!("{} holdfast:main@s {} -o remount,rw", quote(holdfast().expect("built")), quote(&path));
    assert_eq!(lab.script(snapshot, &format!("cat file; {remount}; {refused}")), "old\n1\n1\n1\n1\n");
    assert_eq!(lab.column("sessions --volume main@s", "volume"), ["main@s"]);
    assert!(lab.run("leases main@s:/file").contains("volume main@s"));
    for (line, text) in [
        ("snapshot delete main s", &*path.to_string_lossy()),
        ("snapshot create main s", "exists"),
        ("snapshot create main a/b", "cannot name a snapshot"),
        ("snapshot create main", "VOLUME@NAME"),
        ("snapshot create none s", "there is no volume"),
        ("snapshot list none", "there is no volume"),
        ("snapshot delete main none", "there is no snapshot"),
        ("volume create new --from main", "VOLUME@NAME"),
        ("volume create main --from main@s", "exists"),
        ("volume delete main@s", "snapshot delete"),
    ] {
        lab.refuses(line, text);
    }
    lab.detach(snapshot);

    // Release 0.1.0 allowed such names.
    lab.run("volume create mail@host");
    lab.within("mail@host", "echo plain > file");
    lab.run("snapshot create mail@host s");
    assert_eq!(lab.within("mail@host@s", "cat file"), "plain\n");
    lab.refuses("volume create main@s", "exists");
    lab.run("volume delete mail@host");
    lab.run("volume undelete mail@host --as renamed");
    assert_eq!(lab.column("snapshot list renamed", "volume"), ["mail@host"]);
    assert_eq!(lab.json("volume rollback mail@host@s")["name"], "renamed");

    let out = lab.folder().join("observer");
    lab.run(&format!("credential create watcher --role observer --out {}", out.display()));
    let observer = format!("{} admin --cluster {}", quote(holdfast().expect("built")), quote(out.join("cluster.toml")));
    let said = shell(&format!("{observer} snapshot list main && ! {observer} snapshot delete main s 2>&1"), LIMIT)
        .expect("ran");
    assert!(said.contains("EXCLUSIVE") && said.contains("needs the role administrator or provisioner"), "{said}");

    assert_eq!(lab.json("volume info main")["snapshots"], serde_json::json!(["s"]));
    assert!(lab.run("volume delete main --now").contains("main@s"));
    lab.run("volume create main");
    assert_eq!(lab.json("snapshot list main")[0]["volume_deleted"], true);
    lab.refuses("volume rollback main s", "was deleted");
    assert_eq!(lab.within("main@s", "cat file"), "old\n");
}

#[test]
fn a_snapshot_and_a_clone_take_no_longer_for_a_large_volume() {
    if !can_mount("snapshots::a_snapshot_and_a_clone_take_no_longer_for_a_large_volume", &[]) {
        return;
    }
    let (directories, mib) = if long() { (200, 5 << 10) } else { (1, 16) };
    // Five GiB need a disk.
    let (groups, folder) = if long() { (None, Some(std::env::temp_dir())) } else { (Some(8), None) };
    let mut lab = Lab::with(&Options { metadata: 3, storage: 1, replicas: 1, groups, folder, ..Options::default() });
    let (live, _) = lab.attach("main", "");
    let timed = |lab: &Lab, name: &str| {
        [format!("snapshot create main {name}"), format!("volume create {name} --from main@{name}")].map(|line| {
            let started = Instant::now();
            lab.run(&line);
            started.elapsed()
        })
    };
    let empty = timed(&lab, "empty");
    let files =
        format!("for d in $(seq {directories}); do mkdir $d; for f in $(seq 1000); do echo $f > $d/$f; done; done");
    lab.script(live, &files);
    lab.script(live, &format!("dd if=/dev/urandom of=big bs=1M count={mib} conv=fsync status=none; sync -f ."));
    let full = timed(&lab, "full");
    note(&format!("snapshot and clone: {empty:.0?} when empty, {full:.0?} with {directories},000 files and {mib} MiB"));
    bound::check("the slower of snapshot and clone", full[0].max(full[1]), Duration::from_secs(1));
    let said = lab.within("full", &format!("find . -type f | wc -l; cat {directories}/1000; stat -c %s big"));
    assert_eq!(said, format!("{}\n1000\n{}\n", directories * 1000 + 1, (mib as u64) << 20));
}
