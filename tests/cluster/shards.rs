//! Metadata shards, as an operator adds, uses, loses and restores them.

use anyhow::{Result, ensure};
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, must};
use holdfast_tests::load::Load;
use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, can_mount, until};
use serde_json::{Value, json};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Adds and starts a server of shard 2, and waits until it votes.
pub fn add_server(cluster: &mut Cluster, id: u64) -> Result<()> {
    cluster.admin(&["metadata", "add", &id.to_string(), &free_address()?, "--shard", "2"])?;
    cluster.start_more(&format!("metadata-{id}"), "config.toml")?;
    cluster.wait_healthy(LIMIT)
}

pub fn await_second_shard(cluster: &Cluster) -> Result<()> {
    until("shard 2 takes volumes", LIMIT, || {
        let shards = cluster.status()?["shards"].clone();
        ensure!(shards[1]["takes_volumes"] == true, "{shards}");
        Ok(())
    })
}

fn mount(cluster: &mut Cluster, volume: &str) -> Result<(usize, PathBuf)> {
    let number = cluster.prepare_mount_of(&Wanted { volume, ..Wanted::default() })?;
    let mount = cluster.mounted(number);
    mount.process().start()?;
    mount.wait_ready()?;
    Ok((number, mount.path().to_owned()))
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let mut file = std::fs::File::create(path)?;
    file.write_all(bytes)?;
    Ok(file.sync_all()?)
}

fn volumes_by_shard(cluster: &Cluster) -> Result<Value> {
    let status = cluster.status()?;
    Ok(status["shards"].as_array().into_iter().flatten().map(|shard| shard["volumes"].clone()).collect())
}

/// The number of inodes in all shards, if `fsck` finds nothing.
fn fsck(cluster: &Cluster) -> Result<Value> {
    let (report, is_clean) = cluster.admin_json(&["fsck", "--json"], 2 * LIMIT)?;
    ensure!(is_clean, "{report}");
    Ok(report["inodes"].clone())
}

#[test]
fn a_second_shard_serves_its_volumes_and_fails_alone() -> Result<()> {
    if !can_mount("shards::a_second_shard_serves_its_volumes_and_fails_alone", &[]) {
        return Ok(());
    }
    let mut cluster = Cluster::start(&Options { groups: Some(8), ..Options::default() })?;
    let (_, first) = mount(&mut cluster, "main")?;
    let steady = Load::start(&first, "load")?;
    (4..=6).try_for_each(|id| add_server(&mut cluster, id))?;
    await_second_shard(&cluster)?;
    cluster.admin(&["volume", "create", "second"])?;
    assert_eq!(volumes_by_shard(&cluster)?, json!([1, 1]));
    let (number, second) = mount(&mut cluster, "second")?;
    write(&second.join("file"), b"in shard 2")?;
    cluster.admin(&["snapshot", "create", "second", "one"])?;
    let (_, snapshot) = mount(&mut cluster, "second@one")?;
    assert_eq!(std::fs::read(snapshot.join("file"))?, b"in shard 2");

    let load = Load::start(&second, "load")?;
    load.wait_for(20)?;
    let leader = cluster.leader_of(2)?;
    cluster.server(&leader)?.kill()?;
    load.wait_for(20)?;
    let others: Vec<String> = (4..=6).map(|id| format!("metadata-{id}")).filter(|name| *name != leader).collect();
    others.iter().try_for_each(|name| cluster.server(name)?.kill())?;
    until("the status names the shard", LIMIT, || {
        let findings = cluster.status()?["findings"].to_string();
        ensure!(findings.contains("shard_unavailable") && !findings.contains("no_quorum"), "{findings}");
        Ok(())
    })?;
    cluster.admin(&["volume", "create", "third"])?;
    let (_, third) = mount(&mut cluster, "third")?;
    write(&third.join("file"), b"while shard 2 is down")?;
    steady.wait_for(20)?;
    let fenced = cluster.admin(&["fence", "--volume", "third", "--yes"])?;
    assert!(fenced.contains("fenced session"), "{fenced}");

    others.iter().chain([&leader]).try_for_each(|name| cluster.restart(name))?;
    load.wait_for(20)?;
    for report in [load.stop(), steady.stop()] {
        assert_eq!((report.errors(), report.missing()), (vec![], vec![]));
    }
    cluster.wait_healthy(LIMIT)?;
    fsck(&cluster)?;
    cluster.admin(&["fence", "--volume", "second", "--yes"])?;
    assert!(write(&second.join("late"), b"from a zombie").is_err());
    cluster.mounted(number).kill()
}

#[test]
fn a_metadata_backup_restores_every_shard() -> Result<()> {
    if !can_mount("shards::a_metadata_backup_restores_every_shard", &[]) {
        return Ok(());
    }
    let mut cluster = Cluster::start(&Options { metadata: 1, groups: Some(8), ..Options::default() })?;
    add_server(&mut cluster, 2)?;
    await_second_shard(&cluster)?;
    cluster.admin(&["volume", "create", "second"])?;
    assert_eq!(volumes_by_shard(&cluster)?, json!([1, 1]));
    for volume in ["main", "second"] {
        let (number, at) = mount(&mut cluster, volume)?;
        write(&at.join("file"), volume.as_bytes())?;
        cluster.mounted(number).unmount()?;
    }
    assert_eq!(fsck(&cluster)?, 4);
    let folder = cluster.folder().join("cluster");
    let text = |name: &str| folder.join(name).display().to_string();
    let (backup, configs) = (text("backup"), [1, 2].map(|id| text(&format!("metadata-{id}/config.toml"))));
    cluster.admin(&["metadata", "backup", &backup])?;
    cluster.admin(&["metadata", "backup", &text("unconfirmed"), "--unconfirmed", "2"])?;
    assert!(cluster.admin(&["metadata", "verify", &text("unconfirmed")])?.contains("in 2 volumes"));

    cluster.server("metadata-2")?.kill()?;
    let partial = cluster.admin(&["metadata", "backup", &text("partial"), "--unconfirmed", "1"]).expect_err("refused");
    assert!(format!("{partial:#}").contains("shard 2 would be missing") && !folder.join("partial").exists());
    cluster.server("metadata-1")?.kill()?;
    (1..=2).try_for_each(|id| std::fs::remove_dir_all(folder.join(format!("metadata-{id}/data"))))?;
    let words = ["metadata", "restore", &backup, "--config", &configs[0], "--config", &configs[1]];
    let one = cluster.admin(&words[..5]).expect_err("refused");
    assert!(format!("{one:#}").contains("shards 1, 2: give --config once for each"), "{one:#}");
    cluster.admin(&words)?;
    ["metadata-2", "metadata-1"].into_iter().try_for_each(|name| cluster.restart(name))?;
    await_second_shard(&cluster)?;
    for volume in ["main", "second"] {
        let (_, at) = mount(&mut cluster, volume)?;
        assert_eq!(std::fs::read(at.join("file"))?, volume.as_bytes());
        write(&at.join("after"), b"the restore")?;
    }
    add_server(&mut cluster, 3)?;
    assert_eq!(fsck(&cluster)?, 6);
    Ok(())
}

/// Adds shards 2 and 3 by tokens, with the servers 2 and 3, to a cluster with one server.
fn with_three_shards() -> Result<Cluster> {
    let mut cluster = Cluster::start(&Options { metadata: 1, groups: Some(8), ..Options::default() })?;
    for id in ["2", "3"] {
        let token = cluster.admin(&["token", "create", "metadata", id, &free_address()?, "--shard", id])?;
        let name = format!("metadata-{id}");
        let directory = cluster.folder().join("cluster").join(&name);
        must(Command::new(holdfast()?).arg("join").arg(directory).env("HOLDFAST_TOKEN", token), LIMIT)?;
        cluster.start_more(&name, "config.toml")?;
        cluster.wait_healthy(LIMIT)?;
    }
    Ok(cluster)
}

#[test]
fn the_first_of_three_shards_fails_alone() -> Result<()> {
    if !can_mount("shards::the_first_of_three_shards_fails_alone", &[]) {
        return Ok(());
    }
    let mut cluster = with_three_shards()?;
    let (_, first) = mount(&mut cluster, "main")?;
    write(&first.join("file"), b"in shard 1")?;
    cluster.server("metadata-1")?.kill()?;
    until("the status names the shard", LIMIT, || {
        let findings = cluster.status()?["findings"].to_string();
        ensure!(findings.contains("metadata shard 1 has no leader") && !findings.contains("no_quorum"), "{findings}");
        Ok(())
    })?;
    cluster.admin(&["volume", "create", "second"])?;
    let (number, second) = mount(&mut cluster, "second")?;
    write(&second.join("file"), b"while shard 1 is down")?;
    cluster.admin(&["snapshot", "create", "second", "one"])?;
    cluster.admin(&["fence", "--volume", "second", "--yes"])?;
    assert!(write(&second.join("late"), b"from a zombie").is_err());
    cluster.mounted(number).kill()?;

    cluster.server("metadata-2")?.kill()?;
    until("the status counts the voters of all shards", LIMIT, || {
        let findings = cluster.status()?["findings"].to_string();
        ensure!(findings.contains("1 of 3 metadata servers answer"), "{findings}");
        Ok(())
    })?;
    ["metadata-1", "metadata-2"].into_iter().try_for_each(|name| cluster.restart(name))?;
    cluster.wait_healthy(LIMIT)?;
    assert_eq!(std::fs::read(first.join("file"))?, b"in shard 1");
    let (_, snapshot) = mount(&mut cluster, "second@one")?;
    assert_eq!(std::fs::read(snapshot.join("file"))?, b"while shard 1 is down");
    fsck(&cluster).map(drop)
}

#[test]
fn a_backup_from_the_last_server_of_a_lost_shard_has_the_later_volumes_of_the_others() -> Result<()> {
    if !can_mount("shards::a_backup_from_the_last_server_of_a_lost_shard_has_the_later_volumes_of_the_others", &[]) {
        return Ok(());
    }
    let mut cluster = with_three_shards()?;
    for (id, shard) in [("4", "1"), ("5", "2")] {
        cluster.admin(&["metadata", "add", id, &free_address()?, "--shard", shard])?;
        cluster.start_more(&format!("metadata-{id}"), "config.toml")?;
        cluster.wait_healthy(LIMIT)?;
    }
    ["metadata-1", "metadata-4"].into_iter().try_for_each(|name| cluster.server(name)?.kill())?;
    cluster.admin(&["volume", "create", "later"])?;
    let (number, later) = mount(&mut cluster, "later")?;
    write(&later.join("file"), b"while shard 1 is down")?;
    cluster.mounted(number).unmount()?;
    cluster.restart("metadata-1")?;
    let backup = cluster.folder().join("backup").display().to_string();
    cluster.admin(&["metadata", "backup", &backup, "--unconfirmed", "1"])?;
    let verified = cluster.admin(&["metadata", "verify", &backup])?;
    assert!(verified.contains("whole: 2 files and directories"), "{verified}");
    Ok(())
}

#[test]
fn an_empty_shard_that_has_lost_its_server_is_left_out_of_a_backup_and_can_be_abandoned() -> Result<()> {
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), ..Options::default() };
    let mut cluster = Cluster::start(&options)?;
    let folder = cluster.folder().join("cluster");
    let text = |name: &str| folder.join(name).display().to_string();
    add_server(&mut cluster, 2)?;
    cluster.server("metadata-2")?.kill()?;
    cluster.admin(&["metadata", "replace", "2"])?;
    cluster.start_more("metadata-3", "config.toml")?;
    until("the remedy", LIMIT, || {
        let findings = cluster.status()?["findings"].to_string();
        ensure!(findings.contains("abandon the shard: holdfast admin metadata remove 2"), "{findings}");
        ensure!(!findings.contains("metadata replace 2"), "{findings}");
        Ok(())
    })?;
    let empty = cluster.admin(&["metadata", "backup", &text("empty"), "--unconfirmed", "3"]).expect_err("refused");
    assert!(format!("{empty:#}").contains("no copy of metadata shard 2"), "{empty:#}");
    cluster.admin(&["metadata", "backup", &text("last"), "--unconfirmed", "1"])?;
    cluster.admin(&["metadata", "verify", &text("last")])?;

    assert!(cluster.admin(&["metadata", "remove", "2"])?.contains("was abandoned"));
    cluster.server("metadata-3")?.kill()?;
    cluster.wait_healthy(LIMIT)?;
    cluster.admin(&["metadata", "backup", &text("new")])?;

    cluster.server("metadata-1")?.kill()?;
    std::fs::remove_dir_all(folder.join("metadata-1/data"))?;
    let said = cluster.admin(&["metadata", "restore", &text("last"), "--config", &text("metadata-1/config.toml")])?;
    assert!(said.contains("metadata shard 2 had no volumes"), "{said}");
    cluster.restart("metadata-1")?;
    cluster.wait_healthy(LIMIT)?;
    fsck(&cluster).map(drop)
}
