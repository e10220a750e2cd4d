//! How builds appear to an administrator: the version in every output, and a mount that keeps its old binary.

use anyhow::{Result, ensure};
use holdfast_tests::command::{holdfast, must};
use holdfast_tests::metrics::{address, get};
use holdfast_tests::site::{LIMIT, SERVERS, Site, install};
use holdfast_tests::{Cluster, Options, can_mount, until};
use holdfast_wire::level::Level;
use serde_json::Value;
use std::io::Write;
use std::process::Command;

#[test]
fn version_status_and_metrics_name_the_same_build() {
    let small = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let cluster = Cluster::start(&small).expect("a healthy cluster");
    let run = |words: &[&str]| {
        let mut command = Command::new(holdfast().expect("built"));
        must(command.args(words).env("HOLDFAST_CLUSTER", cluster.file()), LIMIT).expect("succeeds")
    };
    let version = run(&["--version"]);
    let build = version.trim().strip_prefix("holdfast ").expect("the program's name");
    let commit = build.strip_prefix(env!("CARGO_PKG_VERSION")).expect("the version").trim_matches([' ', '(', ')']);
    let in_git = holdfast_tests::command::repository().join(".git").exists();
    assert!(!in_git || commit.len() >= 7, "no commit in {version}");

    let status = run(&["admin", "status"]);
    assert!(
        status.contains(&format!("{build}, feature level {}", Level::NEWEST)) && !status.contains("finalize"),
        "{status}"
    );
    assert!(run(&["admin", "upgrade", "finalize"]).contains("already"), "a new cluster starts at the newest level");
    let commit = if commit.is_empty() { "unknown" } else { commit };
    let wanted = format!("holdfast_build_info{{version=\"{}\",commit=\"{commit}\"}} 1", env!("CARGO_PKG_VERSION"));
    for server in ["metadata-1", "storage-1"] {
        let metrics = get(&address(cluster.folder(), server).expect("configured"), "/metrics").expect("answers");
        assert!(metrics.contains(&wanted), "{server} lacks {wanted}");
    }
}

/// Waits until `admin sessions` shows this failure for the only session, as JSON and as a table. A server keeps the
/// report for one connection, so it can vanish for a second while a new worker looks for the leader.
fn wait_for_failure(site: &Site, wanted: Option<&str>) -> Result<Value> {
    until("the state of the upgrade in `admin sessions`", LIMIT, || {
        let session = site.admin_json(&["sessions"])?[0].take();
        let as_wanted = match (session["takeover_failure"].as_str(), wanted) {
            (Some(found), Some(wanted)) => found.contains(wanted),
            (found, wanted) => found == wanted,
        };
        ensure!(as_wanted && session["build"].is_string(), "{session}");
        let table = site.admin(&["sessions"])?;
        ensure!(table.contains("kept its old worker") == wanted.is_some(), "{table}");
        Ok(session)
    })
}

fn fail_to_upgrade(site: &mut Site) -> Result<()> {
    let (built, program) = (holdfast()?, site.folder().join("holdfast"));
    site.init(&built)?;
    site.start(&SERVERS, &built)?;
    install(&std::fs::read(&built)?, &program)?;
    let path = site.mount("mount", &program, "main", "noatime")?.join("file");
    let mut file = std::fs::File::create(&path)?;
    let session = wait_for_failure(site, None)?["id"].take();
    let replacements: [(Option<Vec<u8>>, _); 5] = [
        (None, Some("cannot be opened")),
        (Some(std::fs::read("/bin/false")?), Some("ended (exit status: 1)")),
        (Some(b"#!/no/such/interpreter\n".to_vec()), Some("cannot be started")),
        (Some(b"#!/usr/bin/env -S sh -c 'exec sleep 600'\n".to_vec()), Some("did not take over within")),
        (Some(std::fs::read(&built)?), None),
    ];
    for (bytes, failure) in replacements {
        file.write_all(b"x")?;
        match bytes {
            Some(bytes) => install(&bytes, &program)?,
            None => std::fs::remove_file(&program)?,
        }
        site.upgrade_mount("mount")?;
        assert_eq!(wait_for_failure(site, failure)?["id"], session);
        file.sync_all()?;
    }
    drop(file);
    assert_eq!(std::fs::read(&path)?, b"xxxxx");
    site.stop("mount")
}

#[test]
fn a_failed_mount_upgrade_keeps_the_old_binary() {
    if can_mount("a_failed_mount_upgrade_keeps_the_old_binary", &["ip", "nsenter"]) {
        let mut site = Site::new().expect("a site");
        fail_to_upgrade(&mut site).expect("the mount survives");
    }
}
