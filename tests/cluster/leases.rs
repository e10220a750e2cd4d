//! Write leases on a shared volume: the holder works without the metadata servers, and other hosts see all of it.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(60);

/// A cluster with two mounts of one volume.
fn start() -> (Cluster, [usize; 2], [PathBuf; 2]) {
    let mut cluster =
        Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }).expect("cluster");
    let mounts = [cluster.mount().expect("mount"), cluster.mount().expect("mount")];
    let paths = mounts.map(|mount| cluster.mounted(mount).path().to_path_buf());
    (cluster, mounts, paths)
}

/// The kinds of holders that `admin leases` lists for a path.
fn holders(cluster: &Cluster, path: &str) -> anyhow::Result<Vec<String>> {
    let (said, _) = cluster.admin_json(&["leases", "--json", &format!("main:{path}")], LIMIT)?;
    Ok(said.as_array().into_iter().flatten().filter_map(|held| held["what"].as_str().map(str::to_owned)).collect())
}

/// Creates and removes files in a directory until its mount holds the write lease.
fn lease_directory(cluster: &Cluster, mount: &Path, name: &str) {
    let churn = || {
        for file in ["x", "y", "z"].map(|file| mount.join(name).join(file)) {
            File::create(&file).and_then(|_| fs::remove_file(&file)).expect("changed");
        }
    };
    until("the directory has a write lease", LIMIT, || {
        churn();
        anyhow::ensure!(holders(cluster, name)?.contains(&"delegated".into()));
        Ok(())
    })
    .expect("leased");
    churn();
}

#[test]
fn a_leased_directory_changes_without_the_servers_and_other_hosts_see_it_all() {
    if !can_mount("leases::a_leased_directory_changes_without_the_servers_and_other_hosts_see_it_all", &[]) {
        return;
    }
    let (mut cluster, _, [a, b]) = start();
    fs::create_dir(a.join("d")).expect("made");
    lease_directory(&cluster, &a, "d");
    cluster.server("metadata-1").and_then(|server| server.suspend()).expect("suspended");
    let (done, finished) = mpsc::channel();
    let d = a.join("d");
    std::thread::spawn(move || {
        fs::create_dir(d.join("sub")).expect("made");
        fs::write(d.join("sub/new"), "written").expect("written");
        fs::rename(d.join("sub/new"), d.join("moved")).expect("renamed");
        fs::set_permissions(d.join("moved"), fs::Permissions::from_mode(0o600)).expect("changed");
        File::create(d.join("gone")).expect("made");
        let locked = File::create(d.join("locked")).expect("made");
        flock(&locked, FlockOperation::LockExclusive).expect("locked");
        let mut open = File::options().read(true).append(true).create_new(true).open(d.join("open")).expect("made");
        open.write_all(b"kept").expect("written");
        done.send((locked, File::open(d.join("open")).expect("opened"))).expect("the test waits");
    });
    let answered = finished.recv_timeout(LIMIT);
    cluster.server("metadata-1").and_then(|server| server.signal(Signal::CONT)).expect("continued");
    let (locked, mut open) = answered.expect("no call waits for the metadata server");
    fs::remove_file(a.join("d/gone")).expect("removed");

    assert_eq!(fs::read(b.join("d/moved")).expect("read"), b"written");
    assert_eq!(fs::metadata(b.join("d/moved")).expect("there").mode() & 0o777, 0o600);
    let mut names: Vec<_> =
        fs::read_dir(b.join("d")).expect("listed").map(|entry| entry.expect("listed").file_name()).collect();
    names.sort();
    assert_eq!(names, ["locked", "moved", "open", "sub"]);
    let rival = File::open(b.join("d/locked")).expect("opened");
    assert_eq!(flock(&rival, FlockOperation::NonBlockingLockShared), Err(rustix::io::Errno::AGAIN));
    drop(locked);
    flock(&rival, FlockOperation::LockExclusive).expect("it is free after the close");
    fs::remove_file(b.join("d/open")).expect("removed");
    let mut kept = String::new();
    open.read_to_string(&mut kept).expect("an open file outlives its name");
    assert_eq!(kept, "kept");
}

#[test]
fn idle_leases_end_and_synced_appends_outlive_their_holder() {
    if !can_mount("leases::idle_leases_end_and_synced_appends_outlive_their_holder", &[]) {
        return;
    }
    let (mut cluster, mounts, [a, b]) = start();
    fs::create_dir(a.join("d")).expect("made");
    lease_directory(&cluster, &a, "d");
    let mut log = File::create(a.join("d/log")).expect("made");
    let locked = File::create(a.join("d/locked")).expect("made");
    flock(&locked, FlockOperation::LockExclusive).expect("locked");
    until("the idle leases are released, and the lock is recorded", LIMIT, || {
        let (of_directory, of_file) = (holders(&cluster, "d")?, holders(&cluster, "d/locked")?);
        anyhow::ensure!(
            of_directory == ["memory"] && of_file.contains(&"flock".into()),
            "{of_directory:?} {of_file:?}"
        );
        Ok(())
    })
    .expect("released");
    assert!(holders(&cluster, "d/log").expect("listed").contains(&"delegated".into()), "a writer keeps its lease");
    for _ in 0..20 {
        log.write_all(&[7; 1000]).and_then(|()| log.sync_data()).expect("synced");
    }
    cluster.mounted(mounts[0]).kill().expect("the host dies");
    assert_eq!(fs::read(b.join("d/log")).expect("read after the fence"), [7; 20_000]);
}

#[test]
fn a_file_opened_just_before_its_host_froze_outlives_its_replacement() {
    if !can_mount("leases::a_file_opened_just_before_its_host_froze_outlives_its_replacement", &[]) {
        return;
    }
    let (mut cluster, mounts, [a, b]) = start();
    let publish = |text: &str| {
        fs::write(a.join("new"), text).expect("written");
        fs::rename(a.join("new"), a.join("current")).expect("renamed");
        File::open(&a).and_then(|root| root.sync_all()).expect("synced");
    };
    publish("old");
    until("the reader can open the file without a message", LIMIT, || {
        fs::metadata(b.join("current"))?;
        let held = holders(&cluster, "current")?;
        anyhow::ensure!(held.iter().all(|what| what == "memory") && !held.is_empty(), "{held:?}");
        Ok(())
    })
    .expect("leased");
    let mut opened = File::open(b.join("current")).expect("opened");
    cluster.mounted(mounts[1]).process().suspend().expect("suspended");
    publish("new");
    cluster.mounted(mounts[1]).process().signal(Signal::CONT).expect("continued");

    let mut text = String::new();
    opened.read_to_string(&mut text).expect("read through the descriptor");
    assert_eq!((text.as_str(), fs::read_to_string(b.join("current")).expect("read").as_str()), ("old", "new"));
    let used = || rustix::fs::statvfs(&a).map(|volume| volume.f_files - volume.f_ffree);
    assert_eq!(used(), Ok(3));
    drop(opened);
    until("the replaced file is deleted", LIMIT, || {
        anyhow::ensure!(used()? == 2);
        Ok(())
    })
    .expect("deleted");
}
