//! Recovery of the metadata service: restoring a backup after all metadata servers are lost, with the existing storage
//! nodes, and replacing one damaged server.

use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, run, shell};
use holdfast_tests::load::Load;
use holdfast_tests::{Cluster, Options, can_mount};
use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const BLOCK_BYTES: usize = 4096;

/// Writes and syncs a file.
fn write(path: &Path, bytes: &[u8]) {
    let mut file = File::create(path).expect("created");
    file.write_all(bytes).expect("written");
    file.sync_all().expect("synced");
}

fn content(seed: u8, bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at / 13) as u8 ^ (at >> 11) as u8 ^ seed).collect()
}

/// Appends and syncs one block at a time until it is stopped or a write fails.
struct Writer {
    stop: Arc<AtomicBool>,
    synced: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Writer {
    fn start(path: &Path) -> Self {
        let file = File::create(path).expect("created");
        file.sync_all().expect("synced");
        File::open(path.parent().expect("in a folder")).and_then(|folder| folder.sync_all()).expect("synced");
        let (stop, synced) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stops, counts) = (Arc::clone(&stop), Arc::clone(&synced));
        let thread = std::thread::spawn(move || {
            while !stops.load(Ordering::Relaxed) {
                let number = counts.load(Ordering::Relaxed);
                let written = file.write_all_at(&block(number), number * BLOCK_BYTES as u64);
                if written.and_then(|()| file.sync_all()).is_err() {
                    return;
                }
                counts.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { stop, synced, thread }
    }

    fn synced(&self) -> u64 {
        self.synced.load(Ordering::Relaxed)
    }

    fn wait_for(&self, more: u64) {
        let goal = self.synced() + more;
        holdfast_tests::until("more synced blocks", LIMIT, || {
            anyhow::ensure!(self.synced() >= goal, "{} of {goal}", self.synced());
            Ok(())
        })
        .expect("the writer continues");
    }

    fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("ends");
    }
}

fn block(number: u64) -> Vec<u8> {
    let mut bytes = content(number as u8, BLOCK_BYTES);
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// The findings of `admin fsck`.
fn fsck(cluster: &Cluster) -> Value {
    cluster.admin_json(&["fsck", "--json"], Duration::from_secs(240)).expect("fsck exits with a report").0
}

/// The standard error of an `admin` command that must fail.
fn refusal(cluster: &Cluster, words: &[&str]) -> String {
    let mut command = Command::new(holdfast().expect("built"));
    command.args(["admin", "--cluster"]).arg(cluster.file()).args(words);
    let said = run(&mut command, Duration::from_secs(90)).expect("it ends");
    assert!(!said.success, "{words:?}: {}", said.stdout);
    said.stderr
}

/// Kills the metadata servers and removes their directories.
fn lose_all_metadata(cluster: &mut Cluster) {
    let folder = cluster.folder().join("cluster");
    for name in ["metadata-1", "metadata-2", "metadata-3"] {
        cluster.server(name).expect("ours").kill().expect("killed");
        std::fs::remove_dir_all(folder.join(name).join("data")).expect("destroyed");
    }
}

/// Files written before the backup.
struct Before {
    whole: Vec<(PathBuf, Vec<u8>)>,
    link: PathBuf,
}

impl Before {
    fn write(at: &Path) -> Self {
        std::fs::create_dir_all(at.join("folder/inner")).expect("made");
        let mut whole = Vec::new();
        for n in 0..40 {
            whole.push((at.join(format!("folder/f{n}")), content(n, 30_000 + usize::from(n))));
        }
        // More than one chunk, so more than one group.
        whole.push((at.join("folder/inner/large"), content(77, (9 << 20) + 5)));
        whole.push((at.join("empty"), Vec::new()));
        for (path, bytes) in &whole {
            write(path, bytes);
        }
        let link = at.join("folder/link");
        std::os::unix::fs::symlink("inner/large", &link).expect("linked");
        holdfast_tests::pages::sync_tree(at).expect("synced");
        Self { whole, link }
    }

    fn check(&self) {
        for (path, bytes) in &self.whole {
            let found = std::fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            assert!(found == *bytes, "{} has changed", path.display());
        }
        assert_eq!(std::fs::read_link(&self.link).expect("read"), Path::new("inner/large"));
    }
}

/// Changes views and files after the backup. The third storage node is down when this returns.
fn go_on_after_the_backup(cluster: &mut Cluster, at: &Path, writer: Writer) {
    cluster.server("storage-3").expect("ours").kill().expect("killed");
    writer.wait_for(20);
    writer.stop();
    // Overwrite in place: truncating first would start a new generation of the file.
    let changed = OpenOptions::new().write(true).open(at.join("changed")).expect("opened");
    changed.write_all_at(&content(11, 100_000), 0).and_then(|()| changed.sync_all()).expect("changed");
    // Beyond the size reservation of any session in the backup.
    let grown = OpenOptions::new().append(true).open(at.join("grown"));
    grown.and_then(|mut file| file.write_all(&content(3, 9 << 20)).and_then(|()| file.sync_all())).expect("grown");
    let chunks = |report: &Value| report["chunks"].as_u64().expect("a number");
    let all = chunks(&fsck(cluster));
    std::fs::remove_file(at.join("removed")).expect("removed");
    holdfast_tests::until("the two chunks of the file are gone", LIMIT, || {
        let report = fsck(cluster);
        anyhow::ensure!(chunks(&report) + 2 == all, "{all} before, now {report}");
        Ok(())
    })
    .expect("gone");
    write(&at.join("late"), &content(5, 6 << 20));
}

/// Restores the backup into the first server's directory and starts it. The storage nodes wait meanwhile, and the other
/// metadata servers stay down.
fn restore(cluster: &mut Cluster, file: &str) {
    // Restart the node that missed the last writes.
    cluster.server("storage-3").expect("ours").start().expect("started");
    let words = ["metadata", "restore", file, "--config", &config(cluster, 1)];
    let said = holdfast_tests::until("storage nodes listen", LIMIT, || cluster.admin(&words)).expect("restored");
    assert!(said.contains("is now the only metadata server") && said.contains("cluster map of storage node"), "{said}");
    for name in ["metadata-2", "metadata-3"] {
        cluster.forget(name);
    }
    cluster.restart("metadata-1").expect("the restored server leads alone");
    cluster.server("storage-3").expect("ours").wait_ready(LIMIT).expect("it is heard");
    cluster.wait_findings(Duration::from_secs(120), |codes| codes == ["files_lost"]).expect("whole but for one file");
}

/// Checks the changes made after the backup. Overwritten and appended data is current. A removed file has its name and
/// size again, and cannot be read. Newer files are missing.
fn check_what_came_after(cluster: &Cluster, now: &Path) {
    assert!(!now.join("late").exists());
    let error = std::fs::read(now.join("removed")).expect_err("its chunks are gone");
    assert_eq!(rustix::io::Errno::from_io_error(&error), Some(rustix::io::Errno::IO));
    let grown = std::fs::read(now.join("grown")).expect("read");
    assert!(grown == [content(3, 5000), content(3, 9 << 20)].concat(), "{} bytes", grown.len());
    let report = fsck(cluster);
    let findings = report["findings"].as_array().expect("a list").iter();
    let kinds: Vec<&str> = findings.filter_map(|found| found["kind"].as_str()).collect();
    assert_eq!(kinds, ["lost"], "{report}");
    assert_eq!(report["not_checked"], Value::Array(Vec::new()), "{report}");
    std::fs::remove_file(now.join("removed")).expect("removed again");
    cluster.wait_healthy(LIMIT).expect("no lost file is left");
}

/// Checks that the restored cluster accepts new files and new servers under load.
fn check_that_it_goes_on(cluster: &mut Cluster, now: &Path) {
    let load = Load::start(now, "load").expect("starts");
    load.wait_for(100).expect("acknowledged");
    for id in ["4", "5"] {
        cluster.admin(&["metadata", "add", id, &free_address().expect("a port")]).expect("on record");
        cluster.start_more(&format!("metadata-{id}"), "config.toml").expect("joins");
        cluster.wait_healthy(LIMIT).expect("whole again");
    }
    load.wait_for(100).expect("goes on");
    cluster.server("metadata-1").expect("ours").kill().expect("killed");
    load.wait_for(100).expect("the writers continue");
    cluster.restart("metadata-1").expect("back");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::<String>::new(), Vec::<String>::new()));
    cluster.wait_healthy(LIMIT).expect("healthy");
}

#[test]
fn a_backup_restores_lost_metadata_servers() {
    if !can_mount("a_backup_restores_lost_metadata_servers", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    // The backup must hold this file's length. Until the mount ends, only the storage nodes are sure to know it.
    let earlier = cluster.mount().expect("mounted");
    write(&cluster.mounted(earlier).path().join("removed"), &content(2, 5 << 20));
    cluster.mounted(earlier).unmount().expect("unmounts");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let before = Before::write(&at);
    let more = [("changed", content(1, 100_000)), ("grown", content(3, 5000))];
    more.iter().for_each(|(name, bytes)| write(&at.join(name), bytes));
    let writer = Writer::start(&at.join("written"));
    writer.wait_for(20);
    let (file, promised) = (cluster.folder().join("backup"), writer.synced());
    let file = file.to_string_lossy().into_owned();
    cluster.admin(&["metadata", "backup", &file]).expect("backed up");
    let verified = cluster.admin(&["metadata", "verify", &file]).expect("whole");
    assert!(verified.contains("whole:"), "{verified}");
    assert!(refusal(&cluster, &["metadata", "backup", &file]).contains("exists"));
    writer.wait_for(20);
    go_on_after_the_backup(&mut cluster, &at, writer);
    let said = refusal(&cluster, &["metadata", "restore", &file, "--config", &config(&cluster, 1)]);
    assert!(said.contains("not empty"), "{said}");
    lose_all_metadata(&mut cluster);
    cluster.mounted(mount).kill().expect("killed");
    restore(&mut cluster, &file);

    let second = cluster.mount().expect("mounted again");
    let now = cluster.mounted(second).path().to_path_buf();
    let moved = |path: &Path| now.join(path.strip_prefix(&at).expect("below"));
    let before = Before {
        whole: before.whole.into_iter().map(|(path, bytes)| (moved(&path), bytes)).collect(),
        link: moved(&before.link),
    };
    before.check();
    assert_eq!(std::fs::read(now.join("changed")).expect("read"), content(11, 100_000));
    let written = std::fs::read(now.join("written")).expect("read");
    assert!(written.len() >= promised as usize * BLOCK_BYTES, "{} bytes, {promised} blocks", written.len());
    for (number, found) in written.chunks(BLOCK_BYTES).enumerate().take(promised as usize) {
        assert!(found == block(number as u64), "block {number}");
    }
    check_what_came_after(&cluster, &now);
    check_that_it_goes_on(&mut cluster, &now);
    before.check();
    cluster.mounted(second).unmount().expect("unmounts");
}

fn config(cluster: &Cluster, id: u64) -> String {
    cluster.folder().join(format!("cluster/metadata-{id}/config.toml")).to_string_lossy().into_owned()
}

#[test]
fn restore_refuses_bad_backups_and_live_clusters() {
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let file = cluster.folder().join("backup");
    let word = file.to_string_lossy().into_owned();
    cluster.admin(&["metadata", "backup", &word]).expect("backed up");
    let bytes = std::fs::read(&file).expect("read");
    let binary = holdfast().expect("built");
    let line = format!("{} admin --cluster {} metadata", binary.display(), cluster.file().display());
    let piped = shell(&format!("{line} backup - 2>/dev/null | cat > {word}-piped; {line} verify {word}-piped"), LIMIT);
    assert!(piped.as_ref().is_ok_and(|said| said.contains("whole:")), "{piped:?}");
    // With the majority lost, the last server gives a backup only on explicit request, and labels it as such.
    for name in ["metadata-2", "metadata-3"] {
        cluster.server(name).expect("ours").kill().expect("killed");
    }
    let survivor = format!("{word}-of-1");
    let said = refusal(&cluster, &["metadata", "backup", &survivor]);
    assert!(said.contains("--unconfirmed ID") && !Path::new(&survivor).exists(), "{said}");
    cluster.admin(&["metadata", "backup", &survivor, "--unconfirmed", "1"]).expect("taken");
    let said = shell(&format!("{line} verify {survivor}"), LIMIT).expect("whole");
    assert!(said.contains("not confirmed") && said.contains("whole:"), "{said}");
    // Prepare a replacement while the server still runs.
    let other = cluster.folder().join("cluster/other.toml");
    let text = std::fs::read_to_string(config(&cluster, 1)).expect("read");
    std::fs::write(&other, text.replace("\"data\"", "\"other-data\"")).expect("written");
    let other_word = other.to_string_lossy().into_owned();
    let restore = ["metadata", "restore", &word, "--config", &other_word];
    let said = refusal(&cluster, &restore);
    assert!(said.contains("metadata server 1 is running") && said.contains("--unconfirmed 1"), "{said}");
    cluster.server("metadata-1").expect("ours").terminate(LIMIT).expect("stopped");
    for (change, wanted) in [
        (bytes[..bytes.len() / 2].to_vec(), "cut off"),
        (
            bytes.iter().enumerate().map(|(at, byte)| if at == bytes.len() / 2 { byte ^ 4 } else { *byte }).collect(),
            "damaged",
        ),
    ] {
        std::fs::write(&file, change).expect("written");
        let said = refusal(&cluster, &restore);
        assert!(said.contains(wanted) && !cluster.folder().join("cluster/other-data").exists(), "{said}");
    }
    std::fs::write(&file, &bytes).expect("written");
    cluster.server("storage-1").expect("ours").kill().expect("killed");
    let said = refusal(&cluster, &restore);
    assert!(said.contains("no answer from storage nodes 1") && said.contains("--without-storage"), "{said}");
}

/// Flips bytes throughout the non-empty files below a directory. Returns the number of flips.
fn flip(folder: &Path) -> usize {
    let mut flipped = 0;
    for entry in std::fs::read_dir(folder).expect("listed").flatten() {
        let path = entry.path();
        if path.is_dir() {
            flipped += flip(&path);
            continue;
        }
        let file = OpenOptions::new().read(true).write(true).open(&path).expect("opened");
        let mut bytes = std::fs::read(&path).expect("read");
        for piece in bytes.chunks_mut(512).filter(|piece| piece.iter().any(|byte| *byte != 0)) {
            let at = piece.iter().position(|byte| *byte != 0).expect("there is one");
            piece[at] ^= 0x40;
            flipped += 1;
        }
        file.write_all_at(&bytes, 0).expect("damaged");
    }
    flipped
}

#[test]
fn a_damaged_metadata_server_names_a_working_remedy() {
    let name = "a_damaged_metadata_server_names_a_working_remedy";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let before = Before::write(&at);
    let load = Load::start(&at, "load").expect("starts");
    load.wait_for(100).expect("acknowledged");
    for (id, new, part, what) in
        [(2, "4", "shard-1/log", "log of shard 1"), (3, "5", "shard-1/table", "table of shard 1")]
    {
        let (lost, old) = (format!("metadata-{id}"), id.to_string());
        cluster.server(&lost).expect("ours").kill().expect("killed");
        let folder = cluster.folder().join("cluster").join(&lost);
        assert!(flip(&folder.join("data").join(part)) > 10, "the files hold data to damage");
        let server = cluster.server(&lost).expect("ours");
        server.start().expect("starts");
        assert!(!server.wait_ended(LIMIT).expect("the damaged server exits").success());
        let said = server.log_tail();
        let line = said.lines().rfind(|line| line.contains("holdfast: ")).unwrap_or_default();
        assert!(line.contains(what) && line.contains("damaged"), "{said}");
        assert!(line.contains(&format!("holdfast admin metadata replace {id}")), "{said}");
        load.wait_for(30).expect("the writers continue");
        // Apply the remedy, reusing the freed address.
        let table: toml::Table =
            std::fs::read_to_string(folder.join("config.toml")).expect("read").parse().expect("TOML");
        let address = table["address"].as_str().expect("an address");
        cluster.admin(&["metadata", "replace", &old, new, address]).expect("on record");
        cluster.forget(&lost);
        cluster.start_more(&format!("metadata-{new}"), "config.toml").expect("joins");
        cluster.wait_healthy(LIMIT).expect("whole again");
        load.wait_for(30).expect("goes on");
    }
    // The two new servers form a majority, so they must have all the data.
    cluster.server("metadata-1").expect("ours").kill().expect("killed");
    load.wait_for(50).expect("the new servers continue");
    before.check();
    cluster.restart("metadata-1").expect("back");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::<String>::new(), Vec::<String>::new()));
    cluster.wait_healthy(LIMIT).expect("healthy");
    let report = fsck(&cluster);
    assert_eq!(report["clean"], true, "{report}");
    cluster.mounted(mount).unmount().expect("unmounts");
}
