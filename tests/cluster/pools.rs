//! A second pool as its user meets it: a new node, a volume, its copies, and the end of the pool.

use crate::replicas::{json, within};
use anyhow::ensure;
use holdfast_tests::cluster::free_address;
use holdfast_tests::{Cluster, Options, can_mount, until};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);
const FILL: &str = "head -c 300000 /dev/urandom > file && sync file && md5sum file";

fn refusal(cluster: &Cluster, line: &str) -> String {
    format!("{:#}", cluster.admin(&line.split(' ').collect::<Vec<_>>()).expect_err(line))
}

/// Waits until the status lists these pools, each with its number of disks.
fn await_pools(cluster: &Cluster, wanted: &Value) {
    until("the pools", LIMIT, || {
        let status = cluster.status()?;
        let pools = status["pools"].as_array().into_iter().flatten();
        ensure!(pools.map(|pool| json!([pool["name"], pool["disks"]])).collect::<Value>() == *wanted, "{status}");
        Ok(())
    })
    .expect("in time");
}

#[test]
fn a_volume_lives_in_its_pool_until_the_pool_is_given_up() {
    if !can_mount("pools::a_volume_lives_in_its_pool_until_the_pool_is_given_up", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    assert!(
        refusal(&cluster, "volume create cold --pool hdd").contains("there is no pool hdd; the pools are: default")
    );
    assert!(refusal(&cluster, "volume create cold --pool HDD").contains("lowercase letters"));
    let added = json(&cluster, &format!("storage add 2 {} --pool hdd --pool ssd", free_address().expect("a port")));
    let config = added["config"].as_str().expect("a path");
    cluster.start_more("storage-2", config).expect("started");
    await_pools(&cluster, &json!([["default", 1], ["hdd", 1], ["ssd", 1]]));
    assert!(refusal(&cluster, "volume create cold --pool hdd --replicas 2").contains("1 are in use in pool hdd"));
    assert_eq!(json(&cluster, "volume create cold --pool hdd")["pool"], "hdd");
    let sum = within(&mut cluster, "cold", FILL);
    let usual = within(&mut cluster, "main", FILL);
    let listed = cluster.admin(&["volume", "list", "--long"]).expect("listed");
    assert!(listed.lines().any(|line| line.starts_with("cold ") && line.ends_with(" pool=hdd")), "{listed}");
    let status = cluster.admin(&["status"]).expect("healthy");
    assert!(status.contains("pool      hdd: ") && status.contains("free; pool hdd; pool ssd"), "{status}");

    json(&cluster, "snapshot create cold first");
    assert_eq!(json(&cluster, "volume create clone --from cold@first")["pool"], "hdd");
    let url = cluster.folder().join("backups").display().to_string();
    json(&cluster, &format!("backup create cold {url}"));
    for (name, flag, pool) in [("same", "", json!("hdd")), ("moved", " --pool default", json!(null))] {
        json(&cluster, &format!("backup restore {url} --as {name}{flag}"));
        assert_eq!(json(&cluster, &format!("volume info {name}"))["pool"], pool);
    }
    assert_eq!(within(&mut cluster, "clone", "md5sum file"), sum);
    assert_eq!(json(&cluster, "fsck")["chunks"], 4);
    assert!(refusal(&cluster, "storage drain 2").contains("0 storage nodes would be left in pool hdd"));

    // The default pool does not need the other's node.
    cluster.server("storage-2").expect("known").kill().expect("killed");
    assert_eq!(within(&mut cluster, "moved", "md5sum file"), sum);
    let text = std::fs::read_to_string(config).expect("read");
    std::fs::write(config, text.replace("pool = \"hdd\"\n", "")).expect("written");
    cluster.restart("storage-2").expect("restarted");
    until("the status to explain why the disk stays", LIMIT, || {
        let status = cluster.status()?;
        ensure!(status["findings"].to_string().contains("names pool default, but is in pool hdd"), "{status}");
        Ok(())
    })
    .expect("in time");
    assert_eq!(within(&mut cluster, "same", "md5sum file"), sum);

    json(&cluster, "snapshot delete cold first");
    for volume in ["clone", "same", "cold"] {
        json(&cluster, &format!("volume delete {volume} --now"));
    }
    await_pools(&cluster, &json!([["default", 2], ["ssd", 1]]));
    // This pool gets the number and the dormant groups of the other.
    json(&cluster, "volume create warm --pool ssd");
    let sum = within(&mut cluster, "warm", FILL);
    assert_eq!(within(&mut cluster, "warm", "md5sum file"), sum);
    json(&cluster, "volume delete warm --now");
    json(&cluster, "storage remove 2 --wait");
    await_pools(&cluster, &json!([["default", 1]]));
    assert_eq!(within(&mut cluster, "main", "md5sum file"), usual);
    assert_eq!(json(&cluster, "fsck")["chunks"], 2);
    cluster.scrub().expect("clean");
}
