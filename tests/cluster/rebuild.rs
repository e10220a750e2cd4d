//! Storage nodes fail, are drained, removed and added under load. Redundancy returns automatically, and no data is
//! lost.

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::free_address;
use holdfast_tests::load::Load;
use holdfast_tests::rebuild::{Copied, Copying, EvenFiles, Foreground, comes_back};
use holdfast_tests::{Cluster, Options, can_mount, note, until};
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

/// Four storage nodes. The time of a rebuild grows with the number of groups, so only `--long` has the default number.
fn four_nodes() -> Options {
    Options { storage: 4, groups: Some(groups()), slices: Some(3), ..Options::default() }
}

fn groups() -> u32 {
    if holdfast_tests::report::long() { 256 } else { 64 }
}

/// Whether `homes` is within a tenth of one node's share of all replicas.
fn is_fair_share(homes: u64, nodes: u64) -> bool {
    let replicas = 3 * u64::from(groups());
    10 * (homes * nodes).abs_diff(replicas) <= replicas
}

/// A storage node in a status; `None` once it is gone.
fn node(status: &Value, id: u64) -> Option<&Value> {
    status["storage"].as_array()?.iter().find(|node| node["id"].as_u64() == Some(id))
}

fn count(status: &Value, id: u64, key: &str) -> Result<u64> {
    node(status, id).and_then(|node| node[key].as_u64()).with_context(|| format!("no {key} of {id}: {status}"))
}

/// Whether no group is moving and every replica exists.
fn is_at_rest(status: &Value) -> Result<()> {
    let rebuild = &status["rebuild"];
    let left = ["lost", "draining", "moving", "under_way"].map(|key| rebuild[key].as_u64());
    ensure!(left == [Some(0); 4] && status["groups"]["degraded"] == 0, "still moving: {status}");
    Ok(())
}

fn fsck(cluster: &Cluster) {
    let said = cluster.admin(&["fsck", "--json"]).expect("clean");
    let report: Value = serde_json::from_str(&said).expect("JSON");
    assert_eq!(report["clean"], Value::Bool(true), "{report}");
}

fn content(number: u32) -> Vec<u8> {
    (0..150_000u32).map(|byte| (byte.wrapping_mul(number + 7) >> 5) as u8).collect()
}

/// Writes files of known content, with as many chunks as there are groups.
fn write_files(at: &Path) {
    std::fs::create_dir(at.join("files")).expect("made");
    for number in 0..64u32 {
        std::fs::write(at.join(format!("files/{number}")), content(number)).expect("written");
    }
}

fn check_files(at: &Path) {
    for number in 0..64u32 {
        let read = std::fs::read(at.join(format!("files/{number}"))).expect("readable");
        assert!(read == content(number), "file {number}");
    }
}

#[test]
fn an_absent_storage_node_is_rebuilt_on_the_others() {
    let name = "an_absent_storage_node_is_rebuilt_on_the_others";
    if !can_mount(name, &[]) {
        return;
    }
    let options = Options { out_after: Some("6 s"), ..four_nodes() };
    let mut cluster = Cluster::start(&options).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    write_files(&at);
    let load = Load::start(&at, "load").expect("starts");
    load.wait_for(50).expect("acknowledged");
    let before = count(&cluster.status().expect("a status"), 2, "home_of").expect("there");
    assert!(is_fair_share(before, 4), "{before} homes");
    cluster.server("storage-2").expect("ours").kill().expect("killed");
    // Without operator action, the other nodes take over its data and the cluster reports healthy.
    until("healthy again without the node", LIMIT, || {
        let status = cluster.status()?;
        let state = node(&status, 2).map(|node| node["state"].clone());
        ensure!(state == Some("away".into()) && count(&status, 2, "home_of")? == 0, "not yet: {status}");
        is_at_rest(&status)?;
        ensure!(status["healthy"] == Value::Bool(true), "not healthy: {status}");
        Ok(())
    })
    .expect("healthy again without the node");
    let status = cluster.status().expect("a status");
    assert!(status["notes"].to_string().contains("storage node 2"), "{status}");
    load.wait_for(50).expect("goes on");
    fsck(&cluster);
    // A second node can now die without data loss.
    cluster.server("storage-3").expect("ours").kill().expect("killed");
    load.wait_for(50).expect("goes on");
    holdfast_tests::pages::evict_tree(&at.join("files")).expect("evicted");
    check_files(&at);
    cluster.restart("storage-3").expect("comes back");
    // The first node returns too. It discards its stale data and then receives its share again.
    cluster.restart("storage-2").expect("comes back");
    until("it has its share again", LIMIT, || {
        let status = cluster.status()?;
        is_at_rest(&status)?;
        let (homes, leads) = (count(&status, 2, "home_of")?, count(&status, 2, "in_sync_of")?);
        ensure!(is_fair_share(homes, 4) && leads == homes, "{homes} homes, in sync {leads}");
        Ok(())
    })
    .expect("balanced");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::new(), Vec::new()));
    check_files(&at);
    cluster.wait_healthy(LIMIT).expect("whole");
    fsck(&cluster);
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn storage_nodes_can_be_added_drained_and_replaced() {
    let name = "storage_nodes_can_be_added_drained_and_replaced";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&four_nodes()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    write_files(&at);
    let load = Load::start(&at, "load").expect("starts");
    load.wait_for(50).expect("acknowledged");
    // A new node receives its share.
    let address = || free_address().expect("a free port");
    let said = cluster.admin(&["storage", "add", "5", &address()]).expect("prepared");
    assert!(said.contains("storage-5"), "{said}");
    cluster.start_more("storage-5", "config.toml").expect("joins");
    until("it has its share", LIMIT, || {
        let status = cluster.status()?;
        is_at_rest(&status)?;
        let homes = count(&status, 5, "home_of")?;
        ensure!(is_fair_share(homes, 5), "{homes} homes");
        Ok(())
    })
    .expect("balanced");
    // Drain a node under load, until it holds nothing.
    cluster.admin(&["storage", "drain", "2", "--wait"]).expect("drained");
    let status = cluster.status().expect("a status");
    assert_eq!((count(&status, 2, "home_of").ok(), count(&status, 2, "in_sync_of").ok()), (Some(0), Some(0)));
    assert!(status["notes"].to_string().contains("storage node 2 is drained"), "{status}");
    assert!(cluster.admin(&["storage", "list"]).expect("a list").contains("up, draining"));
    assert!(cluster.admin(&["storage", "add", "2", &address()]).is_err(), "an id is used once");
    // Then remove it.
    let said = cluster.admin(&["storage", "remove", "2", "--wait"]).expect("removed");
    assert!(said.contains("was removed permanently"), "{said}");
    assert!(node(&cluster.status().expect("a status"), 2).is_none());
    cluster.server("storage-2").expect("ours").kill().expect("killed");
    cluster.forget("storage-2");
    // Replace a dead node with a new one.
    cluster.server("storage-3").expect("ours").kill().expect("killed");
    cluster.admin(&["storage", "replace", "3", "6", &address()]).expect("on record");
    cluster.start_more("storage-6", "config.toml").expect("joins");
    until("the old one is gone", LIMIT, || {
        let status = cluster.status()?;
        ensure!(node(&status, 3).is_none(), "{status}");
        is_at_rest(&status)
    })
    .expect("replaced");
    assert!(cluster.admin(&["storage", "remove", "3"]).expect("tidied up").contains("was removed"));
    cluster.forget("storage-3");
    cluster.wait_healthy(LIMIT).expect("whole");
    assert!(cluster.admin(&["storage", "drain", "1"]).is_ok());
    let refused = cluster.admin(&["storage", "drain", "4"]).expect_err("three are needed").to_string();
    assert!(refused.contains("add one first"), "{refused}");
    cluster.admin(&["storage", "drain", "1", "--undo"]).expect("called off");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::new(), Vec::new()));
    check_files(&at);
    fsck(&cluster);
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// Kills a storage node permanently under load. Returns what the others copied to restore redundancy.
fn is_replaced(cluster: &mut Cluster, files: &Arc<EvenFiles>, name: &str, id: &str) -> Copying {
    let due = cluster.homes_of(name).expect("one of them") * files.group_bytes();
    let earlier = Copied::now(cluster).expect("told");
    let foreground = Foreground::start(files).expect("starts");
    cluster.server(name).expect("ours").kill().expect("killed");
    cluster.admin(&["storage", "remove", id, "--wait"]).expect("out");
    foreground.stop().expect("no writer sees an error");
    cluster.forget(name);
    cluster.wait_at_rest(LIMIT).expect("healthy without the node");
    Copying { copied: Copied::now(cluster).expect("told").since(&earlier), due }
}

/// Kills a second storage node while the first one's groups are being rebuilt. `storage-1` and `storage-2` remain.
fn another_dies(cluster: &mut Cluster, at: &Path) {
    let load = Load::start(at, "load").expect("starts");
    load.wait_for(50).expect("acknowledged");
    let earlier = Copied::now(cluster).expect("told");
    cluster.server("storage-4").expect("ours").kill().expect("killed");
    cluster.admin(&["storage", "remove", "4"]).expect("on record");
    until("copying to begin", LIMIT, || {
        // More than the members copy merely to agree after losing one of them.
        let copied = Copied::now(cluster)?.since(&earlier);
        ensure!(copied > 2 << 20, "only {copied} bytes were copied yet");
        Ok(())
    })
    .expect("a rebuild");
    cluster.server("storage-3").expect("ours").kill().expect("killed");
    let left = cluster.homes_of("storage-4").unwrap_or(0);
    note(&format!("storage-3 died when {left} groups of storage-4 had no other place yet"));
    // The two survivors have all data or copy it from each other. That suffices for writes, without operator action.
    load.wait_for(50).expect("goes on");
    cluster.restart("storage-3").expect("comes back");
    cluster.wait_at_rest(LIMIT).expect("whole again");
    cluster.forget("storage-4");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::new(), Vec::new()));
}

/// A small `cargo xtask rebuild`, and a second loss during a rebuild.
#[test]
fn rebuild_copies_only_missing_data_and_survives_a_second_loss() {
    let name = "rebuild_copies_only_missing_data_and_survives_a_second_loss";
    if !can_mount(name, &[]) {
        return;
    }
    // Enough groups for even shares, so that one or two extra moves for balance would show.
    let options = Options { storage: 5, groups: Some(128), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let files = Arc::new(EvenFiles::new(&at, 128, 1, 256 << 10).expect("made"));
    files.fill(0).expect("written");
    let away = comes_back(&mut cluster, &files, "storage-5", |foreground| foreground.wait_for(500)).expect("whole");
    let lost = is_replaced(&mut cluster, &files, "storage-5", "5");
    for (what, copying, most) in [("away for a while", away, 1.2), ("lost", lost, 1.1)] {
        let Copying { copied, due } = copying;
        note(&format!("a node {what}: {copied} bytes copied where {due} had to be: {:.2}", copying.ratio()));
        assert!(copied > 0 && copying.ratio() <= most, "{what}: {copying:?}");
    }
    another_dies(&mut cluster, &at);
    // Verify on a host with an empty cache.
    let fresh = cluster.mount().expect("mounted elsewhere");
    files.check(cluster.mounted(fresh).path()).expect("the last written data is intact");
    fsck(&cluster);
    [fresh, mount].into_iter().for_each(|mount| cluster.mounted(mount).unmount().expect("unmounts"));
}
