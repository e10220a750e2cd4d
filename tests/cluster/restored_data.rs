//! What files, snapshots and volumes contain after a metadata restore, and the space of what no file can reach.

use anyhow::ensure;
use holdfast_tests::lab::Lab;
use holdfast_tests::{can_mount, until};
use rustix::io::Errno;
use serde_json::Value;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

/// Files to change after the backup, and some whose ends are not written.
const FILES: &str = r#"mkdir -p in/deep; cd in/deep
for name in removed replaced cut shrunk grown; do head -c 20000 /dev/urandom > $name; done
head -c 4300000 /dev/urandom > halved; for name in holey holey-cut; do echo a > $name; echo b | dd of=$name bs=1M seek=9 status=none; done
cd ..; echo a > padded; truncate -s 100 padded; echo a > hole; truncate -s 9M hole; fallocate -l 5M set-aside
head -c 8192 /dev/urandom > regrown; truncate -s 5000 regrown; md5sum regrown >/dev/null; truncate -s 9M regrown"#;
const CHANGES: &str = r#"cd in/deep; rm removed holey; echo other > replaced; truncate -s 5000 cut; truncate -s 19999 shrunk
truncate -s 4M halved; truncate -s 1M holey-cut; head -c 30000 /dev/urandom | dd of=grown conv=notrunc status=none; echo new > new"#;
const SUMS: &str = "md5sum day in/padded in/hole in/set-aside in/regrown in/deep/grown";

fn fsck(lab: &Lab) -> Value {
    lab.admin_json(&["fsck", "--json"], LIMIT).expect("a report").0
}

/// Waits until `fsck` finds nothing, and at most this many bytes are stored.
fn await_stored(lab: &Lab, bytes_max: u64) {
    let is_back = || {
        let report = fsck(lab);
        ensure!(report["clean"] == true && report["bytes"].as_u64() <= Some(bytes_max), "{report}");
        Ok(())
    };
    until("the space is back", LIMIT, is_back).expect("no leak");
}

/// Loses the only metadata server, restarts the storage node, and restores. Returns what the restore reports.
///
/// The node stops cleanly, because a running one saves its map up to a second late. After a kill within that second of
/// a view change, the restore refuses to guess the views.
pub fn restore(lab: &mut Lab, backup: &str) -> Value {
    let directory = lab.folder().join("cluster/metadata-1");
    lab.server("storage-1").expect("ours").terminate(LIMIT).expect("stopped");
    lab.server("metadata-1").expect("ours").kill().expect("killed");
    std::fs::remove_dir_all(directory.join("data")).expect("destroyed");
    lab.server("storage-1").expect("ours").start().expect("started");
    let config = directory.join("config.toml");
    let words = ["metadata", "restore", backup, "--config", &config.to_string_lossy(), "--json"];
    let said = until("the storage node listens", LIMIT, || lab.admin(&words)).expect("restored");
    lab.restart("metadata-1").expect("the restored server leads");
    await_findings(lab, |codes| codes.iter().all(|code| *code == "files_lost"));
    serde_json::from_str(&said).expect("JSON")
}

fn await_findings(lab: &Lab, are_right: impl Fn(&[&str]) -> bool) {
    lab.wait_findings(LIMIT, are_right).expect("in time");
}

/// The `chunks` that `fsck` counts.
fn chunks(lab: &Lab) -> u64 {
    fsck(lab)["chunks"].as_u64().expect("a number")
}

#[test]
fn after_a_restore_each_file_is_right_or_reported_as_lost() {
    if !can_mount("restored_data::after_a_restore_each_file_is_right_or_reported_as_lost", &["fallocate"]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    for volume in ["db", "plain", "unused"] {
        lab.run(&format!("volume create {volume}"));
    }
    for day in ["monday", "tuesday", "wednesday"] {
        lab.within("db", &format!("echo {day} | dd of=day conv=notrunc status=none"));
        lab.run(&format!("snapshot create db {day}"));
    }
    lab.run("volume create purged --from db@monday");
    lab.within("plain", &format!("echo today > day; {FILES}"));
    let backup = lab.folder().join("backup").to_string_lossy().into_owned();
    lab.run(&format!("metadata backup {backup}"));

    let before = chunks(&lab);
    let sums = lab.within("plain", &format!("({CHANGES}); {SUMS}"));
    // `removed`, both chunks of `holey`, and the last ones of `halved` and `holey-cut` go. `new` comes.
    let are_gone = || {
        ensure!(chunks(&lab) + 4 == before);
        Ok(())
    };
    until("the chunks are gone", LIMIT, are_gone).expect("purged");
    lab.run("snapshot delete db tuesday");
    lab.run("volume rollback db monday");
    lab.run("volume delete purged --now");
    lab.run("volume create later");
    for volume in ["later", "unused"] {
        lab.within(volume, "head -c 1000000 /dev/urandom > first");
    }

    let said = restore(&mut lab, &backup);
    assert_eq!((&said["gone"], &said["rolled_back"]), (&["purged", "db@tuesday"].into(), &["db"].into()), "{said}");
    assert_eq!(lab.column("snapshot list", "name"), ["monday", "wednesday"]);
    for (member, day) in [("db@monday", "monday"), ("db@wednesday", "wednesday"), ("db", "monday")] {
        assert_eq!(lab.within(member, "cat day").trim(), day, "{member}");
    }
    assert_eq!(lab.within("unused", "truncate -s 9000 first; tr -d '\\0' < first | wc -c").trim(), "0");
    let (number, path) = lab.attach("plain", "");
    assert_eq!(lab.script(number, SUMS), sums);
    let lost = ["cut", "halved", "holey", "holey-cut", "removed", "replaced", "shrunk"];
    for name in lost {
        let path = path.join("in/deep").join(name);
        let error = std::fs::read(&path).expect_err(name);
        assert_eq!((Errno::from_io_error(&error), path.metadata().expect(name).rdev()), (Some(Errno::IO), 0), "{name}");
    }
    let mut halved =
        std::fs::File::options().read(true).append(true).open(path.join("in/deep/halved")).expect("opened");
    halved.read_exact(&mut vec![0; 4 << 20]).expect("what is left can be read");
    halved.write_all(b"more").and_then(|()| halved.sync_all()).expect_err("an append could not be read back");
    drop(halved);
    assert_eq!(lab.script(number, "cp --sparse=always in/deep/holey copy || echo failed; rm copy").trim(), "failed");
    let report = fsck(&lab);
    let findings = report["findings"].as_array().expect("a list").iter();
    let found: Vec<String> = findings.map(|found| format!("{} {}", found["kind"], found["place"])).collect();
    let mut expected = lost.map(|name| format!(r#""lost" "plain:/in/deep/{name}""#));
    expected.sort_by_key(|finding| finding.replace('"', ":"));
    assert_eq!(found, expected, "{report}");

    assert!(lab.status().expect("a status")["findings"].to_string().contains("volume plain has 7 files whose data"));
    let healed =
        "cd in/deep; truncate -s 5000 cut; echo again > replaced; rm ha* ho* removed shrunk; cat cut replaced | wc -c";
    assert_eq!(lab.script(number, healed).trim(), "5006");
    lab.detach(number);
    await_stored(&lab, 100_000);
    lab.wait_healthy(LIMIT).expect("healthy without the lost files");
}

#[test]
fn the_groups_of_a_node_that_a_restore_has_left_out_are_compared_when_it_returns() {
    let name = "restored_data::the_groups_of_a_node_that_a_restore_has_left_out_are_compared_when_it_returns";
    if !can_mount(name, &["fallocate"]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let whole = lab.within("main", &format!("echo today > day; {FILES}; cd ..; md5sum in/deep/removed"));
    lab.run("snapshot create main before");
    let backup = lab.folder().join("backup").to_string_lossy().into_owned();
    lab.run(&format!("metadata backup {backup}"));
    let before = chunks(&lab);
    let sums = lab.within("main", &format!("({CHANGES}); {SUMS}"));
    // Each of the ten changed chunks gets a version or a tombstone, and two are new.
    until("the files are purged", LIMIT, || {
        ensure!(chunks(&lab) >= before + 10);
        Ok(())
    })
    .expect("in time");

    let directory = lab.folder().join("cluster/metadata-1");
    let config = directory.join("config.toml");
    lab.server("storage-1").expect("ours").terminate(LIMIT).expect("stopped");
    lab.server("metadata-1").expect("ours").kill().expect("killed");
    std::fs::remove_dir_all(directory.join("data")).expect("destroyed");
    let said = lab
        .run(&format!("metadata restore {backup} --config {} --without-storage 1 --accept-unknown", config.display()));
    assert!(said.contains("each is compared when it returns"), "{said}");
    lab.restart("metadata-1").expect("the restored server leads");
    await_findings(&lab, |codes| codes.contains(&"groups_need_recovery"));
    lab.restart("storage-1").expect("ready");
    await_findings(&lab, |codes| !codes.is_empty() && codes.iter().all(|code| *code == "blocks_damaged"));

    assert_eq!(lab.within("main@before", "md5sum in/deep/removed"), whole);
    let (number, path) = lab.attach("main", "");
    assert_eq!(lab.script(number, SUMS), sums);
    for name in ["cut", "halved", "holey", "holey-cut", "removed", "replaced", "shrunk"] {
        let error = std::fs::read(path.join("in/deep").join(name)).expect_err(name);
        assert_eq!(Errno::from_io_error(&error), Some(Errno::IO), "{name}");
    }
    lab.refuses(&format!("backup create main {}", lab.folder().join("backups").display()), "partial");
    lab.script(number, "cd in/deep; rm cut ha* ho* removed replaced shrunk");
    lab.detach(number);
    lab.run("snapshot delete main before");
    await_stored(&lab, 100_000);
    lab.wait_healthy(LIMIT).expect("healthy without the lost files");
}

#[test]
fn a_file_that_was_open_without_a_name_at_a_snapshot_leaves_no_chunks() {
    if !can_mount("restored_data::a_file_that_was_open_without_a_name_at_a_snapshot_leaves_no_chunks", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    lab.run("volume create db");
    let (number, path) = lab.attach("db", "");
    let written = |mut file: std::fs::File| {
        file.write_all(&[7; 1 << 20]).and_then(|()| file.sync_all()).expect("written");
        file
    };
    let unlinked = written(std::fs::File::create(path.join("unlinked")).expect("created"));
    std::fs::remove_file(path.join("unlinked")).expect("removed");
    let flags = rustix::fs::OFlags::TMPFILE | rustix::fs::OFlags::RDWR;
    let unnamed = written(rustix::fs::open(&path, flags, rustix::fs::Mode::RWXU).expect("created").into());
    lab.run("snapshot create db open");
    lab.run("volume create clone --from db@open");
    let name = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&unnamed));
    let follow = rustix::fs::AtFlags::SYMLINK_FOLLOW;
    rustix::fs::linkat(rustix::fs::CWD, name, rustix::fs::CWD, path.join("named"), follow).expect("linked");
    drop((unlinked, unnamed));
    // The snapshot and its clone give up the first file at its last close. The second one is still in use.
    await_stored(&lab, 1 << 20);
    assert_eq!(std::fs::read(path.join("named")).expect("read"), [7; 1 << 20]);
    lab.detach(number);
    lab.run("volume rollback db open");
    lab.run("snapshot delete db open");
    await_stored(&lab, 0);
}
