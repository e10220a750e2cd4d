//! Snapshots and backups that the cluster takes and prunes by itself.

use anyhow::{Result, ensure};
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::{can_mount, metrics, until};
use serde_json::json;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

fn wait<T>(what: &str, condition: impl FnMut() -> Result<T>) -> T {
    until(what, LIMIT, condition).expect("in time")
}

/// Waits until the names of a volume's snapshots satisfy a condition, and returns them.
fn wait_for_names(lab: &Lab, volume: &str, holds: impl Fn(&[String]) -> bool) -> Vec<String> {
    wait("the snapshots", || {
        let names = lab.column(&format!("snapshot list {volume} --quick"), "name");
        ensure!(holds(&names), "{names:?}");
        Ok(names)
    })
}

/// The first line of `admin status`, and its exit status without and with `--strict`.
fn verdict(lab: &Lab) -> String {
    let status = format!("{} admin --cluster {} status", quote(holdfast().expect("built")), quote(lab.file()));
    let codes = format!("for flag in '' --strict; do {status} $flag >/dev/null && echo 0 || echo $?; done");
    shell(&format!("{{ {status} || true; }} | sed -n 1p; {codes}"), LIMIT).expect("it runs").trim().replace('\n', " | ")
}

fn assert_healthy(lab: &Lab) {
    // A host's full disk is a warning.
    let has_warning = lab.status().expect("a status")["findings"].to_string().contains("\"severity\":\"warning\"");
    assert_eq!(verdict(lab), format!("healthy | 0 | {}", u8::from(has_warning)));
}

fn kill_leader(lab: &mut Lab) {
    let leader = lab.leader().expect("a leader");
    lab.server(&leader).and_then(|server| server.kill()).expect("killed");
}

#[test]
fn scheduled_snapshots_survive_an_election_and_only_they_are_pruned() {
    if !can_mount("schedules::scheduled_snapshots_survive_an_election_and_only_they_are_pruned", &[]) {
        return;
    }
    let mut lab = Lab::start(3, 1);
    lab.refuses("schedule set main --snapshots daily", "INTERVAL=COUNT");
    lab.refuses("schedule set main --backups daily=1", "no backup target");
    lab.run("volume create db --snapshots 1s=1000");
    lab.run("schedule set main --snapshots hourly=5");
    let before = wait_for_names(&lab, "db", |names| names.len() >= 2).len();
    kill_leader(&mut lab);
    let names = wait_for_names(&lab, "db", |names| names.len() >= before + 3);
    let runs: Vec<usize> =
        names.iter().map(|name| name.rsplit('-').next().and_then(|run| run.parse().ok()).expect("a run")).collect();
    assert_eq!(runs, (1..=names.len()).collect::<Vec<_>>(), "no run is skipped or repeated");
    assert_eq!(
        lab.column("snapshot list main", "name").len(),
        1,
        "the new leader knows that the hour has its snapshot"
    );

    lab.run("snapshot create db auto-by-hand");
    wait_for_names(&lab, "db", |names| names.last().is_some_and(|newest| newest != "auto-by-hand"));
    let (mounted, _) = lab.attach(&format!("db@{}", names[0]), "");
    assert_eq!(lab.json("schedule set db --snapshots weekly=0,1s=999,hourly=1")[0]["rules"], "1s=999,hourly=1");
    assert_eq!(lab.json("schedule set db --snapshots hourly=1")[0]["rules"], "1s=999,hourly=1", "a rule stays");
    lab.run("schedule set db --snapshots 1s=0");
    let kept = wait_for_names(&lab, "db", |names| names.len() == 3);
    assert_eq!(kept[..2], [names[0].as_str(), "auto-by-hand"], "the first of the hour, and then the newest");
    lab.run("schedule set db --snapshots none,1s=1");
    wait_for_names(&lab, "db", |now| now.len() == 3 && now[..2] == kept[..2] && now[2] != kept[2]);
    lab.detach(mounted);
    wait_for_names(&lab, "db", |names| names[0] == "auto-by-hand");

    lab.run("schedule clear db");
    assert_eq!(lab.column("schedule list", "volume"), ["main"]);
    lab.run("volume delete db");
    assert!(lab.column("snapshot list db --quick", "name").len() > 1, "an undelete would bring them back");
    lab.run("volume purge db");
    wait_for_names(&lab, "db", |names| names == ["auto-by-hand"]);
}

#[test]
fn scheduled_backups_are_pruned_and_a_failure_is_a_finding_that_prunes_nothing() {
    if !can_mount("schedules::scheduled_backups_are_pruned_and_a_failure_is_a_finding_that_prunes_nothing", &[]) {
        return;
    }
    let mut lab = Lab::start(3, 1);
    let (repository, key, out) = (lab.folder().join("backups"), lab.folder().join("key"), lab.folder().join("plugin"));
    let (url, secret) = (repository.display(), "a passphrase that only this test knows");
    std::fs::write(&key, secret).expect("written");
    let backups = format!("backup list {url} --key-file {}", key.display());
    lab.within("main", "echo precious > file");
    lab.run(&format!("backup create main {url} --key-file {}", key.display()));
    let by_hand = lab.column(&backups, "id");
    lab.run(&format!("schedule target set default {url} --key-file {}", key.display()));

    lab.run(&format!("credential create plugin --role provisioner --out {}", out.display()));
    let plugin =
        format!("{} admin --cluster {} schedule", quote(holdfast().expect("built")), quote(out.join("cluster.toml")));
    let elsewhere = quote(lab.folder().join("elsewhere"));
    let said = shell(&format!("! {plugin} set main --backups 1s=2 --to {elsewhere} 2>&1"), LIMIT).expect("refused");
    assert!(said.contains("needs the role administrator"), "{said}");
    shell(&format!("{plugin} set main --backups 2s=2"), LIMIT).expect("it may use a target");
    lab.refuses("schedule target remove default", "\"main\"");

    let wait_for_new = |lab: &Lab, old: &[String]| {
        wait("two new backups, and no others but the manual one", || {
            let ids = lab.column(&backups, "id");
            ensure!(ids.len() == 3 && ids[0] == by_hand[0] && ids[1..].iter().all(|id| !old.contains(id)), "{ids:?}");
            Ok(ids)
        })
    };
    let first = wait_for_new(&lab, &[]);
    kill_leader(&mut lab);
    wait_for_new(&lab, &first);

    let moved = lab.folder().join("moved");
    std::fs::rename(&key, &moved).expect("renamed");
    let has_failed = |times: f64| {
        wait("failed runs", || {
            let text = metrics::get(&metrics::address(lab.folder(), &lab.leader()?)?, "/metrics")?;
            ensure!(
                metrics::value(&text, "holdfast_cluster_schedule_failures{volume=\"main\",task=\"backup\"}")? >= times
            );
            Ok(text)
        })
    };
    has_failed(1.0);
    let kept = lab.column(&format!("backup list {url} --key-file {}", moved.display()), "id");
    assert!(has_failed(3.0).contains("holdfast_cluster_findings{code=\"backup_failed\"} 1"));
    assert!(lab.status().expect("a status")["findings"].to_string().contains(&*key.to_string_lossy()));
    assert_eq!(lab.column(&format!("backup list {url} --key-file {}", moved.display()), "id"), kept);
    let prune = format!("backup prune {url} --key-file {} --keep-last 1", moved.display());
    assert_eq!(lab.json(&prune)["removed"], json!([]), "the schedule's backups neither expire nor displace others");
    let preview = lab.json(&format!("{prune} --owner schedule --dry-run"));
    assert_eq!(preview["would_remove"], json!(kept[1..kept.len() - 1]));
    assert_eq!(
        (&preview["backups"][0]["volume"], &preview["backups"][0]["owner"]),
        (&json!("main"), &json!("schedule"))
    );
    std::fs::rename(&moved, &key).expect("renamed");
    lab.run("schedule set main --backups none,daily=2");
    wait("a success that leaves no snapshot and no session", || {
        // One answer must show both: a task that is due also waits, and then runs.
        let task = &lab.json("schedule list")[0];
        ensure!(task["state"] == "waiting" && task["next_in_seconds"].as_u64() > Some(0), "{task}");
        ensure!(lab.json("snapshot list --quick") == json!([]) && lab.json("sessions") == json!([]));
        Ok(())
    });
    let newest = lab.column(&backups, "id").pop().expect("a backup");
    lab.run(&format!("backup restore {url} {newest} --as restored --key-file {}", key.display()));
    assert_eq!(lab.within("restored", "cat file"), "precious\n");
}

/// Waits until the task of a volume has an error with this text.
fn wait_for_error(lab: &Lab, volume: &str, text: &str) {
    wait("a failed run", || {
        let tasks = lab.json("schedule list");
        let has_it = |task: &serde_json::Value| task["volume"] == volume && task["error"].to_string().contains(text);
        ensure!(tasks.as_array().expect("a list").iter().any(has_it), "{tasks}");
        Ok(())
    });
}

#[test]
fn backups_that_hang_or_need_too_much_memory_harm_only_themselves() {
    let mut lab = Lab::start(1, 1);
    // Opening it blocks, like a file on a hung NFS server.
    let key = lab.folder().join("key");
    shell(&format!("mkfifo {}", quote(&key)), LIMIT).expect("created");
    let (hung, healthy) = (lab.folder().join("hung"), lab.folder().join("healthy"));
    lab.run(&format!("schedule target set hung {} --key-file {}", hung.display(), key.display()));
    for volume in ["a", "b", "c"] {
        lab.run(&format!("volume create {volume} --backups daily=1 --to hung"));
    }
    lab.run(&format!("schedule set main --backups daily=1 --to {}", healthy.display()));
    wait("a backup to the healthy target", || {
        let tasks = lab.json("schedule list");
        let succeeded = tasks.as_array().expect("a list").iter().filter(|task| !task["last_success_at"].is_null());
        ensure!(succeeded.map(|task| &task["volume"]).eq(["main"]), "{tasks}");
        Ok(())
    });

    let config = lab.folder().join("cluster/metadata-1/config.toml");
    let text = std::fs::read_to_string(&config).expect("read");
    std::fs::write(&config, format!("backup-memory = \"64 KiB\"\n{text}")).expect("written");
    lab.server("metadata-1").and_then(|server| server.kill()).expect("killed");
    lab.server("metadata-1").and_then(|server| server.start()).expect("started");
    wait_for_error(&lab, "c", "backup-memory");
}

#[test]
fn a_target_whose_repository_is_gone_or_replaced_fails_until_it_is_told_to_forget_it() {
    let lab = Lab::start(1, 1);
    let (disk, away) = (lab.folder().join("disk"), lab.folder().join("away"));
    let url = disk.join("backups").display().to_string();
    let wait_for_state = |state: &str, text: &str| {
        wait(state, || {
            let task = &lab.json("schedule list")[0];
            ensure!(task["state"] == state && task["error"].as_str().unwrap_or_default().contains(text), "{task}");
            ensure!(task["next_in_seconds"].as_u64() > Some(0), "{task}");
            Ok(())
        })
    };
    lab.refuses(&format!("backup create main {url} --existing"), "its disk is mounted");
    lab.run(&format!("schedule target set default {url}"));
    lab.run("schedule set main --backups daily=1");
    wait_for_state("waiting", "");
    assert_healthy(&lab);
    std::fs::rename(&disk, away).expect("renamed");
    lab.run(&format!("schedule target set default {url}"));
    lab.run("schedule set main --backups daily=2");
    wait_for_state("failed", "and now holds none");
    assert!(!disk.exists());
    assert_eq!(verdict(&lab), "NOT HEALTHY: degraded, and BACKUPS ARE FAILING | 1 | 1");
    assert_eq!(lab.json(&format!("backup create main {url} --new-repository"))["new_repository"], true);
    lab.run("schedule set main --backups daily=3");
    wait_for_state("failed", "--new-repository");
    lab.run(&format!("schedule target set default {url} --new-repository"));
    wait_for_state("waiting", "");
    assert_eq!(lab.column(&format!("backup list {url}"), "id").len(), 2);
    assert_healthy(&lab);

    // The exit status and the JSON of release 0.2.0 stay for the failures that it knew.
    lab.run(&format!("schedule target set default {url} --key-file {}", disk.join("absent").display()));
    lab.run("schedule set main --backups daily=5");
    wait_for_state("failed", "absent");
    assert_eq!(verdict(&lab), "BACKUPS ARE FAILING; the cluster serves normally | 0 | 1");
    let status = lab.status().expect("a status");
    assert!(status["healthy"] == true && status["state"] == "healthy" && status["backups_failing"] == true, "{status}");
}

#[test]
fn a_target_gets_metadata_backups_and_its_damage_is_a_finding() {
    let lab = Lab::start(1, 1);
    let (repository, file) = (lab.folder().join("backups"), lab.folder().join("extracted"));
    let (url, list) = (repository.display(), format!("backup list {}", repository.display()));
    let wait_for_success = || {
        wait("a success", || {
            let task = &lab.json("schedule list")[0];
            ensure!(task["state"] == "waiting" && task["next_in_seconds"].as_u64() > Some(0), "{task}");
            Ok(())
        })
    };
    lab.refuses("schedule metadata daily=1", "no backup target");
    lab.run(&format!("schedule target set default {url}"));
    lab.run("schedule metadata daily=1");
    wait_for_success();
    let first = lab.column(&list, "id");
    lab.run("volume create later");
    assert_eq!(lab.json("schedule metadata 1s=1")[0]["rules"], "1s=1,daily=1");
    lab.run("schedule metadata daily=0");
    wait("a newer backup alone", || {
        let ids = lab.column(&list, "id");
        ensure!(ids.len() == 1 && ids != first, "{ids:?}");
        Ok(())
    });
    lab.admin(&["schedule", "metadata", "none,0 0 29 2 * Asia/Tokyo=1"]).expect("set");
    wait_for_success();
    lab.refuses("schedule target remove default", "schedule metadata none");
    lab.run("schedule metadata none");
    lab.run(&format!("backup extract {url} .metadata metadata.bak --to {}", file.display()));
    lab.run(&format!("metadata verify {}", file.display()));
    assert!(String::from_utf8_lossy(&std::fs::read(&file).expect("read")).contains("later"));

    lab.run("schedule verify weekly");
    wait_for_success();
    for pack in std::fs::read_dir(repository.join("packs")).expect("listed") {
        let pack = std::fs::File::options().write(true).open(pack.expect("listed").path()).expect("opened");
        std::os::unix::fs::FileExt::write_all_at(&pack, b"rot", 0).expect("written");
    }
    lab.run("schedule verify 1s");
    wait("the finding", || {
        let findings = lab.status()?["findings"].to_string();
        ensure!(findings.contains("backup target default") && findings.contains("backups are damaged"), "{findings}");
        Ok(())
    });
    lab.run(&format!("backup prune {url} {}", lab.column(&list, "id").join(" ")));
    // It runs every second, so it may never be seen waiting. Only a success clears its error.
    wait("a sound verification", || {
        let task = &lab.json("schedule list")[0];
        ensure!(task["task"] == "verification" && task["error"].is_null(), "{task}");
        Ok(())
    });
}
