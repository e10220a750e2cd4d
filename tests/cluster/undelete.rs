//! Deleting and undeleting volumes as an operator does, and a pool that their space fills.

use anyhow::ensure;
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::{Cluster, Options, can_mount, until};
use serde_json::Value;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

fn admin(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    cluster.admin(&line.split(' ').collect::<Vec<_>>())
}

fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&admin(cluster, &format!("{line} --json")).expect(line)).expect("JSON")
}

fn refusal(cluster: &Cluster, line: &str) -> String {
    format!("{:#}", admin(cluster, line).expect_err(line))
}

fn deleted_ids(cluster: &Cluster) -> Vec<u64> {
    let listed = json(cluster, "volume list --deleted");
    listed.as_array().expect("a list").iter().map(|volume| volume["id"].as_u64().expect("an id")).collect()
}

/// What a command shows on a terminal at which `typed` is the answer.
fn on_terminal(cluster: &Cluster, words: &str, typed: &str) -> String {
    let line = format!("{} admin --cluster {} {words}", quote(holdfast().expect("built")), quote(cluster.file()));
    shell(&format!("echo {typed} | script -qec {} /dev/null || true", quote(&line)), LIMIT).expect(words)
}

/// Runs a script in a mount of the volume `main`.
fn in_main(cluster: &mut Cluster, script: &str) -> String {
    let number = cluster.mount_on("client", "").expect("mounted");
    let said = shell(&format!("cd {} && {script}", quote(cluster.mounted(number).path())), LIMIT).expect(script);
    cluster.mounted(number).unmount().expect("unmounts");
    said
}

#[test]
fn a_deleted_volume_comes_back_until_it_is_purged() {
    if !can_mount("undelete::a_deleted_volume_comes_back_until_it_is_purged", &["script"]) {
        return;
    }
    let options = Options { metadata: 3, storage: 1, replicas: 1, groups: Some(4), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    in_main(&mut cluster, "echo first > file");
    for words in ["volume delete main", "volume prune --node a", "storage remove 1", "metadata remove 3", "fence 1"] {
        let shown = on_terminal(&cluster, words, "n");
        assert!(shown.contains("[y/N]") && shown.contains("nothing was changed"), "{words}: {shown}");
    }
    assert!(on_terminal(&cluster, "volume delete main", "y").contains("undelete` restores it within 24 h"));
    admin(&cluster, "volume create main").expect("the name is free");
    in_main(&mut cluster, "echo second > file");
    assert!(!on_terminal(&cluster, "volume delete main --yes", "n").contains("[y/N]"));
    assert_eq!(deleted_ids(&cluster), [1, 2]);
    assert_eq!(json(&cluster, "fsck")["chunks"], 2, "the check is clean, and covers deleted volumes");
    assert!(refusal(&cluster, "volume purge main").contains("--id"));
    assert_eq!(json(&cluster, "volume undelete main")["id"], 2, "the last one");
    assert_eq!(in_main(&mut cluster, "cat file").trim(), "second");
    assert!(refusal(&cluster, "volume undelete main").contains("--as"));
    assert_eq!(json(&cluster, "volume undelete main --as old")["bytes_used"], 4096);
    assert_eq!(json(&cluster, "volume delete main --now")["kept_seconds"], 0);
    assert!(refusal(&cluster, "volume undelete main").contains("no deleted volume"));
    admin(&cluster, "volume delete old").and_then(|_| admin(&cluster, "volume undelete old --as main")).expect("back");
    assert_eq!(in_main(&mut cluster, "cat file").trim(), "first");

    assert_eq!(json(&cluster, "volume retention 1s")["retention_seconds"], 1);
    admin(&cluster, "volume delete main").expect("deleted");
    until("both volumes to be purged", LIMIT, || {
        ensure!(deleted_ids(&cluster).is_empty() && json(&cluster, "fsck --quick")["chunks"] == 0);
        Ok(())
    })
    .expect("in time");
    assert!(on_terminal(&cluster, "metadata remove 3 --yes", "").contains("cannot survive the failure"));
}

#[test]
fn a_full_pool_keeps_deleted_volumes_and_refuses_what_cannot_fit() {
    let name = "undelete::a_full_pool_keeps_deleted_volumes_and_refuses_what_cannot_fit";
    if !can_mount(name, &["losetup", "mkfs.ext4", "fallocate"]) {
        return;
    }
    let small_disks = Some((vec!["storage-1".to_owned()], 256 << 20));
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), small_disks, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let free: u64 =
        in_main(&mut cluster, "df --output=avail -BM . | tail -1 | tr -d 'M '").trim().parse().expect("MiB");
    let write = |percent: u64| format!("dd if=/dev/zero of=file bs=1M count={} conv=fsync", free * percent / 100);
    in_main(&mut cluster, &write(55));
    let repository = cluster.folder().join("repository");
    admin(&cluster, &format!("backup create main {}", repository.display())).expect("backed up");
    admin(&cluster, "volume delete main").and_then(|_| admin(&cluster, "volume create main")).expect("again");
    let shown = &json(&cluster, "status")["deleted"];
    assert!(shown["volumes"] == 1 && shown["bytes_used"] == (free * 55 / 100) << 20, "{shown}");
    assert!(admin(&cluster, "status").expect("healthy").contains("`holdfast volume purge` frees"));

    until("the space to count", LIMIT, || {
        ensure!(json(&cluster, "status")["pool"]["available"].as_u64().is_some_and(|bytes| bytes < free << 19));
        Ok(())
    })
    .expect("in time");
    let directory = cluster.folder().join("large");
    shell(&format!("mkdir {0} && fallocate -l {free}M {0}/file", quote(&directory)), LIMIT).expect("made");
    for line in [
        format!("backup restore {} main --as restored", repository.display()),
        format!("volume import imported {}", directory.display()),
    ] {
        let said = refusal(&cluster, &line);
        assert!(said.contains("nothing was written"), "{said}");
    }

    let said = in_main(&mut cluster, &format!("! {} 2>&1 && rm file", write(150)));
    assert!(said.contains("No space left"), "{said}");
    assert_eq!(json(&cluster, "volume undelete main --as back")["bytes_used"], (free * 55 / 100) << 20);
}
