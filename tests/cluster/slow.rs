//! Slow and failing disks and nodes, by fault injection. One member of a pool must not slow down the others.

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::load::Load;
use holdfast_tests::{Cluster, Options, can_inject_faults, note, until};
use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(120);
const FILES: usize = 64;
const FILE_BYTES: usize = 64 << 10;
const BLOCK: usize = 4096;
/// The numbers of acknowledged writes and of reads over which a rate is measured.
const WRITES: u64 = 150;
const READS: u64 = 300;
/// The pause between two reads of a thread while no rate is measured. It leaves CPU time to other tests.
const READ_PAUSE: Duration = Duration::from_millis(20);

fn options() -> Options {
    Options { faults: true, ..Options::default() }
}

fn content(number: usize) -> Vec<u8> {
    (0..FILE_BYTES / 512).map(|sector| [(sector * 7 + number) as u8; 512]).collect::<Vec<_>>().concat()
}

fn write_files(at: &Path) {
    std::fs::create_dir(at.join("files")).expect("made");
    for number in 0..FILES {
        let path = at.join(format!("files/{number}"));
        std::fs::write(&path, content(number)).expect("written");
        File::open(&path).and_then(|file| file.sync_all()).expect("synced");
    }
}

fn check_files(at: &Path) {
    holdfast_tests::pages::evict_tree(&at.join("files")).expect("evicted");
    for number in 0..FILES {
        let read = std::fs::read(at.join(format!("files/{number}"))).expect("readable");
        assert!(read == content(number), "file {number}");
    }
}

/// Reader threads that bypass this host's caches.
struct Readers {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    /// They read without pauses until `done` reaches this.
    goal: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Readers {
    fn start(at: &Path) -> Self {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let goal = Arc::new(AtomicU64::new(0));
        let read = |thread: usize| {
            let (stop, done, at): (_, _, PathBuf) = (Arc::clone(&stop), Arc::clone(&done), at.join("files"));
            let goal = Arc::clone(&goal);
            std::thread::spawn(move || {
                for round in thread.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let number = round * 5 % FILES;
                    let file = OpenOptions::new()
                        .read(true)
                        .custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed())
                        .open(at.join(number.to_string()))?;
                    let offset = round * 3 % (FILE_BYTES / BLOCK) * BLOCK;
                    let mut block = vec![0; BLOCK];
                    file.read_exact_at(&mut block, offset as u64)?;
                    ensure!(block == content(number)[offset..offset + BLOCK], "file {number} at {offset}");
                    if done.fetch_add(1, Ordering::Relaxed) >= goal.load(Ordering::Relaxed) {
                        std::thread::sleep(READ_PAUSE);
                    }
                }
                Ok(())
            })
        };
        let threads = (0..2).map(read).collect();
        Self { stop, done, goal, threads }
    }

    fn wait_for(&self, count: u64) -> Result<()> {
        let goal = self.done.load(Ordering::Relaxed) + count;
        self.goal.store(goal, Ordering::Relaxed);
        until(&format!("{count} more reads"), LIMIT, || {
            ensure!(!self.threads.iter().any(JoinHandle::is_finished), "a reader has ended");
            let now = self.done.load(Ordering::Relaxed);
            if now >= goal { Ok(()) } else { bail!("{now} of {goal}") }
        })
    }

    fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("no panic").expect("reads never fail");
        }
    }
}

/// Writes and reads per second.
fn rates(label: &str, load: &Load, readers: &Readers) {
    let begun = Instant::now();
    load.wait_for(WRITES).expect("acknowledged");
    let writes = WRITES as f64 / begun.elapsed().as_secs_f64();
    let begun = Instant::now();
    readers.wait_for(READS).expect("read");
    let reads = READS as f64 / begun.elapsed().as_secs_f64();
    note(&format!("{label}: {writes:.0} durable writes/s, {reads:.0} reads/s"));
}

fn node(status: &Value, id: u64) -> Result<&Value> {
    let nodes = status["storage"].as_array().context("storage nodes")?;
    nodes.iter().find(|node| node["id"] == id).with_context(|| format!("no storage node {id}: {status}"))
}

fn count(status: &Value, id: u64, key: &str) -> Result<u64> {
    node(status, id)?[key].as_u64().with_context(|| format!("no {key} of {id}: {status}"))
}

/// The state of a node's disk.
fn disk(status: &Value, id: u64, disk: u64) -> Result<&Value> {
    let disks = node(status, id)?["disks"].as_array().context("disks")?;
    disks.iter().find(|found| found["id"] == disk).with_context(|| format!("no disk {disk}: {status}"))
}

fn names(status: &Value, words: &[&str]) -> Result<()> {
    let reasons = status["reasons"].as_array().context("reasons")?;
    let says = |reason: &&Value| words.iter().all(|word| reason.as_str().is_some_and(|text| text.contains(word)));
    ensure!(reasons.iter().any(|reason| says(&reason)), "the status lacks {words:?}: {status}");
    Ok(())
}

/// Waits until the cluster is healthy and every node is primary for its share of the groups.
fn wait_whole(cluster: &Cluster, nodes: u64) {
    until("the cluster recovers fully", LIMIT, || {
        let status = cluster.status()?;
        ensure!(status["healthy"] == true, "not healthy: {status}");
        for id in 1..=nodes {
            ensure!(count(&status, id, "primary_of")? > 0, "{id} leads nothing: {status}");
        }
        Ok(())
    })
    .expect("the cluster recovers fully");
}

fn end(mut cluster: Cluster, mounts: usize, load: Load) {
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::new(), Vec::new()));
    let fsck = cluster.admin(&["fsck", "--json"]).expect("clean");
    assert!(fsck.contains("\"clean\": true"), "{fsck}");
    assert!(!cluster.log_tails().contains("panicked"), "{}", cluster.log_tails());
    (0..mounts).for_each(|mount| cluster.mounted(mount).unmount().expect("unmounts"));
}

/// A cluster with two mounts. The readers' mount caches nothing, so that reads reach the servers.
fn two_mounts(options: &Options) -> (Cluster, PathBuf, PathBuf) {
    let mut cluster = Cluster::start(options).expect("a healthy cluster");
    let writes = cluster.mount().expect("mounted");
    let reads = cluster.mount_on("client", "cache=1").expect("mounted");
    let [writes, reads] = [writes, reads].map(|mount| cluster.mounted(mount).path().to_path_buf());
    write_files(&writes);
    (cluster, writes, reads)
}

/// Slows one of three members enough to stall writers. The cluster must report it, move its primaries and continue
/// without it, and later recover automatically.
fn one_of_three_is_slow(label: &str, plan: &str, causes: &[&str]) {
    let (cluster, at, read_at) = two_mounts(&options());
    let (load, readers) = (Load::start(&at, "load").expect("starts"), Readers::start(&read_at));
    wait_whole(&cluster, 3);
    rates(&format!("{label}, before"), &load, &readers);
    cluster.fail("storage-2", plan).expect("planned");
    let mut seen = Vec::new();
    let mut see = |what: &'static str, is_so: bool| {
        if is_so && !seen.contains(&what) {
            seen.push(what);
        }
    };
    until("the cluster continues without the slow member", LIMIT, || {
        let status = cluster.status()?;
        let (leads, in_sync) = (count(&status, 2, "primary_of")?, count(&status, 2, "in_sync_of")?);
        let named = causes.iter().map(|cause| names(&status, &["disk 1 of storage node 2", "is slow", cause]));
        let named = named.reduce(Result::or).expect("there is a cause");
        see("named", named.is_ok());
        see("leads nothing", leads == 0);
        see("stalls no writer", in_sync == 0);
        named?;
        ensure!(leads == 0 && in_sync == 0, "it leads {leads} and is in sync for {in_sync}: {status}");
        for id in [1, 3] {
            ensure!(disk(&status, id, 1)?["state"] == "up", "{id} is well: {status}");
        }
        Ok(())
    })
    .expect("the cluster continues without the slow member");
    assert_eq!(seen, ["named", "leads nothing", "stalls no writer"], "in this order");
    assert_eq!(cluster.status().expect("a status")["groups"]["waiting"], 0, "two are enough");
    rates(&format!("{label}, while storage-2 is slow"), &load, &readers);
    cluster.fail("storage-2", "").expect("lifted");
    wait_whole(&cluster, 3);
    assert_eq!(count(&cluster.status().expect("a status"), 2, "syncing_of").ok(), Some(0));
    rates(&format!("{label}, afterwards"), &load, &readers);
    readers.stop();
    check_files(&read_at);
    end(cluster, 2, load);
}

#[test]
fn a_slow_disk_does_not_stall_clients() {
    if can_inject_faults("a_slow_disk_does_not_stall_clients", &[]) {
        let plan = "[disk]\nread-delay = \"100 ms\"\nwrite-delay = \"100 ms\"\nsync-delay = \"100 ms\"\n";
        one_of_three_is_slow("a slow disk", plan, &["reads take", "writes take"]);
    }
}

#[test]
fn a_slow_node_does_not_stall_clients() {
    if can_inject_faults("a_slow_node_does_not_stall_clients", &[]) {
        one_of_three_is_slow("a slow node", "[connection]\ndelay = \"100 ms\"\n", &["its node's replies take"]);
    }
}

#[test]
fn a_disk_with_slow_reads_keeps_its_replicas() {
    if !can_inject_faults("a_disk_with_slow_reads_keeps_its_replicas", &[]) {
        return;
    }
    let (cluster, at, read_at) = two_mounts(&options());
    let (load, readers) = (Load::start(&at, "load").expect("starts"), Readers::start(&read_at));
    wait_whole(&cluster, 3);
    cluster.fail("storage-3", "[disk]\nread-delay = \"100 ms\"\n").expect("planned");
    until("others lead its groups", LIMIT, || {
        let status = cluster.status()?;
        names(&status, &["disk 1 of storage node 3", "reads take"])?;
        ensure!(count(&status, 3, "primary_of")? == 0, "it still leads: {status}");
        Ok(())
    })
    .expect("others lead its groups");
    rates("slow reads, of others by now", &load, &readers);
    let status = cluster.status().expect("a status");
    assert_eq!(status["groups"]["degraded"], 0, "slow reads must not cost a replica: {status}");
    cluster.fail("storage-3", "").expect("lifted");
    wait_whole(&cluster, 3);
    readers.stop();
    check_files(&read_at);
    end(cluster, 2, load);
}

/// Fails a disk. The cluster must report it and lose nothing, the node must continue with its other disk, and a restart
/// must bring the disk back.
fn one_disk_fails(plan: &str, provoke: impl Fn(&Path)) {
    let (mut cluster, at, read_at) = two_mounts(&Options { disks: 2, ..options() });
    let load = Load::start(&at, "load").expect("starts");
    wait_whole(&cluster, 3);
    cluster.fail("storage-1", plan).expect("planned");
    until("the disk is out, and its node is not", LIMIT, || {
        provoke(&read_at);
        let status = cluster.status()?;
        ensure!(disk(&status, 1, 2)?["state"] == "failed", "not failed: {status}");
        ensure!(disk(&status, 1, 1)?["state"] == "up" && node(&status, 1)?["state"] == "up", "the node: {status}");
        ensure!(count(&status, 1, "primary_of")? > 0, "it leads with the other disk: {status}");
        let notes = status["notes"].to_string();
        ensure!(notes.contains("disk 2 of storage node 1") && notes.contains("has failed"), "not named: {status}");
        Ok(())
    })
    .expect("the disk is out, and its node is not");
    load.wait_for(WRITES).expect("goes on");
    check_files(&read_at);
    cluster.fail("storage-1", "").expect("lifted");
    cluster.server("storage-1").expect("ours").terminate(LIMIT).expect("stops");
    cluster.restart("storage-1").expect("starts again");
    wait_whole(&cluster, 3);
    check_files(&read_at);
    end(cluster, 2, load);
}

#[test]
fn a_failed_sync_fails_only_its_disk() {
    if can_inject_faults("a_failed_sync_fails_only_its_disk", &[]) {
        one_disk_fails("[disk]\nids = [2]\nsync-error = 1.0\n", |_| {});
    }
}

#[test]
fn a_failed_write_fails_only_its_disk() {
    if can_inject_faults("a_failed_write_fails_only_its_disk", &[]) {
        one_disk_fails("[disk]\nids = [2]\nwrite-error = 1.0\n", |_| {});
    }
}

#[test]
fn an_unreadable_disk_fails_without_read_errors() {
    if can_inject_faults("an_unreadable_disk_fails_without_read_errors", &[]) {
        one_disk_fails("[disk]\nids = [2]\nread-error = 1.0\n", check_files);
    }
}

#[test]
fn intermittent_read_errors_fall_back_to_replicas() {
    if !can_inject_faults("intermittent_read_errors_fall_back_to_replicas", &[]) {
        return;
    }
    let (cluster, at, read_at) = two_mounts(&options());
    let load = Load::start(&at, "load").expect("starts");
    cluster.fail("storage-1", "seed = 3\n[disk]\nread-error = 0.2\n").expect("planned");
    // The node reads its plan in the background, and leads no group at first if it has joined late.
    until("a read to fail", LIMIT, || {
        check_files(&read_at);
        let log = std::fs::read_to_string(cluster.folder().join("storage-1.log"))?;
        ensure!(log.contains("local read failed"), "no read has failed");
        Ok(())
    })
    .expect("otherwise the test proves nothing");
    (0..4).for_each(|_| check_files(&read_at));
    assert_eq!(disk(&cluster.status().expect("a status"), 1, 1).expect("there")["state"], "up");
    cluster.fail("storage-1", "").expect("lifted");
    wait_whole(&cluster, 3);
    end(cluster, 2, load);
}

fn declare_new(cluster: &Cluster, node: &str) {
    let data = cluster.folder().join("cluster").join(node).join("data");
    std::fs::create_dir_all(&data).and_then(|()| std::fs::write(data.join("new-disk"), "")).expect("declared");
}

#[test]
fn a_vanished_disk_fails_and_returns_empty() {
    if !can_inject_faults("a_vanished_disk_fails_and_returns_empty", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&options()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    write_files(&at);
    let load = Load::start(&at, "load").expect("starts");
    wait_whole(&cluster, 3);
    // The node keeps creating files, so its directory can only be removed under another name.
    let gone = cluster.folder().join("cluster/storage-2/gone");
    std::fs::rename(cluster.folder().join("cluster/storage-2/data"), &gone).expect("moved");
    std::fs::remove_dir_all(gone).expect("removed");
    until("the disk is out", LIMIT, || {
        let status = cluster.status()?;
        ensure!(disk(&status, 2, 1)?["state"] == "failed", "not failed: {status}");
        ensure!(count(&status, 2, "in_sync_of")? == 0, "still a member: {status}");
        Ok(())
    })
    .expect("the disk is out");
    load.wait_for(WRITES).expect("goes on");
    // Everything loses power. A disk that returns empty must not count as its former member, although it is in its
    // first incarnation again.
    for name in ["storage-1", "storage-2", "storage-3"] {
        cluster.server(name).expect("ours").kill().expect("killed");
    }
    declare_new(&cluster, "storage-2");
    cluster.restart("storage-2").expect("starts with an empty disk");
    cluster.restart("storage-1").expect("starts");
    cluster.restart("storage-3").expect("starts");
    wait_whole(&cluster, 3);
    check_files(&at);
    end(cluster, 1, load);
}

#[test]
fn a_disk_wiped_while_offline_is_resynced() {
    if !can_inject_faults("a_disk_wiped_while_offline_is_resynced", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&options()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    write_files(&at);
    let load = Load::start(&at, "load").expect("starts");
    // The disk is in its first incarnation, which the views still list.
    cluster.server("storage-1").expect("ours").kill().expect("killed");
    std::fs::remove_dir_all(cluster.folder().join("cluster/storage-1/data")).expect("wiped");
    declare_new(&cluster, "storage-1");
    cluster.restart("storage-1").expect("starts with an empty disk");
    wait_whole(&cluster, 3);
    check_files(&at);
    end(cluster, 1, load);
}

#[test]
fn a_read_only_file_system_fails_its_disk() {
    let name = "a_read_only_file_system_fails_its_disk";
    if !can_inject_faults(name, &["losetup", "mkfs.ext4"]) {
        return;
    }
    let small_disks = Some((vec!["storage-3".to_owned()], 512 << 20));
    let mut cluster = Cluster::start(&Options { small_disks, ..options() }).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    write_files(&at);
    let load = Load::start(&at, "load").expect("starts");
    wait_whole(&cluster, 3);
    // ext4 does this after an unrecoverable error.
    let disk_at = cluster.folder().join("cluster/storage-3");
    let line = format!("mount -o remount,abort {}", holdfast_tests::command::quote(&disk_at));
    holdfast_tests::command::shell(&line, LIMIT).expect("aborted");
    until("the disk is out", LIMIT, || {
        let status = cluster.status()?;
        ensure!(disk(&status, 3, 1)?["state"] == "failed", "not failed: {status}");
        ensure!(count(&status, 3, "in_sync_of")? == 0, "{status}");
        Ok(())
    })
    .expect("the disk is out");
    load.wait_for(WRITES).expect("goes on");
    check_files(&at);
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::new(), Vec::new()));
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn the_release_binary_has_no_fault_injection() {
    if !can_inject_faults("the_release_binary_has_no_fault_injection", &[]) {
        return;
    }
    let run = |binary: PathBuf, plan: &str| {
        let folder = tempfile::tempdir().expect("a folder");
        let (config, file) = (folder.path().join("config.toml"), folder.path().join("plan.toml"));
        std::fs::write(&file, plan).expect("written");
        let mut command = std::process::Command::new(binary);
        command.args(["storage", "--config"]).arg(config).arg("--fault-plan").arg(file);
        holdfast_tests::command::run(&mut command, LIMIT).expect("ends")
    };
    let released = run(holdfast_tests::command::holdfast().expect("built"), "");
    assert!(!released.success && released.stderr.contains("unexpected argument '--fault-plan'"), "{}", released.stderr);
    let faulty = holdfast_tests::command::holdfast_with_faults().expect("built");
    let refused = run(faulty, "[disk]\nraed-delay = \"1 ms\"\n");
    assert!(
        !refused.success
            && refused.stderr.contains("plan.toml:2: unknown key \"raed-delay\"; did you mean \"read-delay\"?"),
        "{}",
        refused.stderr
    );
}
