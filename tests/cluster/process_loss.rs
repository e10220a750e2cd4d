//! `kill -9` and restart of one process under load: no call fails, and no acknowledged data is lost.

use crate::telemetry::{configured, get, value};
use holdfast_tests::load::Load;
use holdfast_tests::{Cluster, Options, bound, can_mount, until};
use rustix::process::Signal;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);

/// A cluster with active writers on a mount, or `None` if the test cannot run here.
fn at_work(name: &str) -> Option<(Cluster, usize, Load)> {
    if !can_mount(name, &[]) {
        return None;
    }
    let mut cluster = Cluster::start(&Options { slices: Some(3), ..Options::default() }).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let load = Load::start(cluster.mounted(mount).path(), "load").expect("starts");
    Some((cluster, mount, load))
}

/// The shortest outage of a server: longer than an election, and than the failure detection of a storage node.
const AWAY: Duration = Duration::from_secs(4);

/// Injects `fault` under load and undoes it with `heal`. Every writer must progress during and after the fault, no call
/// may fail, and a mount with an empty cache must find all acknowledged data.
pub fn ride_out(cluster: &mut Cluster, fault: impl FnOnce(&mut Cluster), heal: impl FnOnce(&mut Cluster)) {
    let mount = cluster.mount().expect("mounted");
    let load = Load::start(cluster.mounted(mount).path(), "load").expect("starts");
    load.wait_for_each(50).expect("acknowledged");
    fault(cluster);
    let since = Instant::now();
    load.wait_for_each(100).expect("the writers continue during the fault");
    std::thread::sleep(AWAY.saturating_sub(since.elapsed()));
    load.wait_for_each(10).expect("the writers still continue");
    heal(cluster);
    load.wait_for_each(50).expect("the writers continue while the server catches up");
    cluster.wait_healthy(LIMIT).expect("whole again");
    load.wait_for_each(10).expect("the writers continue afterwards");
    let report = load.stop();
    assert_eq!(report.errors(), Vec::<String>::new());
    cluster.mounted(mount).unmount().expect("unmounts");
    cluster.mounted(mount).restart().expect("mounted again");
    assert_eq!(report.missing(), Vec::<String>::new());
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// Kills the server that `choose` names under load, and starts it again.
fn lose(label: &str, choose: impl FnOnce(&Cluster) -> String) {
    if !can_mount(label, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { slices: Some(3), ..Options::default() }).expect("a healthy cluster");
    let victim = choose(&cluster);
    ride_out(
        &mut cluster,
        |cluster| cluster.server(&victim).expect("ours").kill().expect("killed"),
        |cluster| cluster.restart(&victim).expect("comes back"),
    );
}

#[test]
fn loss_of_a_metadata_follower_is_not_noticed() {
    lose("loss_of_a_metadata_follower_is_not_noticed", |cluster| {
        let leader = cluster.leader().expect("a leader exists");
        (1..=3).map(|n| format!("metadata-{n}")).find(|name| *name != leader).expect("two follow")
    });
}

#[test]
fn loss_of_the_metadata_leader_is_a_pause() {
    lose("loss_of_the_metadata_leader_is_a_pause", |cluster| cluster.leader().expect("a leader exists"));
}

#[test]
fn loss_of_the_volume_shard_leader_is_a_pause() {
    lose("loss_of_the_volume_shard_leader_is_a_pause", |cluster| cluster.leader_of(1).expect("a leader exists"));
}

#[test]
fn loss_of_a_storage_node_is_a_pause() {
    lose("loss_of_a_storage_node_is_a_pause", |_| "storage-2".to_string());
}

#[test]
fn a_frozen_storage_node_is_harmless_when_it_wakes() {
    let name = "a_frozen_storage_node_is_harmless_when_it_wakes";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let freeze = |cluster: &mut Cluster| cluster.server("storage-2").expect("ours").suspend().expect("frozen");
    ride_out(&mut cluster, freeze, |cluster| {
        // The node is removed from the views while frozen, so its late messages carry a stale epoch.
        until("the frozen node to be out of every group", bound::limit(Duration::from_secs(10)), || {
            let status = cluster.status()?;
            let groups = &status["groups"];
            anyhow::ensure!(groups["degraded"] == groups["total"] && groups["waiting"] == 0, "{status}");
            Ok(())
        })
        .expect("the node leaves the views");
        cluster.server("storage-2").expect("ours").signal(Signal::CONT).expect("wakes");
    });
    assert!(cluster.admin(&["fsck"]).expect("clean").contains("clean"));
}

/// Restarts every server in turn under load, as an operator does for an upgrade.
#[test]
fn a_rolling_restart_causes_no_errors() {
    let name = "a_rolling_restart_causes_no_errors";
    let Some((mut cluster, mount, load)) = at_work(name) else { return };
    let names: Vec<String> = cluster.servers().iter().map(|server| server.name().to_string()).collect();
    for name in &names {
        load.wait_for(50).expect("acknowledged");
        let led = cluster.leader_of(1).is_ok_and(|leader| leader == *name);
        let status = cluster.server(name).expect("ours").terminate(LIMIT).expect("ends");
        assert!(status.success(), "{name} ended with {status}");
        // A leader hands over before it exits, so there is a leader right now.
        assert!(!led || cluster.leader_of(1).expect("a leader exists") != *name);
        load.wait_for(50).expect("the cluster continues without the node");
        cluster.restart(name).expect("comes back");
        cluster.wait_healthy(LIMIT).expect("whole again");
    }
    let report = load.stop();
    assert_eq!(report.errors(), Vec::<String>::new());
    assert_eq!(report.missing(), Vec::<String>::new());
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn killing_all_servers_loses_nothing() {
    let name = "killing_all_servers_loses_nothing";
    let Some((mut cluster, _, load)) = at_work(name) else { return };
    load.wait_for(300).expect("acknowledged");
    for server in cluster.servers() {
        server.kill().expect("killed");
    }
    // The mount stays: calls block, and resume when the servers return.
    cluster.start_all().expect("healthy again");
    load.wait_for(100).expect("the writers resume by themselves");
    let report = load.stop();
    assert_eq!(report.errors(), Vec::<String>::new());
    assert_eq!(report.missing(), Vec::<String>::new());
}

/// Without a majority no server decides anything: calls block, and resume when the majority returns.
#[test]
fn calls_wait_for_a_metadata_majority() {
    let name = "calls_wait_for_a_metadata_majority";
    let Some((mut cluster, mount, load)) = at_work(name) else { return };
    load.wait_for(100).expect("acknowledged");
    // The survivor is the leader of the volume shard, which has no authority on its own.
    let leader = cluster.leader_of(1).expect("a leader exists");
    for name in (1..=3).map(|n| format!("metadata-{n}")).filter(|name| *name != leader) {
        cluster.server(&name).expect("ours").kill().expect("killed");
    }
    let claim = cluster.mounted(mount).path().join("claim");
    let claim = std::thread::spawn(move || std::fs::File::create_new(claim)?.sync_all());
    // In a long run the outage exceeds the session timeout.
    std::thread::sleep(Duration::from_secs(if holdfast_tests::report::long() { 30 } else { 3 }));
    assert!(!claim.is_finished(), "a name became durable without a majority");
    cluster.start_all().expect("healthy again");
    claim.join().expect("answered").expect("made late");
    load.wait_for(100).expect("the writers resume by themselves");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::new(), Vec::new()));
    assert!(cluster.admin(&["fsck"]).expect("clean").contains("clean"));
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// The metadata servers do not know the files' sizes: this test delays size commits by minutes.
#[test]
fn acknowledged_appends_survive_a_takeover() {
    if !can_mount("acknowledged_appends_survive_a_takeover", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let found = |cluster: &Cluster| -> u64 {
        let all = (1..=3).map(|n| configured(cluster.folder(), &format!("metadata-{n}")));
        let total = |address: String| {
            let metrics = get(&address, "/metrics").expect("answers");
            value(&metrics, "holdfast_metadata_lengths_found_total") as u64
        };
        all.map(total).sum()
    };
    let first = cluster.mount_on("first", "writeback_delay=300").expect("mounted");
    let at = cluster.mounted(first).path().to_path_buf();
    let mut log = std::fs::File::create(at.join("log")).expect("made");
    for record in 0..100 {
        log.write_all(format!("{record:07}\n").as_bytes()).expect("written");
        log.sync_data().expect("durable");
    }
    let sparse = std::fs::File::create(at.join("sparse")).expect("made");
    sparse.write_all_at(b"far away", 9_000_000).expect("written");
    sparse.sync_all().expect("durable");
    assert_eq!(found(&cluster), 0, "no storage node had to be asked yet");
    cluster.mounted(first).kill().expect("gone");
    cluster.admin(&["fence", "--volume", "main"]).expect("given up");
    let second = cluster.mount_on("second", "").expect("mounted");
    let at = cluster.mounted(second).path().to_path_buf();
    let whole: String = (0..100).map(|record| format!("{record:07}\n")).collect();
    assert_eq!(std::fs::read_to_string(at.join("log")).expect("read"), whole);
    let sparse = std::fs::read(at.join("sparse")).expect("read");
    assert_eq!((sparse.len(), &sparse[9_000_000..]), (9_000_008, &b"far away"[..]));
    // A server publishes its counters at its next tick.
    let counted = until("the leader to count the length", LIMIT, || {
        let count = found(&cluster);
        anyhow::ensure!(count > 0, "it has counted none");
        Ok(count)
    });
    assert_eq!(
        counted.expect("published"),
        1,
        "the storage nodes supplied the log's length; the size of a hole is committed at once"
    );
}

#[test]
fn new_clients_pass_over_a_silent_first_server() {
    const BELOW_THE_CONNECT_TIMEOUT: Duration = Duration::from_millis(1800);
    if !can_mount("process_loss::new_clients_pass_over_a_silent_first_server", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    cluster.server("metadata-1").expect("ours").suspend().expect("frozen");
    until("the others to serve", LIMIT, || cluster.admin(&["volume", "list"])).expect("elected");

    let begun = Instant::now();
    cluster.admin(&["volume", "create", "new"]).expect("created");
    bound::check("a command", begun.elapsed(), BELOW_THE_CONNECT_TIMEOUT);
    let begun = Instant::now();
    cluster.mount().expect("mounted");
    bound::check("a mount", begun.elapsed(), BELOW_THE_CONNECT_TIMEOUT);
}
