//! The whole Raft logs of every release replay to the rows that the release itself had.
//!
//! A server that loses power before it has synced its tables has only its log, so a rule of `apply` may never change.
//! Two of the three founders lose their tables here. The third keeps what the release's own `apply` has written.

use crate::released_data::{PROGRAMS, SHARD_2, compare, present, sites, start, unpacked};
use anyhow::{Result, ensure};
use holdfast_metadata_server::backup::{Reader, Row};
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::site::{LIMIT, SERVERS, Site};
use holdfast_tests::{can_mount, metrics, until};
use holdfast_types::ShardId;
use std::collections::BTreeSet;

/// Shard 0's tables of the applied position and of the events. The cluster records each backup as an event.
const CHANGED_BY_A_BACKUP: [u8; 2] = [0x00, 0x27];

/// Starts the cluster with two servers that have only their logs, and compares its files and its servers' rows.
fn replay(site: &mut Site) -> Result<()> {
    for server in &SERVERS[..2] {
        let tables = format!("find {} -path '*/shard-?/table' -prune", quote(site.cluster().join(server)));
        let deleted = shell(&format!("{tables} -print -exec rm -r {{}} +"), LIMIT)?;
        assert_eq!(deleted.lines().count(), 2, "the tables of {server}: {deleted}");
    }
    let servers = present(site, &[&SERVERS[..], &SHARD_2[..]].concat());
    start(site, &servers)?;
    compare(site, "after the replay")?;
    for server in &SERVERS[..2] {
        let installed = metrics::value(&site.metrics(server)?, "holdfast_metadata_snapshots_installed_total")?;
        assert!(installed < 1.0, "{server} has copied the tables instead of replaying its log");
    }
    // The cluster may still be cleaning up after the mounts. A wrong replay never becomes equal.
    until("the rows that the release had", LIMIT, || {
        let released = rows(site, "3")?;
        for server in ["1", "2"] {
            let replayed = rows(site, server)?;
            let differing: Vec<_> = replayed.symmetric_difference(&released).take(6).collect();
            ensure!(differing.is_empty(), "server {server} differs in {differing:?}");
        }
        Ok(())
    })
}

/// A server's rows of shards 0 and 1, without those that this backup of them changes.
fn rows(site: &Site, server: &str) -> Result<BTreeSet<(ShardId, Row)>> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("backup");
    site.admin(&["metadata", "backup", &file.to_string_lossy(), "--unconfirmed", server])?;
    let (mut reader, _) = Reader::open(std::fs::File::open(file)?)?;
    let is_compared = |(shard, (key, _)): &(ShardId, Row)| {
        *shard == ShardId::VOLUMES || (*shard == ShardId::CLUSTER && !CHANGED_BY_A_BACKUP.contains(&key[0]))
    };
    let mut all = BTreeSet::new();
    while let Some((shard, rows)) = reader.next_rows()? {
        all.extend(rows.into_iter().map(|row| (shard, row)).filter(is_compared));
    }
    Ok(all)
}

#[test]
fn the_logs_of_every_release_replay() {
    if can_mount("the_logs_of_every_release_replay", &PROGRAMS) {
        sites("killed").for_each(|mut site| replay(&mut site).expect("replayed"));
    }
}

#[test]
fn logs_with_locks_fences_and_resumes_replay() {
    if can_mount("logs_with_locks_fences_and_resumes_replay", &PROGRAMS) {
        for name in ["logs-unfinalized", "logs-finalized"] {
            replay(&mut unpacked("0.5.0", name)).expect(name);
        }
    }
}

#[test]
fn encrypted_directories_of_release_0_5_open_and_replay() {
    if !can_mount("encrypted_directories_of_release_0_5_open_and_replay", &PROGRAMS) {
        return;
    }
    let mut site = unpacked("0.5.0", "logs-encrypted");
    let (image, at) = (quote(site.folder().join("cluster.img")), quote(site.cluster()));
    site.janitor().promise(&format!("umount -l {at}")).expect("promised");
    shell(&format!("mount -o loop {image} {at}"), LIMIT).expect("mounted");
    // The tables can be found only once their servers have given the kernel the keys.
    let servers = present(&site, &SERVERS);
    site.start(&servers, &holdfast().expect("built")).expect("opened");
    for server in servers {
        site.process(server).and_then(|process| process.kill()).expect("killed");
    }
    replay(&mut site).expect("replayed");
}
