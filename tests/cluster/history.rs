//! Backups and standbys through recovery steps: metadata restores, a failback, a pruned backup and a lost pool.

use crate::restored_data::restore;
use crate::standby::wait_for_finding;
use anyhow::{Result, ensure};
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::{can_mount, until};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);

fn wait<T>(what: &str, condition: impl FnMut() -> Result<T>) -> T {
    until(what, LIMIT, condition).expect("in time")
}

pub fn read(lab: &mut Lab, volume: &str, script: &str) -> String {
    let (mount, _) = lab.attach(volume, "ro");
    let said = lab.script(mount, script);
    lab.detach(mount);
    said
}

/// Runs the command with which a finding's action ends.
pub fn obey(lab: &Lab, code: &str) -> Value {
    let command = wait(code, || {
        let status = lab.status()?;
        let finding = status["findings"].as_array().into_iter().flatten().find(|finding| finding["code"] == code);
        let command = finding.and_then(|finding| finding["action"].as_str()?.rsplit_once("holdfast "));
        command
            .map(|(_, command)| command.trim_start_matches("admin ").to_owned())
            .ok_or_else(|| anyhow::anyhow!("{status}"))
    });
    lab.json(&command)
}

#[test]
fn a_metadata_restore_that_loses_files_waits_for_the_operator_and_a_failback_finds_its_partner() {
    let name = "history::a_metadata_restore_that_loses_files_waits_for_the_operator_and_a_failback_finds_its_partner";
    if !can_mount(name, &[]) {
        return;
    }
    let (mut first, mut second) = (Lab::start(1, 1), Lab::start(1, 1));
    let [url, saved] = ["backups", "saved"].map(|name| second.folder().join(name).display().to_string());
    let back_up = |lab: &Lab, volume: &str| lab.json(&format!("backup create {volume} {url}"))["id"].clone();
    first.within("main", "echo old > old");
    first.run(&format!("metadata backup {saved}"));
    back_up(&first, "main");
    second.run(&format!("standby create copy --from {url} --source main --every 1s"));
    second.run("standby wait copy");
    second.run(&format!("metadata backup {saved}-second"));

    restore(&mut first, &saved);
    first.within("main", "echo newer | dd of=old conv=notrunc status=none; echo later > later");
    let last = back_up(&first, "main");
    assert_eq!(second.json("standby wait copy")["backup"], last, "nothing was lost");

    restore(&mut first, &saved);
    let newest = back_up(&first, "main");
    second.refuses("standby wait copy", "a decision is needed");
    assert_eq!(read(&mut second, "copy", "cat later"), "later\n");
    assert_eq!(first.json(&format!("backup prune {url} --keep-last 1"))["held"], json!([last]));
    assert_eq!(json!(first.column(&format!("backup list {url}"), "id")), json!([last, newest]));
    assert_eq!(obey(&second, "standby_held")["accepted"], true);
    assert_eq!(second.json("standby wait copy")["backup"], newest);
    first.run("ca import");
    first.run(&format!("schedule set main --backups daily=1 --to {url}"));
    assert_eq!(obey(&first, "backup_held")["accepted"], json!([last]));
    first.run("schedule clear main");
    first.run(&format!("backup prune {url} --keep-last 1 --owner manual,schedule"));
    assert_eq!(first.column(&format!("backup list {url}"), "branch_cause"), ["metadata_restore"]);

    second.run("standby wait copy");
    second.run("standby promote copy");
    second.within("copy", "rm old; echo second > second");
    first.run("volume create copy");
    back_up(&first, "copy");
    first.run(&format!("standby create main --from {url} --source copy --replace --every 1s"));
    first.refuses("standby wait main", "does not show which one");
    let handed_back = back_up(&second, "copy");
    assert_eq!(first.json("standby wait main")["backup"], handed_back);
    first.run("standby promote main");
    back_up(&first, "main");
    assert_eq!(first.json(&format!("backup prune {url} --keep-last 1"))["held"], json!([]));

    // The second site is a standby again, and has lost the file that it has removed since.
    first.within("main", "mv second old");
    let renamed = back_up(&first, "main");
    restore(&mut second, &format!("{saved}-second"));
    second.run("ca import");
    second.run(&format!("standby create copy --from {url}"));
    assert_eq!(second.json("standby wait copy")["backup"], renamed);
    assert_eq!(read(&mut second, "copy", "cat *"), "second\n");

    // Only the cluster's own volume of that name is refused.
    let (mount, path) = first.attach("main", "");
    let inside = path.join("backups").display().to_string();
    first.refuses(&format!("backup create main {inside}"), "inside the volume");
    first.refuses(&format!("schedule set main --backups daily=1 --to {inside}"), "inside the volume");
    assert_eq!(first.script(mount, "ls"), "old\n");
    second.run(&format!("backup create main {inside}"));
    let admin = format!("{} admin --cluster {}", quote(holdfast().expect("built")), quote(first.file()));
    let contained =
        format!("! unshare -Ur --uts sh -c 'hostname other && \"$@\"' - {admin} backup create main {inside} 2>&1");
    if shell("unshare -Ur --uts true", LIMIT).is_ok() {
        let said = shell(&contained, LIMIT).expect("refused");
        assert!(said.contains("inside the volume"), "{said}");
    }
    first.detach(mount);
}

#[test]
fn content_that_one_restore_has_dropped_is_still_lost_after_the_next() {
    if !can_mount("history::content_that_one_restore_has_dropped_is_still_lost_after_the_next", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let [url, saved] = ["backups", "saved"].map(|name| lab.folder().join(name).display().to_string());
    lab.within("main", "touch log");
    lab.run(&format!("metadata backup {saved}"));
    lab.within("main", "echo draft > log; sync log; echo precious > log");
    let good = lab.json(&format!("backup create main {url}"))["id"].clone();
    for _ in 0..2 {
        restore(&mut lab, &saved);
        lab.within("main", "echo more >> log");
        lab.run(&format!("backup create main {url}"));
        assert_eq!(lab.json(&format!("backup prune {url} --keep-last 1"))["held"][0], good);
    }
}

#[test]
fn the_restore_of_metadata_without_volumes_holds_the_last_metadata_backup() {
    let mut lab = Lab::start(1, 1);
    let [url, saved] = ["backups", "saved"].map(|name| lab.folder().join(name).display().to_string());
    let await_backups = |lab: &Lab, count: usize| {
        lab.run(&format!("schedule metadata daily=1 --to {url}"));
        wait("a backup of the metadata", || {
            let (listed, _) = lab.admin_json(&["backup", "list", &url, "--json"], LIMIT)?;
            ensure!(listed.as_array().map(Vec::len) == Some(count), "{listed}");
            Ok(listed)
        })
    };
    lab.run("volume delete main --now");
    lab.run(&format!("metadata backup {saved}"));
    lab.run("volume create precious");
    let right = await_backups(&lab, 1)[0]["id"].clone();
    restore(&mut lab, &saved);
    lab.run("ca import");
    await_backups(&lab, 2);
    assert_eq!(lab.json(&format!("backup prune {url} --keep-last 1"))["held"], json!([right]));
}

#[test]
fn a_standby_whose_backup_is_pruned_keeps_what_it_has_written() {
    if !can_mount("history::a_standby_whose_backup_is_pruned_keeps_what_it_has_written", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let url = lab.folder().join("backups").display().to_string();
    let back_up = |lab: &Lab| lab.json(&format!("backup create main {url} --pack-size 64K"))["id"].clone();
    lab.within("main", "echo moved > before");
    back_up(&lab);
    lab.run(&format!("standby create copy --from {url} --source main --every 1s"));
    lab.run("standby wait copy");
    lab.run("volume limit copy --write-rate 1MiB/s");
    // The import is more than the follower reads ahead and buffers. The moved file is parked meanwhile.
    lab.within("main", "head -c 160M <(yes) > import; head -c 1M /dev/urandom > table; mv before zafter");
    back_up(&lab);
    let attempt = wait("the follower", || {
        let sessions = lab.json("sessions");
        let own = sessions.as_array().into_iter().flatten().find(|session| session["mount_point"] == "(standby)");
        own.map(|session| session["generation"].clone()).ok_or_else(|| anyhow::anyhow!("{sessions}"))
    });
    let check = "ls -A; cksum *";
    let expected = lab.within("main", &format!("head -c 1M /dev/urandom > table; {check}"));
    let newest = back_up(&lab);
    // This ignores the follower's marker, which it could not have written with read access.
    lab.run(&format!("backup prune {url} --keep-last 1 --abandon-after 0s"));
    lab.run("volume limit copy --write-rate none");
    wait("the new point", || {
        let standby = &lab.json("standby list")[0];
        ensure!(standby["backup"] == newest, "{standby}");
        Ok(())
    });
    let snapshots = lab.column("snapshot list --quick", "name");
    assert!(snapshots.contains(&format!("standby-{attempt}")), "attempt {attempt} was undone: {snapshots:?}");
    assert_eq!(read(&mut lab, "copy", check), expected);
}

#[test]
fn a_restore_does_not_wait_for_a_lost_pool() {
    if !can_mount("history::a_restore_does_not_wait_for_a_lost_pool", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let url = lab.folder().join("backups").display().to_string();
    let added = lab.json(&format!("storage add 2 {} --pool hdd", free_address().expect("a port")));
    lab.start_more("storage-2", added["config"].as_str().expect("a path")).expect("started");
    wait("the pool", || lab.admin(&["volume", "create", "cold", "--pool", "hdd"]));
    lab.within("cold", "echo precious > file");
    lab.run(&format!("backup create cold {url}"));

    // The node hangs, and the restore begins before the leader has noticed. If it is slower, it is refused.
    let node = lab.status().expect("a status")["storage"][1]["pid"].clone();
    let admin = format!("{} admin --cluster {}", quote(holdfast().expect("built")), quote(lab.file()));
    let stopped = format!(
        "kill -STOP {node}; timeout -k 10 120 {admin} backup restore {url} --as stuck --pool hdd 2>&1 &
         while kill -0 $! && ! {admin} sessions | grep -F '(restore)'; do sleep 0.1; done
         kill $! || true; wait $! || echo status $?"
    );
    let said = shell(&stopped, LIMIT).expect("ended");
    assert!(said.ends_with("status 1\n"), "{said}");
    lab.server("storage-2").expect("ours").kill().expect("killed");
    wait_for_finding(&lab, "volume_blocked", "cold");
    lab.refuses(&format!("backup restore {url} --as stuck --pool hdd"), "too few storage nodes of pool hdd");

    // The steps of the runbook.
    lab.run(&format!("backup restore {url} cold --as warm"));
    assert_eq!(lab.within("warm", "cat file"), "precious\n");
    lab.run("volume delete cold --now");
    lab.run("storage remove 2 --wait");
    lab.wait_healthy(LIMIT).expect("whole again");
}
