//! `volume move`, as an operator runs, interrupts and finishes it.

use crate::standby::{REARRANGE, describe, wait_for_finding};
use crate::volume_backup::{FILL, assert_equal};
use anyhow::ensure;
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::load::Load;
use holdfast_tests::mount::Wanted;
use holdfast_tests::process::Process;
use holdfast_tests::{can_mount, note, report, until};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(300);
const READY: &str = "ready to finish";

/// Starts `volume move` with these words. `number` names its log.
fn start_move(lab: &Lab, number: u32, words: &str) -> Process {
    start(lab, &format!("move-{number}"), &format!("volume move {words}"))
}

fn start(lab: &Lab, name: &str, words: &str) -> Process {
    let (binary, file) = (holdfast().expect("built").display().to_string(), lab.file().display().to_string());
    let command = format!("{binary} admin --cluster {file} {words}").split(' ').map(str::to_owned).collect();
    let mut process = Process::new(name, command, &lab.folder().join(format!("{name}.log")), lab.janitor());
    process.start().expect("started");
    process
}

fn await_text(process: &Process, text: &str) {
    until(text, LIMIT, || {
        ensure!(process.log().contains(text), "{}", process.log_tail());
        Ok(())
    })
    .expect("in time");
}

fn await_success(mut process: Process) {
    assert!(process.wait_ended(LIMIT).expect("it ends").success(), "{}", process.log_tail());
}

/// The chunks that `fsck` counts, once it finds nothing and no more than `most`.
fn await_chunks(lab: &Lab, most: u64) {
    until("the purge", LIMIT, || {
        let (report, is_clean) = lab.admin_json(&["fsck", "--json"], LIMIT)?;
        ensure!(is_clean && report["chunks"].as_u64().is_some_and(|chunks| chunks <= most), "{report}");
        Ok(())
    })
    .expect("in time");
}

fn snapshot_facts(lab: &Lab) -> Vec<[Value; 3]> {
    let all = lab.json("snapshot list main --quick");
    let facts = |one: &Value| ["name", "created_at", "inodes_used"].map(|field| one[field].clone());
    all.as_array().expect("a list").iter().map(facts).collect()
}

#[test]
fn a_volume_in_use_moves_to_another_pool_and_shard_with_all_that_it_has() {
    let name = "moves::a_volume_in_use_moves_to_another_pool_and_shard_with_all_that_it_has";
    if !can_mount(name, &["setfacl", "setfattr", "python3"]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let added = lab.json(&format!("storage add 2 {} --pool hdd", free_address().expect("a port")));
    lab.start_more("storage-2", added["config"].as_str().expect("a path")).expect("started");
    lab.run(&format!("metadata add 2 {} --shard 2", free_address().expect("a port")));
    lab.start_more("metadata-2", "config.toml").expect("started");

    lab.within("main", &FILL.replace("20M", "3M").replace("3300000", "300000"));
    lab.run("snapshot create main filled");
    lab.within("main", REARRANGE);
    lab.run("snapshot create main rearranged");
    let states = ["main@filled", "main@rearranged"].map(|name| (name, describe(&mut lab, name, "ro")));
    lab.run("volume create clone --from main@filled");
    lab.run("volume limit main --bytes 5T --write-rate 900MiB/s");
    let out = lab.folder().join("shop");
    lab.run(&format!("credential create shop --volume main --access write --out {}", out.display()));
    let repository = lab.folder().join("backups").display().to_string();
    lab.run(&format!("backup create main {repository}"));
    lab.run(&format!("standby create copy --from {repository} --source main --every 1s"));
    let (before, snapshots) = (lab.json("volume info main"), snapshot_facts(&lab));
    until("shard 2 takes volumes", LIMIT, || {
        ensure!(lab.status()?["shards"][1]["takes_volumes"] == true);
        Ok(())
    })
    .expect("in time");

    let (mount, path) = lab.attach("main", "noatime,instance=db,generation=5");
    let load = Load::start(&path, "load").expect("started");
    let mut killed = start_move(&lab, 1, "main --pool hdd --shard 2");
    await_text(&killed, "copying snapshot main@rearranged");
    killed.kill().expect("killed");
    lab.refuses("volume move main --shard 1", "is being moved to pool=hdd replicas=1 shard=2");
    let mover = start_move(&lab, 2, "main");
    await_text(&mover, READY);
    wait_for_finding(&lab, "volume_moving", "are unmounted");
    load.wait_for(20).expect("it goes on");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (vec![], vec![]));
    lab.script(mount, "echo last > last; dd if=/dev/urandom of=table bs=4K seek=9 count=1 conv=notrunc status=none");
    let describe_here = format!("{}; md5sum table", crate::volume_backup::DESCRIBE.trim());
    let last = lab.script(mount, &describe_here);

    // The mover is held still, so the remount must wait for it.
    mover.suspend().expect("stopped");
    lab.detach(mount);
    until("the session ends", LIMIT, || {
        ensure!(lab.json("sessions --volume main") == json!([]));
        Ok(())
    })
    .expect("in time");
    let wanted = Wanted { volume: "main", options: "noatime", ..Wanted::default() };
    let again = lab.prepare_mount_of(&wanted).expect("prepared");
    lab.mounted(again).process().start().expect("started");
    mover.signal(Signal::CONT).expect("continued");
    lab.mounted(again).wait_ready().expect("mounted");
    await_success(mover);
    assert_equal(&last, &lab.script(again, &describe_here));
    lab.detach(again);

    let after = lab.json("volume info main");
    assert_eq!(
        (&after["pool"], &after["bytes_limit"], &after["rates"]),
        (&json!("hdd"), &json!(5u64 << 40), &before["rates"])
    );
    assert_eq!(lab.json("volume move main --pool hdd --shard 2")["moved"], false);
    assert_eq!(snapshot_facts(&lab), snapshots);
    lab.run(&format!("volume purge --id {} main.before-move", before["id"]));
    for (name, state) in &states {
        assert_equal(state, &describe(&mut lab, name, "ro"));
    }
    assert_equal(&states[0].1, &describe(&mut lab, "clone", "ro"));

    let (binary, at) = (quote(holdfast().expect("built")), quote(lab.folder().join("at")));
    let file = quote(out.join("cluster.toml"));
    let zombie = format!("mkdir {at}; ! {binary} mount --cluster {file} main {at} -o instance=db,generation=4 2>&1");
    let said = shell(&zombie, LIMIT).expect("refused");
    assert!(said.contains("superseded"), "the credential works, and the generation stays: {said}");

    let id = lab.json(&format!("backup create main {repository}"))["id"].clone();
    until("the standby follows the moved volume", LIMIT, || {
        let standby = &lab.json("standby list")[0];
        ensure!(standby["backup"] == id && standby["error"].is_null(), "{standby}");
        Ok(())
    })
    .expect("in time");
    let events = lab.run("events");
    assert!(events.contains("has moved to pool=hdd replicas=1 shard=2"), "{events}");
    await_chunks(&lab, u64::MAX);
}

#[test]
fn an_interrupted_move_changes_nothing_and_a_cancelled_one_leaves_nothing() {
    if !can_mount("moves::an_interrupted_move_changes_nothing_and_a_cancelled_one_leaves_nothing", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 3);
    lab.refuses("volume move main", "give --pool, --replicas or --shard");
    lab.refuses("volume move none --replicas 1", "there is no volume");
    lab.refuses("volume move main --pool hdd", "there is no pool hdd");
    let (mount, _) = lab.attach("main", "");
    let sum = lab.script(mount, "head -c 9M /dev/urandom > table; sync table; md5sum table");
    let mut mover = start_move(&lab, 1, "main --replicas 2");
    await_text(&mover, READY);
    mover.signal(Signal::INT).expect("interrupted");
    assert!(!mover.wait_ended(LIMIT).expect("it ends").success());
    wait_for_finding(&lab, "move_interrupted", "holdfast volume move main");
    lab.detach(mount);
    assert_eq!(lab.within("main", "md5sum table"), sum);
    assert_eq!(lab.json("volume move main --cancel")["cancelled"], true);
    assert_eq!((lab.run("volume list").trim(), lab.json("snapshot list --quick")), ("main", json!([])));
    await_chunks(&lab, 3);

    // Its snapshots share their blocks afterwards too.
    for page in 1..=3 {
        lab.within(
            "main",
            &format!("dd if=/dev/urandom of=table bs=4K seek={page}00 count=1 conv=notrunc status=none"),
        );
        lab.run(&format!("snapshot create main s{page}"));
    }
    let sum = lab.within("main", "md5sum table");
    assert_eq!(
        lab.json("volume move main --replicas 1")["to"],
        json!({ "pool": "default", "replicas": 1, "shard": 1 })
    );
    assert_eq!(lab.within("main", "md5sum table"), sum);
    let listed = lab.json("snapshot list main");
    let own_bytes: Vec<_> = listed.as_array().expect("a list").iter().map(|one| &one["bytes_exclusive"]).collect();
    assert_eq!(own_bytes, [&json!(4096), &json!(0), &json!(0)], "{listed}");
}

#[test]
fn a_backup_does_not_hold_up_a_move_and_goes_on_after_it() {
    if !can_mount("moves::a_backup_does_not_hold_up_a_move_and_goes_on_after_it", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 2);
    lab.run("volume create store");
    let url = lab.attach("store", "").1.join("backups").display().to_string();
    lab.run(&format!("backup create main {url}"));
    // A backup then needs seconds for the marker that it writes between opening its snapshot and reading it.
    lab.run("volume limit store --change-rate 1/s");
    let (mount, _) = lab.attach("main", "");
    let sum = lab.script(mount, "head -c 6M /dev/urandom > table; sync table; md5sum table");
    let mover = start_move(&lab, 1, "main --replicas 1");
    await_text(&mover, READY);
    let backup = start(&lab, "backup", &format!("backup create main {url}"));
    until("the backup's session", LIMIT, || {
        ensure!(lab.json("sessions").to_string().contains("(backup)"));
        Ok(())
    })
    .expect("in time");
    backup.suspend().expect("stopped");
    lab.run("volume limit store --change-rate none");
    lab.detach(mount);
    await_success(mover);
    assert_eq!(lab.column("snapshot list --quick", "volume"), ["main"], "the backup has not ended");

    backup.signal(Signal::CONT).expect("continued");
    await_success(backup);
    assert_eq!(lab.json("snapshot list --quick"), json!([]));
    lab.run(&format!("backup restore {url} main --as restored"));
    assert_eq!(lab.within("restored", "md5sum table"), sum);
}

#[test]
fn a_preallocated_file_keeps_its_space() {
    if !can_mount("moves::a_preallocated_file_keeps_its_space", &["fallocate"]) {
        return;
    }
    let mut lab = Lab::start(1, 3);
    let write = "dd if=/dev/urandom of=$f bs=4K seek=9 count=1 conv=notrunc status=none";
    lab.within("main", &format!("for f in log punched; do fallocate -l 1M $f; {write}; done; fallocate -l 9999 new"));
    lab.run("snapshot create main whole");
    lab.within("main", "fallocate -p -o 0 -l 36K punched; fallocate -p -o 40K -l 984K punched; truncate -s 1M hole");
    let look = "stat -c '%n %s %b %y' *; md5sum *";
    let before = ["main", "main@whole"].map(|name| lab.within(name, look));
    lab.run("volume move main --replicas 1");
    assert_eq!(["main", "main@whole"].map(|name| lab.within(name, look)), before);
}

#[test]
fn a_move_frees_its_volume_when_its_target_dies_and_ends_when_it_is_cancelled() {
    if !can_mount("moves::a_move_frees_its_volume_when_its_target_dies_and_ends_when_it_is_cancelled", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let added = lab.json(&format!("storage add 2 {} --pool hdd", free_address().expect("a port")));
    lab.start_more("storage-2", added["config"].as_str().expect("a path")).expect("started");
    until("the pool exists", LIMIT, || {
        ensure!(lab.status()?["pools"][1]["nodes"] == 1);
        Ok(())
    })
    .expect("in time");
    let (mount, _) = lab.attach("main", "");
    let mut mover = start_move(&lab, 1, "main --pool hdd");
    await_text(&mover, READY);
    lab.server("storage-2").expect("known").kill().expect("killed");
    let sum = lab.script(mount, "head -c 99K /dev/urandom > table; md5sum table");
    lab.detach(mount);
    wait_for_finding(&lab, "volume_moving", "pool hdd take no writes");
    assert_eq!(lab.within("main", "md5sum table"), sum);
    lab.run("volume move main --cancel");
    assert!(!mover.wait_ended(LIMIT).expect("it ends").success());
    await_text(&mover, "has changed nothing");
}

#[test]
fn the_last_step_of_a_move_waits_only_for_the_changes() {
    if !can_mount("moves::the_last_step_of_a_move_waits_only_for_the_changes", &[]) {
        return;
    }
    let (files, mebibytes) = if report::long() { (20_000, 1024) } else { (200, 8) };
    let mut lab = Lab::start(3, 3);
    let (mount, _) = lab.attach("main", "");
    let fill =
        format!("head -c {mebibytes}M /dev/urandom > table; head -c {files}000 /dev/urandom | split -b 1000 -a 4");
    lab.script(mount, &format!("{fill}; sync -f ."));
    let begun = Instant::now();
    let mover = start_move(&lab, 1, "main --replicas 2");
    await_text(&mover, READY);
    let ready = begun.elapsed().as_secs_f64();
    let pages = "for page in $(seq 0 20 2000); do dd if=/dev/urandom of=table bs=4K seek=$page count=1 conv=notrunc status=none; done";
    let sums = "md5sum table xaaa?; ls | wc -l";
    let before = lab.script(mount, &format!("{pages}; for file in xaaa?; do date > $file; done; rm xaab?; {sums}"));
    lab.detach(mount);
    let begun = Instant::now();
    await_success(mover);
    let closed = begun.elapsed().as_secs_f64();
    assert_eq!(lab.within("main", sums), before);
    note(&format!(
        "{files} files and {mebibytes} MiB: ready after {ready:.1} s, and moved {closed:.1} s after the unmount"
    ));
}
