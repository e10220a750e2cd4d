//! A standby in a second cluster: following, failures of the follower, promotion, and the drill of
//! docs/operations/standby.md.

use crate::volume_backup::{DESCRIBE, FILL, assert_equal};
use anyhow::{Result, ensure};
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::report::long;
use holdfast_tests::{can_mount, metrics, note, until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);
const LONG_LIMIT: Duration = Duration::from_secs(1800);

/// Changes what [`FILL`] has made in every way that needs a step of its own.
pub const REARRANGE: &str = r#"
dd if=/dev/urandom of=table bs=8K seek=300 count=1 conv=notrunc status=none
fallocate -p -o 1M -l 1100K table; truncate -s 2900001 table; echo more >> sparse; fallocate -p -o 16K -l 8K zeros
mv small/aaa small/x; mv small/aab small/aaa; mv small/x small/aab; rm small/aac; echo new > small/aac; rm small/ab?
mv tree/empty outer; mv small outer/small; mv outer/small small; mv outer small/inner
mv tree was; mkdir tree; mv was tree/was; ln second tree/first; rm tree/was/first fifo dangling; mkdir dangling
echo plain > plain; chgrp 5 plain; mv plain tree/was/; mkdir moved; echo plain > moved/file; mv moved tree/was/
setfattr -x user.long empty; setfacl -b empty; setfattr -x holdfast.open empty; setfattr -x user.empty .; chown 1:2 second
setfattr -n user.new -v 1 small/aad; chmod 4755 second; touch doomed
"#;

/// Adds the holes and the open policies that only [`REARRANGE`] has.
const DESCRIBE_MORE: &str = r#"
python3 -c 'import os; print([os.lseek(os.open(n, 0), 0, 4) for n in ["table", "zeros"]])'
if [ -d tree/was ]; then getfattr -n holdfast.open tree/was tree/was/plain tree/was/moved tree/was/moved/file; fi
"#;

fn wait<T>(what: &str, condition: impl FnMut() -> Result<T>) -> T {
    until(what, LIMIT, condition).expect("in time")
}

pub fn describe(lab: &mut Lab, volume: &str, options: &str) -> String {
    let (mount, _) = lab.attach(volume, options);
    let said = lab.script(mount, &format!("{DESCRIBE}{DESCRIBE_MORE}"));
    lab.detach(mount);
    said
}

pub fn wait_for_finding(lab: &Lab, code: &str, text: &str) {
    wait(code, || {
        let findings = lab.status()?["findings"].to_string();
        ensure!(findings.contains(code) && findings.contains(text), "{findings}");
        Ok(())
    });
}

fn wait_for_backup(lab: &Lab, id: &Value) {
    wait("the new point", || {
        let standby = &lab.json("standby list")[0];
        ensure!(standby["backup"] == *id && standby["error"].is_null(), "{standby}");
        Ok(())
    });
}

/// Kills the follower while it applies a backup, unless it is too quick.
fn kill_follower(lab: &Lab, id: &Value) {
    wait("the follower", || {
        let sessions = lab.json("sessions");
        match sessions.as_array().expect("a list").iter().find(|session| session["mount_point"] == "(standby)") {
            Some(session) => drop(shell(&format!("kill -KILL {}", session["pid"]), LIMIT)),
            None => ensure!(lab.json("standby list")[0]["backup"] == *id),
        }
        Ok(())
    });
}

fn packs(repository: &Path) -> BTreeSet<PathBuf> {
    std::fs::read_dir(repository.join("packs")).expect("listed").map(|pack| pack.expect("listed").path()).collect()
}

/// Backs up `main` after a change that removes a file and adds another, and hides a pack with only the latter's data.
/// The standby sees the backup only then. Returns its id, and a script that repairs it.
fn back_up_damaged(first: &mut Lab, repository: &Path, removed: &str) -> (Value, String) {
    first.within("main", &format!("rm {removed}; head -c 2M /dev/urandom > new-{removed}"));
    let (before, away) = (packs(repository), repository.with_extension("away"));
    std::fs::rename(repository, &away).expect("renamed");
    let id = first.json(&format!("backup create main {} --pack-size 512K", away.display()))["id"].clone();
    let is_new = |pack: &PathBuf| !before.iter().any(|old| old.file_name() == pack.file_name());
    let pack = packs(&away).into_iter().filter(is_new).max_by_key(|pack| pack.metadata().expect("found").len());
    let (pack, hidden) = (pack.expect("a new pack"), repository.with_extension("pack"));
    std::fs::rename(&pack, &hidden).expect("renamed");
    std::fs::rename(away, repository).expect("renamed");
    (id, format!("mv {} {}", quote(hidden), quote(repository.join("packs").join(pack.file_name().expect("a name")))))
}

#[test]
fn a_standby_shows_only_complete_points_and_is_promoted_at_the_last() {
    if !can_mount(
        "standby::a_standby_shows_only_complete_points_and_is_promoted_at_the_last",
        &["setfacl", "setfattr", "python3"],
    ) {
        return;
    }
    let (mut first, mut second) = (Lab::start(1, 1), Lab::start(3, 1));
    let repository = first.folder().join("backups");
    let (url, fill) = (repository.display(), FILL.replace("20M", "3M").replace("3300000", "300000"));
    let back_up = |first: &Lab| first.json(&format!("backup create main {url}"))["id"].clone();
    first.run("volume limit main --bytes 5T");
    first.within("main", &fill);
    let base = back_up(&first);
    second.refuses(&format!("standby create main --from {url}"), "--replace");
    second.run(&format!("standby create copy --from {url} --source mian --every 1s"));
    second.refuses("standby wait copy", "there is no backup");
    second.refuses("standby promote copy", "no complete backup");
    second.run(&format!("standby create copy --from {url} --source main"));
    assert_eq!(second.json("standby wait copy")["backup"], base);
    let filled = describe(&mut first, "main", "noatime");
    assert_equal(&filled, &describe(&mut second, "copy", "ro"));
    let (binary, file, at) =
        (quote(holdfast().expect("built")), quote(second.file()), quote(second.folder().join("at")));
    let said = shell(&format!("mkdir {at}; ! {binary} mount --cluster {file} copy {at} 2>&1"), LIMIT).expect("refused");
    assert!(said.contains("is a standby"), "{said}");
    second.refuses("snapshot create copy half", "is a standby");

    let (reader, _) = second.attach("copy", "ro");
    first.within("main", REARRANGE);
    first.run(&format!("backup prune {url} {}", base.as_str().expect("an id")));
    let id = back_up(&first);
    kill_follower(&second, &id);
    wait_for_backup(&second, &id);
    let rearranged = describe(&mut first, "main", "noatime");
    assert_equal(&rearranged, &describe(&mut second, "copy", "ro"));
    assert_equal(&filled, &second.script(reader, &format!("{DESCRIBE}{DESCRIBE_MORE}")));
    second.detach(reader);

    let (id, repair) = back_up_damaged(&mut first, &repository, "doomed");
    wait_for_finding(&second, "standby_failed", "a pack is missing");
    assert_equal(&rearranged, &describe(&mut second, "copy", "ro"));
    let leader = second.leader().expect("a leader");
    second.server(&leader).and_then(|server| server.kill()).expect("killed");
    shell(&repair, LIMIT).expect("repaired");
    wait_for_backup(&second, &id);
    second.run(&format!("standby create copy --from {url} --max-lag 0s"));
    wait_for_finding(&second, "standby_behind", "behind its source");
    wait("the metric", || {
        let text = metrics::get(&metrics::address(second.folder(), &second.leader()?)?, "/metrics")?;
        ensure!(metrics::value(&text, "holdfast_cluster_standby_lag_seconds{volume=\"copy\"}")? >= 1.0);
        let standbys = &second.status()?["standbys"];
        ensure!(standbys[0]["backup"] == id, "{standbys}");
        Ok(())
    });

    let last = describe(&mut first, "main", "noatime");
    back_up_damaged(&mut first, &repository, "new-doomed");
    wait_for_finding(&second, "standby_failed", "a pack is missing");
    drop(first);
    assert_eq!(second.json("standby promote copy")["backup"], id);
    assert_equal(&last, &describe(&mut second, "copy", "noatime"));
    second.within("copy", "echo own > own");
    assert_eq!(second.json("standby promote copy")["backup"], Value::Null);
    assert_eq!(second.within("copy", "cat own"), "own\n");
    assert_eq!(second.json("volume info copy")["bytes_limit"], 5u64 << 40);
    wait("the removal of the follower's snapshots", || {
        ensure!(second.json("snapshot list --quick") == json!([]));
        Ok(())
    });
}

#[test]
fn a_standby_takes_an_older_backup_while_the_newest_is_damaged() {
    if !can_mount("standby::a_standby_takes_an_older_backup_while_the_newest_is_damaged", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let repository = lab.folder().join("backups");
    lab.within("main", "echo old > file");
    let sound = lab.json(&format!("backup create main {}", repository.display()))["id"].clone();
    let (damaged, repair) = back_up_damaged(&mut lab, &repository, "file");
    lab.run(&format!("standby create copy --from {} --source main --every 1s", repository.display()));
    wait("the older backup", || {
        let standby = &lab.json("standby list")[0];
        ensure!(standby["backup"] == sound && standby["error"].to_string().contains("a pack is missing"), "{standby}");
        Ok(())
    });
    let (reader, _) = lab.attach("copy", "ro");
    assert_eq!(lab.script(reader, "ls; cat file"), "file\nold\n");
    lab.detach(reader);
    shell(&repair, LIMIT).expect("repaired");
    wait_for_backup(&lab, &damaged);
}

#[test]
fn a_standby_fetches_a_rotten_block_again() {
    if !can_mount("standby::a_standby_fetches_a_rotten_block_again", &[]) {
        return;
    }
    let (mut first, mut second) = (Lab::start(1, 1), Lab::start(1, 1));
    let url = first.folder().join("backups").display().to_string();
    // One block in the middle of a large file, and one that is a whole file.
    let fill = "{ seq 300000; echo ROT-HERE; seq 300000; } > large; echo ROT-HERE > small; md5sum *";
    let sums = first.within("main", fill);
    let id = first.json(&format!("backup create main {url}"))["id"].clone();
    second.run(&format!("standby create copy --from {url} --source main --every 1s"));
    second.run("standby wait copy");

    // Without the repository, the damage lasts until the test has seen it.
    shell(&format!("mv {url} {url}.away"), LIMIT).expect("moved");
    second.server("storage-1").and_then(|server| server.terminate(LIMIT)).expect("stopped");
    let rot = format!(
        "cd {}; grep -Hoba ROT-HERE */extent-* | while IFS=: read -r file at _; do \
         printf x | dd of=$file bs=1 seek=$at conv=notrunc,fsync status=none; done",
        quote(second.folder().join("cluster/storage-1"))
    );
    shell(&rot, LIMIT).expect("damaged");
    second.start_all().expect("started");
    wait("a scrub that finds both", || {
        let _ = second.admin(&["scrub", "--now"]);
        let findings = second.status()?["findings"].to_string();
        ensure!(findings.contains("/large") && findings.contains("/small"), "{findings}");
        Ok(())
    });
    shell(&format!("mv {url}.away {url}"), LIMIT).expect("moved");
    assert_eq!(second.json("standby wait copy")["backup"], id);
    assert_eq!(crate::history::read(&mut second, "copy", "md5sum *"), sums);
    second.wait_healthy(LIMIT).expect("no damaged block is left");
}

/// PostgreSQL on a mount of `db`.
struct Database {
    server: Postgres,
    mount: usize,
    _local: tempfile::TempDir,
}

impl Database {
    /// Creates the volume, with pgbench's tables. Each unit of `scale` has 15 MiB.
    fn create(lab: &mut Lab, scale: u64) -> Self {
        let new = tempfile::tempdir().expect("a folder");
        drop(Postgres::create(new.path(), new.path()));
        lab.run(&format!("volume import db {}", new.path().display()));
        let database = Self::start(lab);
        database.server.run_for(&["pgbench", "-i", "-q", "-s", &scale.to_string()], LONG_LIMIT).expect("filled");
        database
    }

    fn start(lab: &mut Lab) -> Self {
        let ((mount, path), local) = (lab.attach("db", ""), tempfile::tempdir().expect("a folder"));
        // On another host, no process would have the number in this file.
        lab.script(mount, "rm -f data/postmaster.pid");
        let server = Postgres::of(&path, local.path());
        server.start();
        Self { server, mount, _local: local }
    }

    fn run(&self, line: &str) -> String {
        self.server.run(&line.split(' ').collect::<Vec<_>>()).expect(line)
    }

    fn transactions(&self) -> u64 {
        let count = self.server.run(&["psql", "-At", "-c", "SELECT count(*) FROM pgbench_history"]);
        count.expect("counted").trim().parse().expect("a number")
    }

    fn stop(self, lab: &mut Lab) {
        self.server.stop("fast").expect("stopped");
        lab.detach(self.mount);
    }
}

fn wait_for_point(lab: &Lab, limit: Duration, lag_seconds_max: u64) {
    until("a point", limit, || {
        let standby = &lab.json("standby list")[0];
        ensure!(
            standby["state"] == "following" && standby["lag_seconds"].as_u64() <= Some(lag_seconds_max),
            "{standby}"
        );
        Ok(())
    })
    .expect("in time");
}

#[test]
fn postgres_survives_the_loss_of_its_site_and_fails_back() {
    if !can_mount("standby::postgres_survives_the_loss_of_its_site_and_fails_back", &PROGRAMS) {
        return;
    }
    let (mut first, mut second) = (Lab::start(1, 1), Lab::start(1, 1));
    let (repository, disk) = (second.folder().join("backups"), second.folder().join("disk"));
    std::fs::create_dir(&disk).expect("created");
    let connect = || std::os::unix::fs::symlink(&disk, &repository).expect("linked");
    connect();
    let (url, database) = (repository.display(), Database::create(&mut first, 1));
    first.run(&format!("schedule set db --backups 3s=1 --to {url}"));
    second.run(&format!("standby create db --from {url} --every 1s"));
    wait_for_point(&second, LIMIT, u64::MAX);
    database.run("pgbench -n -c 2 -t 20");
    let safe = database.transactions();
    // A point of a later second has those transactions.
    let since = first.json("snapshot create db safe")["created_at"].as_str().expect("a time").to_owned();
    let mut points = BTreeSet::new();
    until("two more points", 3 * LIMIT, || {
        database.run("pgbench -n -c 2 -t 5");
        points.extend(second.column("standby list", "taken_at").into_iter().filter(|taken| *taken > since));
        ensure!(points.len() >= 2, "{points:?}");
        Ok(())
    })
    .expect("in time");

    // The first site is cut off, and its database goes on.
    first.run("schedule clear db");
    std::fs::remove_file(&repository).expect("unlinked");
    second.run("standby promote db");
    database.run("pgbench -n -c 2 -t 5");
    let stranded = database.transactions();
    first.refuses(&format!("standby create db --from {url} --replace"), "mounted");
    database.stop(&mut first);
    first.servers().iter_mut().for_each(|server| server.kill().expect("killed"));

    let database = Database::start(&mut second);
    database.server.check();
    assert!((safe..stranded).contains(&database.transactions()));
    database.run("pgbench -n -c 2 -t 7");
    connect();
    second.run(&format!("backup create db {url}"));

    first.start_all().expect("the first site is back");
    first.refuses(&format!("standby create db --from {url}"), "--replace");
    let kept = first.json(&format!("standby create db --from {url} --replace --every 1s"))["kept_snapshot"].clone();
    database.run("pgbench -n -c 2 -t 3");
    let all = database.transactions();
    database.stop(&mut second);
    let last = second.json(&format!("backup create db {url}"))["id"].clone();
    wait_for_backup(&first, &last);
    assert_eq!(first.json("standby wait db")["backup"], last);
    first.run("standby promote db");
    let database = Database::start(&mut first);
    database.server.check();
    assert_eq!(database.transactions(), all);
    database.stop(&mut first);

    first.run("volume delete db");
    first.run(&format!("volume create db --from {}", kept.as_str().expect("a snapshot")));
    let database = Database::start(&mut first);
    assert_eq!(database.transactions(), stranded);
    database.stop(&mut first);
}

/// Prints the lag with a backup each minute. With `HOLDFAST_TEST_LONG=1` only. `HOLDFAST_TEST_STANDBY_MIB` lowers the size.
#[test]
fn a_standby_keeps_up_with_a_large_database() {
    let name = "standby::a_standby_keeps_up_with_a_large_database";
    if !long() {
        return holdfast_tests::skip(name, "it is a measurement that takes minutes");
    }
    if !can_mount(name, &PROGRAMS) {
        return;
    }
    let mebibytes: u64 =
        std::env::var("HOLDFAST_TEST_STANDBY_MIB").map_or(5120, |text| text.parse().expect("a number"));
    let (mut first, mut second) = (Lab::start(1, 1), Lab::start(1, 1));
    let (url, database) = (second.folder().join("backups"), Database::create(&mut first, mebibytes.div_ceil(15)));
    first.run(&format!("schedule set db --backups 1min=2 --to {}", url.display()));
    second.run(&format!("standby create db --from {}", url.display()));
    wait_for_point(&second, LONG_LIMIT, 60);
    let mut lags = Vec::new();
    let said = std::thread::scope(|scope| {
        let load = scope.spawn(|| database.server.run_for(&["pgbench", "-n", "-c", "4", "-T", "300"], LONG_LIMIT));
        while !load.is_finished() {
            lags.push(second.json("standby list")[0]["lag_seconds"].as_u64().expect("a lag"));
            std::thread::sleep(Duration::from_secs(1));
        }
        load.join().expect("no panic").expect("pgbench")
    });
    let peaks = Vec::from_iter(lags.windows(2).filter(|pair| pair[1] < pair[0]).map(|pair| pair[0]));
    note(&format!(
        "a standby of {mebibytes} MiB under 300 s of pgbench, {}: lag at most {} s, and before each new point {peaks:?}",
        said.lines().find(|line| line.starts_with("tps")).unwrap_or_default(),
        lags.iter().max().expect("a sample"),
    ));
    second.run("standby promote db");
    database.stop(&mut first);
    let database = Database::start(&mut second);
    assert!(database.transactions() > 0);
    database.stop(&mut second);
}
