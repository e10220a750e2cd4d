//! A backup goes where the user meant, and is as secret as the cluster.

use anyhow::ensure;
use holdfast_tests::command::{Said, holdfast, run};
use holdfast_tests::lab::Lab;
use holdfast_tests::until;
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

fn path(lab: &Lab, name: &str) -> String {
    lab.folder().join(name).display().to_string()
}

fn new_key(lab: &Lab) -> String {
    std::fs::write(path(lab, "key"), "a passphrase").expect("written");
    path(lab, "key")
}

/// Runs an admin command in the directory `shell`, with these variables.
fn typed(lab: &Lab, variables: &[(&str, &str)], line: &str) -> Said {
    std::fs::create_dir_all(path(lab, "shell")).expect("created");
    let mut command = Command::new(holdfast().expect("built"));
    command.current_dir(path(lab, "shell")).env("HOLDFAST_CLUSTER", lab.file()).envs(variables.iter().copied());
    run(command.arg("admin").args(line.split(' ')), LIMIT).expect(line)
}

/// Waits until the only task has succeeded, or has failed with this text.
fn wait_for_run(lab: &Lab, error: Option<&str>) -> Value {
    let has_ended = || {
        let task = lab.json("schedule list")[0].clone();
        let has_succeeded = task["last_success_at"].is_string() && task["next_in_seconds"].as_u64() > Some(0);
        ensure!(error.map_or(has_succeeded, |text| task["error"].to_string().contains(text)), "{task}");
        Ok(task)
    };
    until("a run", LIMIT, has_ended).expect("in time")
}

fn declare_encrypted(lab: &mut Lab) {
    let config = lab.folder().join("cluster/metadata-1/config.toml");
    let text = std::fs::read_to_string(&config).expect("read");
    std::fs::write(&config, format!("{text}\n[encryption]\ndeclared = true\n")).expect("written");
    lab.server("metadata-1").and_then(|server| server.kill()).expect("killed");
    lab.server("metadata-1").and_then(|server| server.start()).expect("started");
    lab.wait_healthy(LIMIT).expect("healthy");
}

#[test]
fn an_encrypted_cluster_starts_a_plain_repository_only_when_it_is_told_to() {
    let mut lab = Lab::start(1, 1);
    let [early, old, new] = ["early", "old", "new"].map(|name| path(&lab, name));
    lab.run(&format!("schedule target set early {early}"));
    lab.run(&format!("backup create main {old}"));
    declare_encrypted(&mut lab);
    for line in [
        "backup create main",
        "schedule target set new",
        "schedule set main --backups daily=1 --to",
        "schedule metadata daily=1 --to",
        "volume create db --backups daily=1 --to",
    ] {
        lab.refuses(&format!("{line} {new}"), "--plain");
    }
    lab.run("schedule metadata daily=1 --to early");
    wait_for_run(&lab, Some("would not be encrypted"));
    assert!(!Path::new(&early).exists() && !Path::new(&new).exists());
    lab.run("schedule target set early --plain");
    wait_for_run(&lab, None);
    lab.run("schedule metadata none");

    lab.run(&format!("schedule target set old {old}"));
    assert_eq!(lab.json("backup create main old")["new_repository"], false);
    assert_eq!(lab.json(&format!("backup create main {new} --plain"))["encrypted"], false);
    std::fs::remove_dir_all(&new).expect("removed");
    lab.refuses(&format!("backup create main {new} --new-repository"), "--plain");

    lab.run(&format!("schedule verify daily --target {}", path(&lab, "absent")));
    wait_for_run(&lab, Some("there are no backups"));
    assert!(!lab.folder().join("absent").exists(), "a verification starts no repository");
}

#[test]
fn a_target_keeps_its_key_in_a_new_repository_and_in_a_new_place() {
    let lab = Lab::start(1, 1);
    let (key, first, second) = (new_key(&lab), path(&lab, "first"), path(&lab, "second"));
    let said = typed(&lab, &[("HOLDFAST_BACKUP_KEY_FILE", &key)], &format!("schedule target set offsite {first}"));
    assert!(said.success, "{said:?}");
    lab.refuses(&format!("backup create main {first}"), "--plain");
    lab.run("schedule set main --backups daily=1 --to offsite");
    wait_for_run(&lab, None);
    std::fs::remove_dir_all(&first).expect("removed");
    for (url, option) in [(&first, " --new-repository"), (&second, "")] {
        lab.run(&format!("schedule target set offsite {url}{option}"));
        wait_for_run(&lab, None);
        lab.refuses(&format!("backup list {url}"), "the backups are encrypted");
    }
    std::fs::remove_dir_all(&first).expect("removed");
    lab.refuses(&format!("backup create main {first} --new-repository"), "--plain");

    // The metadata servers lack this variable.
    let line = format!("schedule set main --to {}", path(&lab, "third"));
    assert!(typed(&lab, &[("HOLDFAST_BACKUP_KEY", "a passphrase")], &line).success);
    let task = wait_for_run(&lab, Some("would not be encrypted"));
    assert!(task["last_success_at"].is_null(), "that was another target's: {task}");
}

#[test]
fn every_backup_command_takes_a_targets_name_and_no_word_becomes_a_directory() {
    let lab = Lab::start(1, 1);
    let (key, other_key) = (new_key(&lab), path(&lab, "other-key"));
    std::fs::write(&other_key, "another").expect("written");
    lab.run(&format!("schedule target set offsite {} --key-file {key}", path(&lab, "nas")));
    for (line, is_accepted, text) in [
        ("backup create main offsite", true, " encrypted, in a new repository"),
        ("backup list offsite", true, "main"),
        ("backup verify offsite", true, "1 backup sound"),
        ("backup restore offsite --as copy", true, "restored"),
        ("backup extract offsite main / --to ../extracted", true, "extracted"),
        ("backup prune offsite --keep-last 1", true, "freed"),
        ("backup accept offsite main", true, "nothing to accept"),
        ("backup create main offsite --plain", false, "contradicts"),
        ("backup create main ofsite", false, "./ofsite"),
        ("metadata backup offsite", false, "schedule metadata"),
        ("backup change-key offsite --new-key-file ../other-key", true, "changed the key"),
    ] {
        let said = typed(&lab, &[("HOLDFAST_BACKUP_KEY_FILE", &other_key)], line);
        let is_said = said.stdout.contains(text) || said.stderr.contains(text);
        assert!(said.success == is_accepted && is_said, "{line}: {said:?}");
    }
    assert_eq!(std::fs::read_dir(path(&lab, "shell")).expect("listed").count(), 0);
    for line in ["backup create main ./local", "backup create main local", "backup create main ./offsite"] {
        assert!(typed(&lab, &[], line).success, "{line}");
    }
    assert!(typed(&lab, &[], "backup prune offsite --keep-last 1").stderr.contains("is both"));
}

#[test]
fn a_place_whose_repository_is_gone_gets_another_only_on_request() {
    let lab = Lab::start(1, 1);
    let [disk, away, link, url] = ["disk", "away", "link", "disk/backups"].map(|name| path(&lab, name));
    assert_eq!(lab.json(&format!("backup create main {url}"))["new_repository"], true);
    std::fs::rename(&disk, &away).expect("unmounted");
    std::fs::create_dir(&disk).expect("its mount point");
    std::os::unix::fs::symlink(&disk, &link).expect("linked");
    for spelling in [url.clone(), format!("file://{url}/"), format!("{link}/backups"), "../disk/backups".into()] {
        let said = typed(&lab, &[], &format!("backup create main {spelling}"));
        assert!(!said.success && said.stderr.contains("--new-repository"), "{spelling}: {said:?}");
    }
    lab.run(&format!("schedule metadata daily=1 --to {url}"));
    wait_for_run(&lab, Some("--new-repository"));
    lab.run("schedule metadata none");
    lab.run(&format!("schedule target remove {url}"));
    assert_eq!(std::fs::read_dir(&disk).expect("listed").count(), 0);

    // Two disks take turns.
    assert_eq!(lab.json(&format!("backup create main {url} --new-repository"))["new_repository"], true);
    std::fs::rename(&disk, path(&lab, "second")).and_then(|()| std::fs::rename(&away, &disk)).expect("swapped");
    lab.run(&format!("backup create main {url}"));
    assert_eq!(lab.column(&format!("backup list {url}"), "id").len(), 2);

    let copied = path(&lab, "second/backups");
    lab.run(&format!("backup restore {copied} --as copy"));
    std::fs::remove_dir_all(&copied).expect("removed");
    lab.refuses(&format!("backup create main {copied}"), "--new-repository");
}
