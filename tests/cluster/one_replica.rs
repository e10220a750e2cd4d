//! A fence holds in a group with one replica whose storage nodes are cut off from the leader (promise P4).

use anyhow::ensure;
use holdfast_tests::{Cluster, Options, can_mount, until};
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// At the rate that the test sets, the copy takes a second for each MiB.
const BALLAST_MIB: usize = 3;
/// How long the cut lasts after the takeover. The copy ends within that time, or before it.
const WATCHED: Duration = Duration::from_secs(3);

/// The first storage node that has groups in this role.
fn node_with(cluster: &Cluster, role: &str) -> anyhow::Result<Value> {
    let (list, _) = cluster.admin_json(&["storage", "list", "--json"], LIMIT)?;
    let node = list["storage"].as_array().into_iter().flatten().find(|node| node[role].as_u64() > Some(0));
    ensure!(node.is_some(), "no node has {role}: {list}");
    Ok(node.map_or(Value::Null, |node| node["id"].clone()))
}

#[test]
fn a_fenced_mount_writes_nothing_while_its_group_moves() {
    if !can_mount("one_replica::a_fenced_mount_writes_nothing_while_its_group_moves", &["ip", "nft", "nsenter"]) {
        return;
    }
    let options =
        Options { metadata: 1, storage: 2, replicas: 1, groups: Some(1), namespaces: true, ..Options::default() };
    let mut cluster = Cluster::prepare(&options).expect("prepared");
    let rack = ["storage-1", "storage-2", "client"].map(str::to_owned);
    for node in &rack[..2] {
        let path = cluster.folder().join("cluster").join(node).join("config.toml");
        let config = std::fs::read_to_string(&path).expect("read");
        let slowed = config.replace("rate = \"1 GiB\"", "rate = \"1 MiB\"").replace("share = 40", "share = 100");
        assert_ne!(slowed, config, "the configuration names the rate of rebuilds");
        std::fs::write(path, slowed).expect("written");
    }
    cluster.start_all().expect("healthy");
    let old = cluster.mount_on("client", "instance=db,generation=1").expect("mounted");
    let at = cluster.mounted(old).path().to_path_buf();
    for number in 0..4 * BALLAST_MIB {
        let ballast = File::create(at.join(number.to_string())).expect("created");
        ballast.write_all_at(&vec![1; 256 << 10], 0).and_then(|()| ballast.sync_all()).expect("stored");
    }
    let table = File::create(at.join("table")).expect("created");
    table.write_all_at(b"before", 0).and_then(|()| table.sync_all()).expect("stored");

    let holder = node_with(&cluster, "primary_of").expect("one group");
    cluster.admin(&["storage", "drain", &holder.to_string()]).expect("begun");
    until("the copy to begin", LIMIT, || node_with(&cluster, "syncing_of")).expect("in time");
    let network = cluster.network().expect("a network").clone();
    network.part(&rack, &["metadata-1".to_owned()]).expect("cut");
    let new = cluster.mount_on("client-2", "instance=db,generation=2").expect("taken over");

    let late = std::thread::spawn(move || table.write_all_at(b"zombie", 0).and_then(|()| table.sync_data()));
    std::thread::sleep(WATCHED);
    rack.iter().for_each(|host| network.drop_nothing_on(host).expect("healed"));
    assert!(late.join().expect("answered").is_err(), "a write after the takeover was acknowledged");
    // The file is busy until the leader has recovered its length from the storage nodes.
    let path = cluster.mounted(new).path().join("table");
    let stored = until("the file's length", LIMIT, || Ok(std::fs::read_to_string(&path)?));
    assert_eq!(stored.expect("in time"), "before");
}

#[test]
fn a_new_volume_with_one_replica_gets_a_warning() {
    let options = Options { metadata: 1, storage: 2, replicas: 2, groups: Some(4), ..Options::default() };
    let cluster = Cluster::start(&options).expect("healthy");
    for (words, is_warned) in [("scratch --replicas 1", true), ("usual", false)] {
        let mut create = std::process::Command::new(holdfast_tests::command::holdfast().expect("built"));
        create.args(["admin", "--cluster"]).arg(cluster.file()).args(["volume", "create"]).args(words.split(' '));
        let said = holdfast_tests::command::run(&mut create, Duration::from_secs(60)).expect("ends");
        assert!(said.success && said.stdout.starts_with("created volume"), "{}", said.stderr);
        assert_eq!(said.stderr.contains("members of a replicated database"), is_warned, "{}", said.stderr);
    }
}
