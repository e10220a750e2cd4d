//! Data that an operator gives up reads as an error wherever it is used, until it is replaced, salvaged or
//! accepted as zeros.

use crate::restored_data::restore;
use anyhow::ensure;
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::{can_mount, until};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
const BLOCK: u64 = 4096;

/// Shell functions: `put FILE BLOCK COUNT` writes blocks of `x`.
const PUT: &str = "put() { head -c $(($3 * 4096)) /dev/zero | tr '\\0' x | dd of=$1 bs=4K seek=$2 conv=notrunc iflag=fullblock status=none; };";

/// Runs a script in a storage node's directory while the node is down.
fn while_down(lab: &mut Lab, node: u32, script: &str) {
    let name = format!("storage-{node}");
    lab.server(&name).unwrap().kill().expect("killed");
    shell(&format!("set -e; cd {}; {script}", quote(lab.folder().join("cluster").join(&name))), LIMIT).expect(script);
    lab.restart(&name).expect("ready");
}

fn give_up(lab: &Lab) {
    await_finding(lab, "8 groups are unavailable: no reachable disk");
    lab.run("storage recover --accept-data-loss");
}

fn lose_disk(lab: &mut Lab, node: u32) {
    while_down(lab, node, "find data -mindepth 1 -delete; touch data/new-disk");
}

fn await_finding(lab: &Lab, text: &str) {
    let is_found = || {
        let findings = lab.status()?["findings"].to_string();
        ensure!(findings.contains(text), "{findings}");
        Ok(())
    };
    until(text, LIMIT, is_found).expect("in time");
}

/// One letter for each of a file's blocks from `first` on: `E` for `EIO`, `0` if it ends in a zero, else its last byte.
pub fn blocks(path: &Path, first: u64) -> String {
    let file = File::open(path).expect("opened");
    let letter = |block: u64| {
        let mut bytes = [0; BLOCK as usize];
        match file.read_at(&mut bytes, block * BLOCK).map(|length| bytes[length - 1]) {
            Ok(0) => '0',
            Ok(byte) => char::from(byte),
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => 'E',
            Err(error) => panic!("{}: {error}", path.display()),
        }
    };
    (first..file.metadata().expect("found").len().div_ceil(BLOCK)).take(8).map(letter).collect()
}

/// [`blocks`] of some files, through a new mount.
fn look(lab: &mut Lab, volume: &str, names: &str) -> String {
    let (mount, at) = lab.attach(volume, "ro");
    let seen: Vec<String> = names.split(' ').map(|name| blocks(&at.join(name), 0)).collect();
    lab.detach(mount);
    seen.join(" ")
}

/// The places of all that `fsck` finds.
fn fsck(lab: &Lab) -> String {
    let (report, _) = lab.admin_json(&["fsck", "--json"], LIMIT).expect("a report");
    let places = report["findings"].as_array().expect("a list").iter().filter_map(|found| found["place"].as_str());
    Vec::from_iter(places.collect::<BTreeSet<_>>()).join(" ")
}

#[test]
fn lost_data_is_an_error_in_snapshots_clones_copies_backups_and_moves() {
    if !can_mount("given_up::lost_data_is_an_error_in_snapshots_clones_copies_backups_and_moves", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    lab.within("main", &format!("{PUT} put a 0 3; put cut 0 4; put gone 0 1; put holes 1 2; put holes 9000000 1"));
    lab.run("snapshot create main old");
    lab.run("volume create clone --from main@old");
    lab.within("main", &format!("{PUT} rm gone; truncate -s 4K cut; truncate -s 12K cut; fallocate -p -o 4K -l 4K holes; put holes 4 1; put big 0 1100"));
    let backup = format!("backup create main {}", lab.folder().join("backups").display());
    lab.run(&backup);
    lose_disk(&mut lab, 1);
    give_up(&lab);
    assert_eq!(look(&mut lab, "main", "a cut holes"), "EEE E00 00E0E000");
    assert_eq!(look(&mut lab, "main@old", "a cut holes gone"), "EEE EEEE 0EE00000 E");
    lab.refuses(&backup, "partial");

    let (mount, at) = lab.attach("main", "");
    assert_eq!(blocks(&at.join("holes"), 8_999_999), "0E");
    assert!(std::fs::copy(at.join("big"), at.join("copy")).is_err());
    let file = File::options().write(true).open(at.join("a")).expect("opened");
    assert!(file.write_all_at(b"part", 10).and_then(|()| file.sync_all()).is_err());
    drop(file);
    lab.script(mount, &format!("{PUT} rm big copy; put a 1 1; truncate -s 10000 a; echo new > cut"));
    lab.detach(mount);
    lab.restart("storage-1").expect("ready");
    await_finding(&lab, "holdfast volume accept-zeros main");
    assert_eq!(look(&mut lab, "main", "a"), "ExE");
    let old = |volume: &str| ["a", "cut", "gone", "holes"].map(|name| format!("{volume}:/{name}")).join(" ");
    assert_eq!(fsck(&lab), format!("{} main:/a main:/holes {}", old("clone"), old("main@old")));

    assert_eq!(lab.json("volume accept-zeros main")["files"], 4);
    assert_eq!(look(&mut lab, "main", "a holes"), "0x0 00000000");
    assert_eq!(look(&mut lab, "clone", "a holes"), "EEE 0EE00000");
    assert_eq!(fsck(&lab), old("clone"));
    lab.run(&backup);
    lab.run(&format!("storage add 2 {} --pool other", free_address().expect("a port")));
    lab.start_more("storage-2", "config.toml").expect("ready");
    until("the pool", LIMIT, || lab.admin(&["volume", "create", "probe", "--pool", "other"])).expect("in time");
    lab.refuses("volume move clone --pool other", "/a");
    lab.run("volume move clone --cancel");
    lab.within("clone", "rm a cut gone holes");
    lab.wait_healthy(LIMIT).expect("healthy");
}

#[test]
fn an_outdated_disk_keeps_what_it_has_and_passes_its_marks_on() {
    if !can_mount("given_up::an_outdated_disk_keeps_what_it_has_and_passes_its_marks_on", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 3);
    lab.within("main", &format!("{PUT} put same 0 2; put grown 0 1; printf y >> grown"));
    lab.run("snapshot create main old");
    while_down(&mut lab, 1, "cp -a --sparse=always data copy");
    lab.wait_healthy(LIMIT).expect("healthy");
    lab.within("main", &format!("{PUT} put grown 1 2; put new 0 1"));
    for node in ["storage-1", "storage-2", "storage-3"] {
        lab.server(node).unwrap().kill().expect("killed");
    }
    while_down(&mut lab, 1, "rm -r data; mv copy data");
    give_up(&lab);
    // One member of three takes no writes, and still serves reads.
    assert_eq!(look(&mut lab, "main", "same grown new"), "xx xEE E");
    (2..=3).for_each(|node| lose_disk(&mut lab, node));
    let is_rebuilt = || {
        let findings = lab.status()?["findings"].to_string();
        ensure!(!findings.contains("groups_") && findings.contains("was given up"), "{findings}");
        Ok(())
    };
    until("the resync", LIMIT, is_rebuilt).expect("in time");
    assert_eq!(fsck(&lab), "main:/grown main:/new");
    lab.server("storage-1").unwrap().kill().expect("killed");
    assert_eq!(look(&mut lab, "main", "same grown new"), "xx xEE E");
    assert_eq!(look(&mut lab, "main@old", "same grown"), "xx xy");
    lab.run("volume accept-zeros main");
    assert_eq!(look(&mut lab, "main", "same grown new"), "xx x00 0");
}

/// Kills the only node in use, adds another, lets `how` ("drain" or "remove") move the groups there, and gives them up.
fn lose_node(lab: &mut Lab, node: u32, how: &str) {
    lab.server(&format!("storage-{node}")).unwrap().kill().expect("killed");
    lab.run(&format!("storage add {} {}", node + 1, free_address().expect("a port")));
    lab.start_more(&format!("storage-{}", node + 1), "config.toml").expect("ready");
    until(how, LIMIT, || lab.admin(&["storage", how, &node.to_string()])).expect("in time");
    give_up(lab);
}

#[test]
fn a_node_that_returns_keeps_the_last_copy_and_its_salvage_undoes_no_later_change() {
    if !can_mount("given_up::a_node_that_returns_keeps_the_last_copy_and_its_salvage_undoes_no_later_change", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let put_y = PUT.replace("put()", "put_y()").replace("' x |", "' y |");
    let run = |lab: &mut Lab, script: &str| lab.within("main", &format!("{PUT} {put_y} {script}"));
    run(&mut lab, "for name in kept written cut gone; do put $name 0 3; done; put big 0 1100; put holes 2 1");
    lab.run("snapshot create main old");
    run(&mut lab, "put_y kept 1 1");
    lose_node(&mut lab, 1, "drain");
    run(&mut lab, "put_y written 1 1; truncate -s 5000 cut; put_y cut 2 1; rm gone; put_y new 0 1");
    let all = "kept written cut holes new";
    assert_eq!(look(&mut lab, "main", all), "EEE EyE EEy 00E y");

    lab.restart("storage-1").expect("ready");
    await_finding(&lab, "disk 1 of storage node 1 has blocks that were given up");
    assert!(!lab.status().expect("a status")["findings"].to_string().contains("accept-zeros"));
    lab.refuses("volume accept-zeros main", "storage salvage");
    assert!(!fsck(&lab).contains("group"), "a kept replica is no leftover");
    let said = lab.run("storage salvage");
    assert!(said.contains("may be outdated") && said.contains("main:/kept") && !said.contains("still"), "{said}");
    assert_eq!(look(&mut lab, "main", all), "xyx xyx x0y 00x y");
    assert_eq!(look(&mut lab, "main@old", "kept written cut gone"), "xxx xxx xxx xxx");
    assert_eq!(run(&mut lab, "tr -cd x < cut | wc -c; tr -cd x < big | wc -c; test ! -e gone"), "5000\n4505600\n");
    lab.wait_healthy(LIMIT).expect("healthy");
    assert_eq!(fsck(&lab), "");

    // A removed node cannot start again, so its disk is read where it is.
    lab.run("storage remove 1 --wait");
    let disk = lab.folder().join("cluster/storage-2/data").display().to_string();
    lab.refuses(&format!("storage salvage --disk {disk}"), "in use by another Holdfast process");
    lab.refuses(&format!("storage salvage --disk {}", lab.folder().display()), "no data of a storage node");
    let moved = lab.folder().join("old-disk").display().to_string();
    lose_node(&mut lab, 2, "remove");
    std::fs::rename(&disk, &moved).expect("moved");
    assert!(lab.run("storage remove 2 --wait").contains("Keep its disks"));
    assert_eq!(lab.json(&format!("storage salvage --disk {moved}"))["files_left"], 0);
    assert_eq!(look(&mut lab, "main", all), "xyx xyx x0y 00x y");
    lab.run(&format!("backup create main {}", lab.folder().join("backups").display()));
}

#[test]
fn members_that_return_are_not_resynced_until_their_blocks_are_salvaged_or_dropped() {
    if !can_mount("given_up::members_that_return_are_not_resynced_until_their_blocks_are_salvaged_or_dropped", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 3);
    lab.within("main", &format!("{PUT} put a 0 2; put b 1 1"));
    for (command, expected) in [("storage salvage", "xx 0x"), ("storage salvage --drop", "EE 0E")] {
        for node in ["storage-1", "storage-2", "storage-3"] {
            lab.server(node).unwrap().kill().expect("killed");
        }
        lose_disk(&mut lab, 1);
        give_up(&lab);
        for node in 2..=3 {
            lab.restart(&format!("storage-{node}")).expect("ready");
            await_finding(&lab, &format!("disk 1 of storage node {node} has blocks that were given up"));
        }
        assert_eq!(look(&mut lab, "main", "a b"), "EE 0E");
        lab.run(command);
        lab.run("storage wait");
        assert_eq!(look(&mut lab, "main", "a b"), expected);
    }
    assert_eq!(lab.json("storage salvage")["blocks"], 0);
}

#[test]
fn status_names_the_purge_of_a_deleted_volume_that_has_lost_data() {
    if !can_mount("given_up::status_names_the_purge_of_a_deleted_volume_that_has_lost_data", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    lab.within("main", &format!("{PUT} put a 0 2"));
    lab.run("volume delete main");
    let purge = format!("volume purge --id {} main", lab.json("volume list --deleted")[0]["id"]);
    lose_disk(&mut lab, 1);
    give_up(&lab);
    await_finding(&lab, &purge);
    lab.run(&purge);
    lab.wait_healthy(LIMIT).expect("the finding ends");
}

#[test]
fn a_standby_fetches_lost_data_again_without_a_new_backup() {
    if !can_mount("given_up::a_standby_fetches_lost_data_again_without_a_new_backup", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let url = lab.folder().join("backups").display().to_string();
    lab.within("main", &format!("{PUT} put a 0 2; printf y >> a; put holes 2 1"));
    lab.run(&format!("backup create main {url}"));
    lab.run(&format!("standby create copy --from {url} --source main --every 1s"));
    lab.run("standby wait copy");
    lose_disk(&mut lab, 1);
    give_up(&lab);
    lab.refuses("volume accept-zeros copy", "standby");
    lab.run("standby wait copy");
    lab.run("standby promote copy");
    assert_eq!(look(&mut lab, "copy", "a holes"), "xxy 00x");
}

#[test]
fn a_restore_of_older_metadata_does_not_hide_the_loss() {
    if !can_mount("given_up::a_restore_of_older_metadata_does_not_hide_the_loss", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let [url, saved] = ["backups", "saved"].map(|name| lab.folder().join(name).display().to_string());
    lab.within("main", &format!("{PUT} put a 0 2"));
    let good = lab.json(&format!("backup create main {url}"))["id"].clone();
    lab.run("volume create other");
    lab.within("other", &format!("{PUT} for name in a b c d; do put $name 0 1; done"));
    lab.run(&format!("metadata backup {saved}"));
    // The loss marks nothing of these files, so some of their groups stay empty.
    lab.within("other", "rm a b c d");
    let is_purged = || {
        let (report, _) = lab.admin_json(&["fsck", "--json"], LIMIT)?;
        ensure!(report["chunks"] == 1, "{report}");
        Ok(())
    };
    until("the purge", LIMIT, is_purged).expect("in time");
    lose_disk(&mut lab, 1);
    give_up(&lab);
    lab.run("volume accept-zeros main");
    assert_eq!(look(&mut lab, "main", "a"), "00");

    restore(&mut lab, &saved);
    lab.run(&format!("backup create main {url}"));
    let held = lab.json(&format!("backup prune {url} --keep-last 1"))["held"][0].clone();
    assert_eq!((held, look(&mut lab, "other", "a b c d")), (good, "E E E E".into()));
}
