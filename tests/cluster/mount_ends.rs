//! What an unmount or the death of a mount's process leaves behind, and what it does not wait for.

use crate::fsck::fsck;
use holdfast_tests::mount::Mount;
use holdfast_tests::{Cluster, Options, Told, can_mount, until};
use rustix::process::Signal;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

/// Stops or resumes every storage node.
fn storage(cluster: &mut Cluster, goes_on: bool) {
    for server in cluster.servers().iter().filter(|server| server.name().starts_with("storage")) {
        if goes_on { server.signal(Signal::CONT) } else { server.suspend() }.expect("told");
    }
}

/// The volume's used bytes. The volume has a limit, so `df` shows its own usage instead of the disks'.
fn used(at: &Path) -> anyhow::Result<u64> {
    let shown = rustix::fs::statvfs(at)?;
    Ok((shown.f_blocks - shown.f_bfree) * shown.f_frsize)
}

#[test]
fn a_plain_mount_flushes_after_umount_returns() {
    let name = "mount_ends::a_plain_mount_flushes_after_umount_returns";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount_on("client", "nofuseblk,noflush_on_close").expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    std::fs::write(at.join("f"), vec![5; 3 * MIB]).expect("written");
    holdfast_tests::command::shell(&format!("sync '{}'", at.join("f").display()), LIMIT).expect("synced");
    let file = File::options().write(true).open(at.join("f")).expect("opened");
    // Nothing can be flushed from here on. `close` does not wait for an overwrite of up to 256 KiB.
    storage(&mut cluster, false);
    file.write_all_at(&vec![6; MIB / 4], 0).expect("buffered");
    drop(file);
    holdfast_tests::command::shell(&format!("umount '{}'", at.display()), LIMIT).expect("returns");
    assert!(cluster.mounted(mount).process().is_running(), "the mount has dirty data and cannot flush it");
    storage(&mut cluster, true);
    let status = cluster.mounted(mount).process().wait_ended(LIMIT).expect("ends by itself");
    assert!(status.success(), "{status}");
    // The exit of the process promises that the data is flushed.
    for server in cluster.servers() {
        server.kill().expect("killed");
    }
    cluster.start_all().expect("starts again");
    cluster.mounted(mount).restart().expect("mounted again");
    let found = std::fs::read(at.join("f")).expect("read");
    assert!(found[..MIB / 4].iter().all(|byte| *byte == 6) && found[MIB / 4..].iter().all(|byte| *byte == 5));
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn an_orphan_survives_failover_and_is_freed_with_its_host() {
    let name = "mount_ends::an_orphan_survives_failover_and_is_freed_with_its_host";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    cluster.admin(&["volume", "limit", "main", "--bytes", "1 GiB"]).expect("set");
    until("the limit to hold", LIMIT, || {
        anyhow::ensure!(rustix::fs::statvfs(&at)?.f_blocks * rustix::fs::statvfs(&at)?.f_frsize == 1 << 30, "not yet");
        Ok(())
    })
    .expect("in time");
    std::fs::write(at.join("stays"), vec![1; MIB]).expect("written");
    File::open(at.join("stays")).and_then(|file| file.sync_all()).expect("synced");
    let before = used(&at).expect("asked");
    let (report, clean) = fsck(&cluster);
    assert!(clean, "{report}");
    let chunks = report["chunks"].as_u64().expect("a number");

    // Larger than the client's read cache, so that reads reach the storage nodes.
    let content = |part: usize| vec![part as u8 + 1; MIB];
    const PARTS: usize = 80;
    let mut file = File::options().read(true).write(true).create_new(true).open(at.join("f")).expect("made");
    (0..PARTS).for_each(|part| file.write_all(&content(part)).expect("written"));
    file.sync_all().expect("synced");
    std::fs::remove_file(at.join("f")).expect("removed");
    assert!(used(&at).expect("asked") >= before + (PARTS * MIB) as u64, "the orphan uses space while it is open");

    let leader = cluster.leader_of(1).expect("a leader exists");
    cluster.server(&leader).expect("ours").kill().expect("killed");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("the page cache is dropped");
    let mut read = vec![0; MIB];
    for part in 0..PARTS {
        file.read_exact_at(&mut read, (part * MIB) as u64).expect("still there");
        assert!(read == content(part), "part {part}");
    }
    // The orphan is still writable under the new leader.
    file.write_all_at(b"more", (PARTS * MIB) as u64).and_then(|()| file.sync_all()).expect("grows");
    let found = file.metadata().expect("stat");
    assert_eq!((found.nlink(), found.len()), (0, (PARTS * MIB) as u64 + 4));
    cluster.restart(&leader).expect("comes back");
    cluster.wait_healthy(LIMIT).expect("whole again");

    // The host dies with the file open. The next mount waits until the dead session ends.
    cluster.mounted(mount).kill().expect("killed");
    assert!(file.read_at(&mut read, 0).is_err() || file.sync_all().is_err(), "its process is gone");
    drop(file);
    cluster.mounted(mount).restart().expect("mounted again");
    assert!(!at.join("f").exists());
    assert!(used(&at).expect("asked") >= before + (PARTS * MIB) as u64, "it is kept while its mount may resume");
    // That mount had the volume to itself, so any change replaces it.
    std::fs::rename(at.join("stays"), at.join("renamed")).expect("renamed");
    until("the orphan's space to be freed", LIMIT, || {
        let now = used(&at)?;
        anyhow::ensure!(now <= before, "{now} bytes are in use, {before} were before");
        Ok(())
    })
    .expect("purged");
    until("the orphan's chunks to be deleted", LIMIT, || {
        let (report, clean) = fsck(&cluster);
        anyhow::ensure!(clean && report["chunks"] == chunks, "{report}");
        Ok(())
    })
    .expect("fsck is clean, and the orphan is gone");
    assert_eq!(std::fs::read(at.join("renamed")).expect("read"), vec![1; MIB]);
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// Dirties every page of a mapping for each line.
const MAPPED_WRITER: &str = "
import mmap, os, sys
view = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
for _ in sys.stdin:
    for at in range(4096, len(view), 4096): view[at] = 1
    print('dirty', flush=True)
";

/// Whether a thread of a process is invalidating the kernel's cache.
fn invalidates(process: i32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let mut stacks = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stack")).ok());
    stacks.any(|stack| stack.contains("invalidate_inode_pages2"))
}

/// Starts a mount with `prepare`, kills it with `kill` while it drops dirty pages, and expects calls to fail.
fn kill_during_an_invalidation(prepare: impl FnOnce(&mut Mount), kill: impl FnOnce(&mut Mount)) {
    let small = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&small).expect("a healthy cluster");
    let mounts = [cluster.mount_on("client", "write_buffer=2M").expect("mounted"), cluster.mount().expect("mounted")];
    prepare(cluster.mounted(mounts[0]));
    let [ours, theirs] = mounts.map(|mount| cluster.mounted(mount).path().join("f"));
    std::fs::write(&ours, vec![0; 16 * MIB]).expect("written");
    File::open(&ours).and_then(|file| file.sync_all()).expect("synced");
    let mut writer = Told::new(MAPPED_WRITER, &ours);
    assert_eq!(writer.ask("go"), "dirty");
    // The pages exceed the write buffer, so their invalidation lasts until the kill.
    storage(&mut cluster, false);
    // Another host's write makes the worker drop the pages, each of which waits for the worker's reply.
    let mut other = std::process::Command::new("dd");
    other.args(["if=/dev/zero", "count=1", "conv=notrunc", "status=none"]).arg(format!("of={}", theirs.display()));
    let mut other = other.spawn().expect("runs");
    let worker = cluster.mounted(mounts[0]).process().worker().expect("a worker");
    until("an invalidation", LIMIT, || {
        anyhow::ensure!(invalidates(worker), "none runs");
        Ok(())
    })
    .expect("it begins");
    kill(cluster.mounted(mounts[0]));
    storage(&mut cluster, true);
    assert!(holdfast_tests::command::shell(&format!("touch '{}'", ours.display()), LIMIT).is_err());
    other.kill().and_then(|()| other.wait()).expect("it ends");
}

#[test]
fn a_mount_that_is_killed_while_it_drops_dirty_pages_ends() {
    if can_mount("mount_ends::a_mount_that_is_killed_while_it_drops_dirty_pages_ends", &["python3"]) {
        kill_during_an_invalidation(|_| (), |mount| mount.process().kill().expect("no thread is left"));
    }
}

#[test]
fn a_mount_whose_whole_cgroup_is_killed_ends() {
    let name = "mount_ends::a_mount_whose_whole_cgroup_is_killed_ends";
    if !can_mount(name, &["python3"]) {
        return;
    }
    let mut tops = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new).into_iter();
    let Some(top) = tops.find(|top| top.join("cgroup.controllers").exists()) else {
        return holdfast_tests::skip(name, "this host has no cgroup v2");
    };
    let group = top.join(format!("holdfast-test-{}", std::process::id()));
    std::fs::create_dir(&group).expect("a cgroup");
    let start_in_the_group = |mount: &mut Mount| {
        mount.unmount().expect("unmounts");
        let members = group.join("cgroup.procs").display().to_string();
        mount.process().run_through(&["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &members]);
        mount.restart().expect("mounted again");
    };
    kill_during_an_invalidation(start_in_the_group, |_| {
        std::fs::write(group.join("cgroup.kill"), "1").expect("killed");
        until("the cgroup to be empty", LIMIT, || Ok(std::fs::remove_dir(&group)?)).expect("no thread is left");
    });
}
