//! `sync`, `syncfs` and `umount` return when the data is durable, and no sooner. They do not hang when nothing is
//! dirty.

use anyhow::ensure;
use holdfast_tests::command::{holdfast, must, quote, run, shell};
use holdfast_tests::mount::Wanted;
use holdfast_tests::report::long;
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::io::{ReadWriteFlags, pwritev2};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{IoSlice, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(45);
/// Keeps the flush timer from firing during the test.
const LAZY: &str = "writeback_delay=600";
const FILES: u8 = 10;

fn cluster() -> Cluster {
    Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }).expect("healthy")
}

fn mount(cluster: &mut Cluster, volume: &str, options: &str) -> (usize, PathBuf) {
    let options = format!("{LAZY},quarantine={},{options}", cluster.folder().join("quarantine").display());
    let mount = cluster.prepare_mount_of(&Wanted { volume, options: &options, ..Wanted::default() }).expect("prepared");
    cluster.mounted(mount).restart().expect("mounted");
    (mount, cluster.mounted(mount).path().to_path_buf())
}

/// Writes files into `name`, and renames it last.
fn write(at: &Path, name: &str) {
    std::fs::create_dir(at.join("new")).expect("made");
    (0..FILES).for_each(|n| std::fs::write(at.join(format!("new/{n}")), [n; 50_000]).expect("written"));
    std::fs::rename(at.join("new"), at.join(name)).expect("renamed");
}

/// Makes a durable file with "old", and appends "new". Unlike a new file's content, that stays in the buffer.
fn append(path: &Path) {
    shell(&format!("printf old >{0} && sync {0} && printf new >>{0}", quote(path)), LIMIT).expect("written");
}

fn check(at: &Path, name: &str) {
    for n in 0..FILES {
        assert!(std::fs::read(at.join(format!("{name}/{n}"))).is_ok_and(|read| read == [n; 50_000]), "{name}/{n}");
    }
}

/// Stops or resumes the servers whose names start with `kind`.
fn freeze(cluster: &mut Cluster, kind: &str, frozen: bool) {
    for server in cluster.servers().iter().filter(|server| server.name().starts_with(kind)) {
        if frozen { server.suspend() } else { server.signal(Signal::CONT) }.expect("signalled");
    }
}

/// Starts a command, and returns once it waits for the mount's reply in the kernel function `function`.
fn start_waiting(words: &[&str], at: &Path, function: &str) -> Child {
    let mut child = Command::new(words[0]).args(&words[1..]).arg(at).spawn().expect("starts");
    until(function, LIMIT, || {
        assert!(child.try_wait()?.is_none(), "{words:?} did not wait");
        let stack = std::fs::read_to_string(format!("/proc/{}/stack", child.id()))?;
        ensure!(stack.contains(function), "{stack}");
        Ok(())
    })
    .expect("it waits");
    child
}

fn succeeds(mut child: Child, limit: Duration) -> bool {
    until("the command to exit", limit, || anyhow::Context::context(child.try_wait()?, "it waits"))
        .expect("exits")
        .success()
}

/// Loop devices that belong to mounts of a volume.
fn loop_devices(volume: &str) -> usize {
    let devices = std::fs::read_dir("/sys/block").expect("listed").flatten();
    let files = devices.filter_map(|device| std::fs::read_to_string(device.path().join("loop/backing_file")).ok());
    files.filter(|file| file.contains(&format!("holdfast:{volume} "))).count()
}

fn wait_for_loop_devices(volume: &str, count: usize) {
    until("the loop devices", LIMIT, || {
        ensure!(loop_devices(volume) == count, "{} instead of {count}", loop_devices(volume));
        Ok(())
    })
    .expect("as expected");
}

#[test]
fn synced_data_survives_host_loss() {
    if !can_mount("durable_sync::synced_data_survives_host_loss", &[]) {
        return;
    }
    let mut cluster = cluster();
    let ours = format!("{} sync", quote(holdfast().expect("built")));
    // Name, options, whether another host has the volume, the command, and whether mounting warns.
    let cases = [
        ("sole", "", false, "sync -f", false),
        ("kernel-cache", "writeback_cache", false, "sync -f", false),
        ("shared", "", true, "sync -f", false),
        ("plain", "nofuseblk,noflush_on_close", false, &ours, true),
        ("default", "nofuseblk", false, "sync -f", false),
        ("on-close", "nofuseblk,flush_on_close", false, "true", false),
    ];
    for (name, options, shared, command, warns) in cases {
        let other = shared.then(|| mount(&mut cluster, "main", "").0);
        let (number, at) = mount(&mut cluster, "main", options);
        append(&at.join(format!("{name}.log")));
        write(&at, name);
        shell(&format!("{command} {}", quote(&at)), LIMIT).expect("synced");
        let log = cluster.mounted(number).process().log();
        for number in [number].into_iter().chain(other) {
            cluster.mounted(number).kill().expect("killed");
        }
        cluster.admin(&["fence", "--volume", "main"]).expect("fenced");
        assert_eq!(log.contains("-o flush_on_close"), warns, "{name}: {log}");
    }
    let (number, at) = mount(&mut cluster, "main", "");
    for (name, ..) in cases {
        check(&at, name);
        assert_eq!(std::fs::read_to_string(at.join(format!("{name}.log"))).expect("read"), "oldnew", "{name}");
    }
    cluster.mounted(number).unmount().expect("unmounts");
}

/// The mount believes that it runs on an old kernel. An `fsync` of its device stands for that kernel's `syncfs`.
#[test]
fn the_write_back_of_the_device_flushes_the_mount_of_an_old_kernel() {
    if !can_mount("durable_sync::the_write_back_of_the_device_flushes_the_mount_of_an_old_kernel", &["unshare"]) {
        return;
    }
    let mut cluster = cluster();
    let release = cluster.folder().join("osrelease");
    std::fs::write(&release, "6.1.0\n").expect("written");
    let number = cluster.prepare_mount_of(&Wanted { options: LAZY, ..Wanted::default() }).expect("prepared");
    // Its namespace must not keep the mounts of other tests alive.
    let leave = "findmnt -rn -t fuse.holdfast,fuseblk.holdfast -o TARGET | tac | xargs -r umount -lc";
    let script = format!("{leave}; mount --bind {} /proc/sys/kernel/osrelease && exec \"$@\"", quote(&release));
    cluster.mounted(number).process().run_through(&["unshare", "--mount", "sh", "-c", &script, "sh"]);
    cluster.mounted(number).restart().expect("mounted");
    let supervisor = cluster.mounted(number).process().pid().expect("runs");
    let at = PathBuf::from(format!("/proc/{supervisor}/root{}", cluster.mounted(number).path().display()));
    let device = rustix::fs::stat(&at).expect("mounted").st_dev;
    let listed = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let node = Path::new("/dev").join(std::fs::read_link(listed).expect("a block device").file_name().expect("a name"));

    // The block must be dirty again after the first sync, and the next worker must answer the second.
    for name in ["first", "second"] {
        append(&at.join(format!("{name}.log")));
        freeze(&mut cluster, "storage", true);
        write(&at, name);
        let sync = start_waiting(&["sync"], &node, "blkdev_fsync");
        if name == "second" {
            kill_worker(&mut cluster, number);
        }
        freeze(&mut cluster, "storage", false);
        assert!(succeeds(sync, LIMIT));
    }
    cluster.mounted(number).kill().expect("killed");
    cluster.admin(&["fence", "--volume", "main"]).expect("fenced");
    let (number, at) = mount(&mut cluster, "main", "");
    for name in ["first", "second"] {
        check(&at, name);
        assert_eq!(std::fs::read_to_string(at.join(format!("{name}.log"))).expect("read"), "oldnew", "{name}");
    }
    cluster.mounted(number).unmount().expect("unmounts");
}

/// Dirties the mapped pages of several files, and keeps the files open until its input ends.
const DIRTY_PAGES: &str = r#"
import glob, mmap, os, sys
at, name = sys.argv[1:]
device = os.stat(at).st_dev
# Let the kernel keep as many dirty pages as on a host with much memory.
for bdi in glob.glob(f"/sys/class/bdi/{os.major(device)}:{os.minor(device)}-fuseblk") or [
    f"/sys/class/bdi/{os.major(device)}:{os.minor(device)}"
]:
    for key, value in [("strict_limit", "0"), ("max_ratio", "100")]:
        if os.path.exists(f"{bdi}/{key}"):
            with open(f"{bdi}/{key}", "w") as setting:
                setting.write(value)
maps = []
for number in range(14):
    fd = os.open(f"{at}/{name}{number}", os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 8 << 20)
    maps.append(mmap.mmap(fd, 8 << 20))
    maps[-1][:] = b"x" * (8 << 20)
print(flush=True)
sys.stdin.read()
"#;

#[test]
fn sync_collects_the_dirty_pages_of_open_files() {
    if !can_mount("durable_sync::sync_collects_the_dirty_pages_of_open_files", &["python3"]) {
        return;
    }
    let mut cluster = cluster();
    let ours = format!("{} sync", quote(holdfast().expect("built")));
    let cases =
        [("block", "write_buffer=2M", "sync -f"), ("plain", "write_buffer=2M,nofuseblk,noflush_on_close", &ours)];
    for (name, options, command) in cases {
        let (number, at) = mount(&mut cluster, "main", options);
        let mut writer = Command::new("python3");
        writer.args(["-c", DIRTY_PAGES]).arg(&at).arg(name).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut writer = writer.spawn().expect("starts");
        writer.stdout.take().expect("piped").read_exact(&mut [0]).expect("the pages are dirty");
        // The writer must not start the command: its child would close the files, which flushes them.
        shell(&format!("{command} {}", quote(&at)), LIMIT).expect("synced");
        cluster.mounted(number).kill().expect("killed");
        writer.wait().expect("exits at the end of its input");
        cluster.admin(&["fence", "--volume", "main"]).expect("fenced");
    }
    let (number, at) = mount(&mut cluster, "main", "");
    let mut files: Vec<_> = cases.iter().flat_map(|(name, ..)| (0..14).map(move |n| format!("{name}{n}"))).collect();
    files.retain(|name| std::fs::read(at.join(name)).expect("exists") != vec![b'x'; 8 << 20]);
    assert_eq!(files, [""; 0], "these lost pages");
    cluster.mounted(number).unmount().expect("unmounts");
}

#[test]
fn a_sync_behind_a_blocked_read_can_be_killed() {
    if !can_mount("durable_sync::a_sync_behind_a_blocked_read_can_be_killed", &["cat"]) {
        return;
    }
    let mut cluster = cluster();
    let (number, at) = mount(&mut cluster, "main", "");
    write(&at, "files");
    cluster.mounted(number).unmount().expect("unmounts");
    let (number, at) = mount(&mut cluster, "main", "");
    let path = at.join("files/1");
    // A process of its own holds the file, because each child of this one would flush it.
    let mut holder = Command::new("sh");
    holder.args(["-c", "exec 3<>\"$0\"; echo; read -r _"]).arg(&path).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut holder = holder.spawn().expect("starts");
    holder.stdout.take().expect("piped").read_exact(&mut [0]).expect("the file is open");
    freeze(&mut cluster, "storage", true);
    let reader = start_waiting(&["sh", "-c", "exec cat \"$0\" >/dev/null"], &path, "filemap_");
    let mut sync = start_waiting(&["sync", "-f"], &at, "fuse_sync_fs");
    sync.kill().expect("signalled");
    assert!(!succeeds(sync, LIMIT));
    freeze(&mut cluster, "storage", false);
    assert!(succeeds(reader, LIMIT));
    holder.wait().expect("exits at the end of its input");
    cluster.mounted(number).unmount().expect("unmounts");
}

#[test]
fn writes_with_a_sync_flag_survive_host_loss() {
    if !can_mount("durable_sync::writes_with_a_sync_flag_survive_host_loss", &[]) {
        return;
    }
    let mut cluster = cluster();
    let opens = [("plain", 0), ("append", libc::O_APPEND), ("direct", libc::O_DIRECT)];
    let flags = [("dsync", ReadWriteFlags::DSYNC), ("sync", ReadWriteFlags::SYNC)];
    let mut written = Vec::new();
    for (kind, options, shared) in [("sole", "", false), ("cache", "writeback_cache", false), ("shared", "", true)] {
        let other = shared.then(|| mount(&mut cluster, "main", "").0);
        let (number, at) = mount(&mut cluster, "main", options);
        let cases = opens.iter().flat_map(|open| flags.iter().map(move |flag| (*open, *flag)));
        let files: Vec<_> = cases
            .map(|((how, open), (what, flag))| {
                let name = format!("{kind}-{how}-{what}");
                let file = File::options().create_new(true).write(true).custom_flags(open).open(at.join(&name));
                written.push(name);
                (file.expect("created"), flag)
            })
            .collect();
        File::open(&at).and_then(|directory| directory.sync_all()).expect("the names are durable");
        for (file, flag) in &files {
            assert_eq!(pwritev2(file, &[IoSlice::new(&[7; 4096])], 0, *flag), Ok(4096));
        }
        // The files stay open, so that no close flushes them.
        for number in [number].into_iter().chain(other) {
            cluster.mounted(number).kill().expect("killed");
        }
        drop(files);
        cluster.admin(&["fence", "--volume", "main"]).expect("fenced");
    }
    let (number, at) = mount(&mut cluster, "main", "");
    written.retain(|name| std::fs::read(at.join(name)).expect("exists") != [7; 4096]);
    assert_eq!(written, [""; 0], "these lost their write");
    cluster.mounted(number).unmount().expect("unmounts");
}

#[test]
fn a_large_direct_append_keeps_its_order() {
    if !can_mount("durable_sync::a_large_direct_append_keeps_its_order", &["dd", "cmp"]) {
        return;
    }
    let mut cluster = cluster();
    let source = quote(cluster.folder().join("source"));
    shell(&format!("head -c 32M /dev/urandom >{source}"), LIMIT).expect("written");
    for (name, options) in [("exclusive", "exclusive"), ("plain", "")] {
        let (number, at) = mount(&mut cluster, "main", options);
        let copy = quote(at.join(name));
        let line = format!("dd if={source} of={copy} bs=16M oflag=append,direct conv=notrunc && cmp {source} {copy}");
        shell(&line, LIMIT).expect(name);
        cluster.mounted(number).unmount().expect("unmounts");
    }
}

#[test]
fn sync_and_umount_wait_only_for_dirty_data() {
    let name = "durable_sync::sync_and_umount_wait_only_for_dirty_data";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = cluster();
    let (number, at) = mount(&mut cluster, "main", "");
    write(&at, "first");
    // The mount can create the name without the metadata server only if it knows that the name is free.
    assert!(!at.join("renamed").exists());
    shell(&format!("sync -f {}", quote(&at)), LIMIT).expect("synced");

    // A pure namespace change, answered as an asynchronous directory operation.
    freeze(&mut cluster, "metadata", true);
    shell(&format!("mv -T {0}/first {0}/renamed", quote(&at)), LIMIT).expect("answered early");
    let sync = start_waiting(&["sync", "-f"], &at, "fuse_sync_fs");
    freeze(&mut cluster, "metadata", false);
    assert!(succeeds(sync, LIMIT));

    freeze(&mut cluster, "storage", true);
    write(&at, "second");
    let mut umount = start_waiting(&["umount"], &at, "fuse_kill_sb_blk");
    let worker = cluster.mounted(number).process().worker().expect("runs");
    kill_process(Pid::from_raw(worker).expect("a process"), Signal::KILL).expect("killed");
    until("the next worker to take over the unmount", LIMIT, || {
        let log = cluster.mounted(number).process().log();
        ensure!(log.split_once("resumed the mount").is_some_and(|(_, rest)| rest.contains("unmounting")));
        Ok(())
    })
    .expect("it does");
    assert!(umount.try_wait().expect("asked").is_none(), "umount returned while storage was frozen");
    freeze(&mut cluster, "storage", false);
    assert!(succeeds(umount, LIMIT));
    cluster.mounted(number).kill().expect("killed");

    let (number, at) = mount(&mut cluster, "main", "");
    check(&at, "renamed");
    check(&at, "second");
    // After `fsync` the file is durable, though its size may not be committed yet.
    std::fs::write(at.join("synced"), "data").expect("written");
    File::open(at.join("synced")).and_then(|file| file.sync_all()).expect("synced");
    let root = File::open(&at).expect("opened");
    freeze(&mut cluster, "", true);
    rustix::fs::syncfs(root).expect("nothing is dirty");
    shell(&format!("umount {}", quote(&at)), LIMIT).expect("returns well before its minute");
    freeze(&mut cluster, "", false);
    assert!(cluster.mounted(number).process().wait_ended(LIMIT).expect("exits").success());
}

fn kill_worker(cluster: &mut Cluster, number: usize) {
    let worker = cluster.mounted(number).process().worker().expect("runs");
    kill_process(Pid::from_raw(worker).expect("a process"), Signal::KILL).expect("killed");
    until("the next worker", LIMIT, || {
        ensure!(cluster.mounted(number).process().log().contains("resumed the mount"));
        Ok(())
    })
    .expect("it starts");
}

#[test]
fn a_clean_mount_restarted_in_an_outage_can_unmount() {
    if !can_mount("durable_sync::a_clean_mount_restarted_in_an_outage_can_unmount", &["python3"]) {
        return;
    }
    let mut cluster = cluster();
    let (number, at) = mount(&mut cluster, "main", "");
    write(&at, "clean");
    let root = File::open(&at).expect("opened");
    rustix::fs::syncfs(&root).expect("synced");
    freeze(&mut cluster, "", true);
    kill_worker(&mut cluster, number);
    let (sender, synced) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(rustix::fs::syncfs(root)));
    assert_eq!(synced.recv_timeout(LIMIT), Ok(Ok(())));
    shell(&format!("umount {}", quote(&at)), LIMIT).expect("returns well before its minute");
    freeze(&mut cluster, "", false);
    assert!(cluster.mounted(number).process().wait_ended(LIMIT).expect("exits").success());
}

#[test]
fn a_worker_killed_while_invalidating_is_replaced() {
    if !can_mount("durable_sync::a_worker_killed_while_invalidating_is_replaced", &["python3"]) {
        return;
    }
    let mut cluster = cluster();
    let (number, at) = mount(&mut cluster, "main", "");
    // The seek makes the worker drop the dirty page, whose write waits for storage because of `O_DSYNC`.
    let script = "import mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_DSYNC)
mapped = mmap.mmap(fd, 4096)
mapped[:4] = b'page'
os.lseek(fd, 0, os.SEEK_DATA)
mapped.flush()";
    std::fs::write(at.join("f"), [0; 4096]).expect("written");
    shell(&format!("sync -f {}", quote(&at)), LIMIT).expect("synced");
    freeze(&mut cluster, "storage", true);
    let child = Command::new("python3").args(["-c", script]).arg(at.join("f")).spawn().expect("starts");
    let worker = cluster.mounted(number).process().worker().expect("runs");
    until("the worker to wait for the page", LIMIT, || {
        let threads = std::fs::read_dir(format!("/proc/{worker}/task"))?.flatten();
        let mut stacks = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stack")).ok());
        ensure!(stacks.any(|stack| stack.contains("invalidate_inode_pages2")));
        Ok(())
    })
    .expect("it does");
    kill_worker(&mut cluster, number);
    freeze(&mut cluster, "storage", false);
    assert!(succeeds(child, LIMIT));
    assert!(std::fs::read(at.join("f")).expect("read").starts_with(b"page"));
    cluster.mounted(number).unmount().expect("unmounts");
}

#[test]
fn sync_skips_covered_mounts_and_unmount_does_not_warn() {
    let name = "durable_sync::sync_skips_covered_mounts_and_unmount_does_not_warn";
    if !can_mount(name, &["unshare"]) {
        return;
    }
    let mut cluster = cluster();
    let (number, at) = mount(&mut cluster, "main", "nofuseblk,noflush_on_close");
    // In a namespace without the mounts of other tests: $1 is the volume, and $2 a directory for a second view of it.
    let script = "set -e
        findmnt -rn -t fuse.holdfast,fuseblk.holdfast -o TARGET | grep -Fxv \"$1\" | tac | xargs -r umount -lc
        mkdir -p $2/view; mount --bind $1 $2/view
        mount -t tmpfs none $1; $0 sync
        mount -t tmpfs none $2; ! $0 sync";
    write(&at, "files");
    let mut command = Command::new("unshare");
    command.args(["--mount", "bash", "-c", script]).arg(holdfast().expect("built"));
    let said = run(command.arg(&at).arg(cluster.folder().join("above")), LIMIT).expect("exits");
    assert!(said.success && said.stderr.matches("another mount covers it").count() == 1, "{said:?}");
    check(&at, "files");
    let before = cluster.mounted(number).process().log().len();
    cluster.mounted(number).unmount().expect("unmounts");
    let log = cluster.mounted(number).process().log();
    assert!(!log[before..].contains("WARN"), "{log}");
}

#[test]
fn unmounting_never_hangs_or_leaks_a_loop_device() {
    if !can_mount("durable_sync::unmounting_never_hangs_or_leaks_a_loop_device", &["unshare"]) {
        return;
    }
    let mut cluster = cluster();
    let volume = format!("loop-{}", std::process::id());
    cluster.admin(&["volume", "create", &volume]).expect("created");

    // A bind mount and an open file keep the file system alive. The last close flushes.
    let (number, at) = mount(&mut cluster, &volume, "");
    wait_for_loop_devices(&volume, 1);
    let bound = cluster.folder().join("bound");
    cluster.janitor().promise(&format!("umount -l {}", quote(&bound))).expect("promised");
    shell(&format!("mkdir {1} && mount --bind {0} {1} && umount {0}", quote(&at), quote(&bound)), LIMIT)
        .expect("bound");
    write(&bound, "lazy");
    let open = File::open(&bound).expect("opened");
    shell(&format!("umount -l {}", quote(&bound)), LIMIT).expect("detached");
    drop(open);
    assert!(cluster.mounted(number).process().wait_ended(LIMIT).expect("exits").success());
    wait_for_loop_devices(&volume, 0);

    // Killed while it waits in its own `umount` for its own reply.
    let (number, at) = mount(&mut cluster, &volume, "");
    check(&at, "lazy");
    freeze(&mut cluster, "storage", true);
    write(&at, "lost");
    cluster.mounted(number).process().signal(Signal::TERM).expect("told to stop");
    until("the unmount to begin", LIMIT, || {
        ensure!(cluster.mounted(number).process().log().contains("unmounting"));
        Ok(())
    })
    .expect("it does");
    cluster.mounted(number).kill().expect("killed");
    wait_for_loop_devices(&volume, 0);
    freeze(&mut cluster, "storage", false);
    cluster.admin(&["fence", "--volume", &volume]).expect("fenced");

    // The mount's processes are killed as the last ones of their namespace, as in a container.
    let script = "\"$0\" mount --background --cluster \"$1\" \"$2\" \"$3\" && grep \"holdfast:$2 \" /proc/mounts";
    let in_container = |prepare: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--pid", "--fork", "--mount-proc", "bash", "-c", &format!("{prepare}; {script}")]);
        command.arg(holdfast().expect("built")).arg(cluster.file()).arg(&volume).arg(&at);
        let said = run(command.env("XDG_STATE_HOME", cluster.folder()), LIMIT).expect("the container exits");
        assert!(said.success, "{}", said.stderr);
        said
    };
    let said = in_container("true");
    assert!(said.stdout.contains(" fuseblk.holdfast ") && said.stderr.is_empty(), "{said:?}");
    wait_for_loop_devices(&volume, 0);
    cluster.admin(&["fence", "--volume", &volume]).expect("fenced");
    // Without loop devices the mount still succeeds, and warns about the consequence.
    let said = in_container("mount -t tmpfs none /dev; mknod /dev/fuse c 10 229; mknod /dev/null c 1 3");
    assert!(said.stdout.contains(" fuse.holdfast "), "{}", said.stdout);
    assert!(said.stderr.contains("/dev/loop-control") && said.stderr.contains("flush_on_close"), "{}", said.stderr);
}

#[test]
fn dead_mounts_fail_sync_and_forced_unmounts_do_not_wait() {
    if !can_mount("durable_sync::dead_mounts_fail_sync_and_forced_unmounts_do_not_wait", &[]) {
        return;
    }
    let mut cluster = cluster();
    // `umount -f` cuts the connection. The worker flushes afterwards.
    let (number, at) = mount(&mut cluster, "main", "");
    freeze(&mut cluster, "storage", true);
    write(&at, "forced");
    shell(&format!("umount -f {}", quote(&at)), LIMIT).expect("returns well before a minute");
    freeze(&mut cluster, "storage", false);
    assert!(cluster.mounted(number).process().wait_ended(LIMIT).expect("exits").success());

    for options in ["", "on_lost=block"] {
        let (number, at) = mount(&mut cluster, "main", options);
        check(&at, "forced");
        let root = File::open(&at).expect("opened");
        append(&at.join(format!("fenced{options}")));
        cluster.admin(&["fence", "--volume", "main"]).expect("fenced");
        assert!(rustix::fs::syncfs(&root).is_err(), "{options}: the data is not durable");
        cluster.mounted(number).process().kill().expect("killed");
        assert!(rustix::fs::syncfs(&root).is_err(), "{options}: the mount is dead");
        drop(root);
        shell(&format!("umount {}", quote(&at)), LIMIT).expect("unmounted");
    }
}

#[test]
fn umount_behind_a_waiting_sync_quarantines_after_one_minute() {
    let name = "durable_sync::umount_behind_a_waiting_sync_quarantines_after_one_minute";
    if !long() {
        return holdfast_tests::skip(name, "it blocks sync(2) on the whole host for a minute");
    }
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = cluster();
    let (number, at) = mount(&mut cluster, "main", "");
    freeze(&mut cluster, "storage", true);
    write(&at, "kept");
    freeze(&mut cluster, "", true);
    // Host-wide: it holds no file of the mount. Without the shell, `sync` would take the path for a file to sync.
    let sync = start_waiting(&["sh", "-c", "exec sync"], &at, "fuse_sync_fs");
    shell(&format!("umount {}", quote(&at)), Duration::from_secs(90)).expect("returns");
    let kept = must(Command::new("find").arg(cluster.folder().join("quarantine")).args(["-size", "50000c"]), LIMIT);
    assert_eq!(kept.expect("listed").lines().count(), usize::from(FILES));
    assert!(succeeds(sync, LIMIT));
    assert!(!cluster.mounted(number).process().wait_ended(LIMIT).expect("exits").success());
    freeze(&mut cluster, "", false);
}
