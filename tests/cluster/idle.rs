//! An idle cluster sleeps, and an idle mount returns its memory.

use crate::memory::{MIB, status};
use anyhow::{Context, ensure};
use holdfast_tests::{Cluster, Options, can_mount, note, until};
use std::io::Write;
use std::time::{Duration, Instant};

/// The read cache and then the write buffer are returned within 32 s.
const LIMIT: Duration = Duration::from_secs(120);
/// Wake-ups are counted for this long. It spans the period of most background tasks.
const WINDOW: Duration = Duration::from_secs(2);
/// Per second, for six servers and a mount. Only the long run checks it: on an overloaded machine heartbeats are late,
/// which rightly keeps the servers awake.
const WAKE_UPS_MAX: u64 = 550;
/// Per second, for the three processes of a mount. It leaves room for the contended locks of an overloaded machine.
const MOUNT_WAKE_UPS_MAX: f64 = 8.0;
/// Covers two rounds of a mount's slowest periodic task.
const MOUNT_WINDOW: Duration = Duration::from_secs(8);

/// The voluntary context switches of a process's current threads.
fn wake_ups(pid: i32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it runs");
    let count = |thread: std::fs::DirEntry| {
        let text = std::fs::read_to_string(thread.path().join("status")).ok()?;
        text.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse::<u64>().ok())
    };
    threads.flatten().filter_map(count).sum()
}

fn wake_ups_per_second(pids: &[i32]) -> Vec<u64> {
    let (begun, before) = (Instant::now(), pids.iter().copied().map(wake_ups).collect::<Vec<_>>());
    std::thread::sleep(WINDOW);
    let rate =
        |(pid, before): (&i32, u64)| wake_ups(*pid).saturating_sub(before) * 1000 / begun.elapsed().as_millis() as u64;
    pids.iter().zip(before).map(rate).collect()
}

#[test]
fn an_idle_mount_seldom_wakes() {
    if !can_mount("idle::an_idle_mount_seldom_wakes", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(16), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    let family = cluster.mounted(mount).process().family().expect("runs");
    let count = || family.iter().copied().map(wake_ups).sum::<u64>();
    let sleeps = || {
        let (begun, before) = (Instant::now(), count());
        std::thread::sleep(MOUNT_WINDOW);
        let rate = count().checked_sub(before).context("a thread has ended")? as f64 / begun.elapsed().as_secs_f64();
        ensure!(rate < MOUNT_WAKE_UPS_MAX, "{rate:.1} wake-ups per second");
        Ok(rate)
    };
    let rate = until("the mount to sleep", LIMIT / 2, sleeps).expect("asleep");
    note(&format!("an idle mount wakes {rate:.1} times a second"));
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn an_idle_cluster_sleeps_and_its_mount_returns_its_memory() {
    if !can_mount("an_idle_cluster_sleeps_and_its_mount_returns_its_memory", &["ip"]) {
        return;
    }
    let options = Options { namespaces: true, groups: Some(16), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let leader = cluster.leader_of(1).expect("a leader exists");
    let mount = cluster.mount().expect("mounted");
    let family = cluster.mounted(mount).process().family().expect("runs");
    let path = cluster.mounted(mount).path().join("f");
    let data: Vec<u8> = (0..MIB).map(|at| (at / 509) as u8).collect::<Vec<_>>().repeat(32);
    let mut file = std::fs::File::create(&path).expect("made");
    file.write_all(&data).and_then(|()| file.sync_all()).expect("written");

    // The pages of the program's file are not counted: all processes share them, and the kernel can drop them.
    let memory = || family.iter().map(|pid| status(*pid, "RssAnon") + status(*pid, "RssShmem")).sum::<u64>();
    let busy = memory();
    let is_small = || {
        let bytes = memory();
        ensure!(bytes < 20 * MIB, "{} KiB", bytes >> 10);
        Ok(bytes)
    };
    let idle = until("the mount to return its memory", LIMIT, is_small).expect("small");
    note(&format!("a mount's anonymous and shared memory: {} KiB after writing, {} KiB idle", busy >> 10, idle >> 10));

    let pids: Vec<i32> = cluster.servers().iter().filter_map(|server| server.pid()).chain(family).collect();
    let sleeps = || {
        let rates = wake_ups_per_second(&pids);
        let is_asleep = rates.iter().sum::<u64>() <= WAKE_UPS_MAX;
        ensure!(is_asleep || !holdfast_tests::report::long(), "wake-ups per second: {rates:?}");
        Ok(rates)
    };
    let rates = until("the cluster to sleep", LIMIT, sleeps).expect("asleep");
    note(&format!("wake-ups per second of the servers and the mount: {rates:?}"));

    // Sleeping followers elect a successor, and the write buffer works after it was returned.
    cluster.server(&leader).expect("ours").kill().expect("killed");
    std::fs::File::create(path.with_file_name("g")).and_then(|new| new.sync_all()).expect("committed");
    file.write_all(&data[..MIB as usize]).and_then(|()| file.sync_all()).expect("written again");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("dropped");
    drop(file);
    assert!(std::fs::read(&path).expect("read") == [&data[..], &data[..MIB as usize]].concat(), "other bytes");
    cluster.mounted(mount).unmount().expect("unmounts");
}
