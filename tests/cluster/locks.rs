//! Advisory locks across two hosts: exclusion, waiting and release. Also signals while the cluster is unresponsive.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use holdfast_tests::{Cluster, Options, Told, bound, can_mount, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);

/// Takes and releases locks on command.
const PROGRAM: &str = "
import errno, fcntl, os, struct, sys
f = open(sys.argv[1], 'r+')
names = {'x': fcntl.LOCK_EX, 's': fcntl.LOCK_SH, 'u': fcntl.LOCK_UN}
kinds = {'x': fcntl.F_WRLCK, 's': fcntl.F_RDLCK, 'u': fcntl.F_UNLCK}
def ofd(kind, start, length):
    command = fcntl.F_OFD_SETLKW if kind.endswith('!') else fcntl.F_OFD_SETLK
    fcntl.fcntl(f, command, struct.pack('hhqqi4x', kinds[kind[0]], os.SEEK_SET, start, length, 0))
for line in sys.stdin:
    how, kind, start, length = line.split()
    flags = names[kind[0]] | (fcntl.LOCK_NB if kind in 'xs' else 0)
    try:
        if how == 'flock': fcntl.flock(f, flags)
        elif how == 'ofd': ofd(kind, int(start), int(length))
        elif how == 'touch': open(sys.argv[1]).close()
        else: fcntl.lockf(f, flags, int(length), int(start))
        said = 'ok'
    except OSError as e:
        said = errno.errorcode[e.errno]
    print(said, flush=True)
";

/// Open file description locks conflict with other hosts' `fcntl` locks, and survive the close of another descriptor of
/// the file.
fn locks_of_open_files(a: &mut Told, b: &mut Told) {
    assert_eq!(a.ask("ofd x 0 10"), "ok");
    for asked in ["ofd s 5 1", "ofd x 0 0", "lockf s 5 1"] {
        assert_eq!(b.ask(asked), "EAGAIN", "{asked}");
    }
    assert_eq!(b.ask("ofd x 10 5"), "ok");
    assert_eq!(a.ask("lockf x 12 1"), "EAGAIN");
    assert_eq!(a.ask("touch u 0 0"), "ok");
    assert_eq!(b.ask("ofd s 0 1"), "EAGAIN", "another descriptor was closed");
    b.begin("ofd x! 5 1");
    assert!(b.answers.recv_timeout(Duration::from_millis(200)).is_err(), "it waits");
    assert_eq!(a.ask("ofd u 0 10"), "ok");
    assert_eq!(b.answer(), "ok");
    assert_eq!(b.ask("ofd u 0 0"), "ok");
}

/// Administrators see at once what a mount decides locally: locks, their waiters, and unlocks.
fn locks_under_a_write_lease(cluster: &mut Cluster, path: &Path) {
    std::fs::write(path, "x").expect("writes");
    let (mut holder, mut waiter) = (Told::new(PROGRAM, path), Told::new(PROGRAM, path));
    let seen = |words: &[&str]| -> Vec<(String, bool)> {
        let (said, _) = cluster.admin_json(words, LIMIT).expect("told");
        let rows = said.as_array().into_iter().flatten().filter(|row| row["what"] != "open" && row["what"] != "memory");
        rows.map(|row| (row["what"].as_str().expect("text").to_owned(), row["waits"] == true)).collect()
    };
    let (locks, leases) = (["locks", "--json"], ["leases", "--json", "main:own"]);
    for _ in 0..50 {
        assert_eq!([holder.ask("lockf x 0 10"), holder.ask("lockf u 0 0")], ["ok", "ok"]);
    }
    assert_eq!(holder.ask("lockf x 0 10"), "ok");
    assert_eq!(seen(&locks), [("fcntl".into(), false)]);
    assert_eq!([holder.ask("lockf u 0 0"), holder.ask("flock x 0 0")], ["ok", "ok"]);
    assert_eq!(seen(&leases), [("delegated".into(), false), ("flock".into(), false)]);
    waiter.begin("flock x! 0 0");
    let both = [("flock".to_owned(), false), ("flock".to_owned(), true)];
    until("the waiter is listed", LIMIT, || {
        let listed = seen(&locks);
        anyhow::ensure!(listed == both, "{listed:?}");
        Ok(())
    })
    .expect("told");
    assert_eq!(holder.ask("flock u 0 0"), "ok");
    assert_eq!(waiter.answer(), "ok");
}

#[test]
fn locks_exclude_other_hosts_and_end_with_their_holders() {
    if !can_mount("locks_exclude_other_hosts_and_end_with_their_holders", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("cluster");
    let (first, second) = (cluster.mount().expect("mount"), cluster.mount().expect("mount"));
    let paths = [first, second].map(|number| cluster.mounted(number).path().join("f"));
    std::fs::write(&paths[0], "x").expect("writes");
    let (mut a, mut b) = (Told::new(PROGRAM, &paths[0]), Told::new(PROGRAM, &paths[1]));
    locks_under_a_write_lease(&mut cluster, &paths[0].with_file_name("own"));
    locks_of_open_files(&mut a, &mut b);
    assert_eq!(a.ask("lockf x 0 10"), "ok");
    assert_eq!(b.ask("lockf s 5 1"), "EAGAIN");
    assert_eq!(b.ask("lockf x 10 0"), "ok");
    assert_eq!(b.ask("flock x 0 0"), "ok", "flock and fcntl locks are independent");
    assert_eq!(a.ask("flock s 0 0"), "EAGAIN");
    // A deadlock across two hosts: the request that closes the cycle fails, and its process yields to the other.
    b.begin("lockf x! 0 10");
    a.begin("lockf s! 20 5");
    let refused = |asked: &mut Told| asked.answers.try_recv().map_err(anyhow::Error::from);
    let (said, other) = until("the deadlock is detected", LIMIT, || {
        refused(&mut a).map(|said| (said, 'b')).or_else(|_| refused(&mut b).map(|said| (said, 'a')))
    })
    .expect("found");
    assert_eq!(said, "EDEADLOCK", "Python's name for EDEADLK");
    let (gives, gets) = if other == 'b' { (&mut a, &mut b) } else { (&mut b, &mut a) };
    assert_eq!(gives.ask("lockf u 0 0"), "ok");
    assert_eq!(gets.answer(), "ok", "the waiter now holds the lock");
    assert_eq!(gets.ask("lockf u 0 0"), "ok");
    assert_eq!(b.ask("lockf x 0 10"), "ok");
    // Killing a holder releases its locks.
    a.begin("lockf x! 0 0");
    kill_process(Pid::from_child(&b.child), Signal::KILL).expect("kills");
    assert_eq!(a.answer(), "ok");
    // The kernel reports the last close asynchronously, so this lock may have to wait.
    assert_eq!(a.ask("flock x! 0 0"), "ok");
    // The locks of a dead host are released when its session ends.
    let mut c = Told::new(PROGRAM, &paths[1]);
    c.begin("lockf x! 3 1");
    let (holder, waiter) = (a.child.id(), c.child.id());
    until("administrators see the lock's holder and waiters", LIMIT, || {
        let (said, _) = cluster.admin_json(&["locks", "--json", "--volume", "main"], LIMIT)?;
        let is_there = |process: u32, waits: bool| {
            let mut locks = said.as_array().into_iter().flatten().filter(|lock| lock["what"] == "fcntl");
            locks.any(|lock| lock["process"] == process && lock["waits"] == waits)
        };
        anyhow::ensure!(is_there(holder, false) && is_there(waiter, true), "{said}");
        Ok(())
    })
    .expect("told");
    for path in [paths[0].to_str().expect("text"), "main:f"] {
        let (said, _) = cluster.admin_json(&["leases", "--json", path], LIMIT).expect("told");
        let has_open = |at: &&Value| at["what"] == "open" && at["mode"] == "write";
        let mounts: BTreeSet<&str> = said
            .as_array()
            .into_iter()
            .flatten()
            .filter(has_open)
            .filter_map(|at| at["session"]["mount_point"].as_str())
            .collect();
        let expected = paths.iter().map(|path| path.parent().and_then(Path::to_str).expect("text")).collect();
        assert_eq!(mounts, expected, "{path}: {said}");
    }
    let process = cluster.mounted(first).process().pid().and_then(Pid::from_raw).expect("runs");
    kill_process(process, Signal::KILL).expect("kills");
    assert_eq!(c.answer(), "ok");
}

/// A sole mount grants locks locally. A host that mounts later sees those locks, and their waiters keep waiting.
#[test]
fn local_locks_exclude_a_later_host() {
    if !can_mount("local_locks_exclude_a_later_host", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("cluster");
    let first = cluster.mount().expect("mount");
    let file = cluster.mounted(first).path().join("f");
    std::fs::write(&file, "x").expect("writes");
    let (mut a, mut b) = (Told::new(PROGRAM, &file), Told::new(PROGRAM, &file));
    for _ in 0..100 {
        assert_eq!(a.ask("lockf x 0 0"), "ok");
        assert_eq!(b.ask("lockf s 0 0"), "EAGAIN");
        assert_eq!(a.ask("lockf u 0 0"), "ok");
    }
    assert_eq!(a.ask("lockf x 0 10"), "ok");
    assert_eq!(b.ask("lockf x 20 5"), "ok");
    assert_eq!(b.ask("flock x 0 0"), "ok");
    b.begin("lockf x! 5 1");
    let second = cluster.mount().expect("admitted");
    let mut c = Told::new(PROGRAM, &cluster.mounted(second).path().join("f"));
    for asked in ["lockf s 9 1", "lockf x 0 0", "lockf s 24 1", "flock s 0 0"] {
        assert_eq!(c.ask(asked), "EAGAIN", "{asked}");
    }
    assert_eq!(c.ask("lockf x 10 10"), "ok");
    assert_eq!(a.ask("lockf u 0 0"), "ok");
    assert_eq!(b.answer(), "ok", "the waiter kept waiting while another host mounted");
    assert_eq!(c.ask("lockf s 0 1"), "ok");
    // A sole mount again: the other host's locks are gone, and the local ones still hold.
    drop(c);
    cluster.mounted(second).unmount().expect("unmounts");
    assert_eq!(a.ask("lockf x! 0 5"), "ok");
    assert_eq!(a.ask("lockf s 5 1"), "EAGAIN");
    assert_eq!(a.ask("lockf x 10 10"), "ok");
    drop((a, b));
    cluster.mounted(first).unmount().expect("unmounts");
}

/// Whether a [`caller`] has entered its system call. An earlier signal is handled before the call, which then waits
/// forever, as on any file system.
fn is_in_its_call(child: &Child) -> anyhow::Result<()> {
    // System call numbers (proc(5)): pread64, pwrite64, fcntl, flock, fsync, openat. Until then the process reads its
    // standard input.
    const CALLS: [libc::c_long; 6] =
        [libc::SYS_pread64, libc::SYS_pwrite64, libc::SYS_fcntl, libc::SYS_flock, libc::SYS_fsync, libc::SYS_openat];
    let said = std::fs::read_to_string(format!("/proc/{}/syscall", child.id()))?;
    let number = said.split_whitespace().next().and_then(|number| number.parse().ok());
    anyhow::ensure!(number.is_some_and(|number| CALLS.contains(&number)), "the process is in {said}");
    Ok(())
}

/// How soon a process that waits for the cluster must exit after Ctrl-C or `kill -9`, on top of the normal exit time.
const ENDS_WITHIN: Duration = Duration::from_secs(1);
/// How long the servers must be silent before a mount lets a handled signal end a call.
const OUTAGE: Duration = Duration::from_secs(5);
/// A call that blocks on a local disk: it waits for the other end of a pipe.
const IDLE: &str = "ready(); os.open('pipe', os.O_RDONLY)";

/// Starts a process that reports when it is ready, and makes a call on command.
fn caller(at: &Path, before: &str, call: &str) -> Child {
    let script = format!(
        "import fcntl, os, signal, sys\n{before}\n\
         def ready():\n    print('ready', flush=True); sys.stdin.readline()\n{call}\nprint('done', flush=True)"
    );
    // A shell that starts the tests in the background makes them and their children ignore Ctrl-C.
    let mut child = Command::new("env")
        .args(["--default-signal=INT,QUIT", "python3", "-I", "-c", &script])
        .current_dir(at)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("python runs");
    let mut said = [0; 6];
    child.stdout.as_mut().expect("piped").read_exact(&mut said).expect("says so");
    child
}

/// How long a process takes to end after a signal.
fn end(mut child: Child, call: &str, signal: Signal) -> Duration {
    let begun = Instant::now();
    kill_process(Pid::from_child(&child), signal).expect("signals");
    while child.try_wait().expect("waits").is_none() {
        if begun.elapsed() > LIMIT {
            let look = |file: &str| std::fs::read_to_string(format!("/proc/{}/{file}", child.id())).unwrap_or_default();
            panic!("{call} after {signal:?}\n{}\n{}\n{}", look("stack"), look("syscall"), look("status"));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    begun.elapsed()
}

#[test]
fn signals_and_unmounts_work_during_an_outage() {
    if !can_mount("signals_and_unmounts_work_during_an_outage", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("cluster");
    let mounts = [cluster.mount().expect("mount"), cluster.mount().expect("mount")];
    let paths = mounts.map(|number| cluster.mounted(number).path().to_path_buf());
    std::fs::write(paths[0].join("f"), vec![b'x'; 1 << 20]).expect("writes");
    let mut holder = Told::new(PROGRAM, &paths[0].join("f"));
    assert_eq!(holder.ask("lockf x 0 0"), "ok");
    let calls = [
        "read = os.open('data', os.O_RDONLY); ready(); os.pread(read, 4096, 0)",
        "ready(); os.open('f', os.O_RDONLY)",
        "ready(); os.open('new', os.O_CREAT | os.O_RDWR)",
        "f = os.open('own', os.O_RDWR); ready(); os.pwrite(f, b'y', 0); os.fsync(f)",
        "f = open('f', 'r+'); ready(); fcntl.lockf(f, fcntl.LOCK_EX)",
        "f = open('f', 'r+'); ready(); fcntl.flock(f, fcntl.LOCK_EX)",
    ];
    let variants =
        [("", Signal::INT), ("signal.signal(signal.SIGINT, signal.SIG_DFL)", Signal::INT), ("", Signal::KILL)];
    // Each process has its files in its own directory: one that waits for another's lock on an inode or a page in the kernel
    // cannot be ended first. The other mount makes the directories: a mount holds the write lease on a directory that
    // it has made, and would create the file without a server. It keeps the files open for the same reason.
    let make = |n: usize| {
        std::fs::create_dir(paths[0].join(format!("v{n}"))).expect("made");
        let mut data = std::fs::File::create(paths[0].join(format!("v{n}/data"))).expect("made");
        data.write_all(&[b'x'; 1 << 20]).expect("writes");
        (data, std::fs::File::create(paths[0].join(format!("v{n}/own"))).expect("made"))
    };
    let shared: Vec<_> = (0..variants.len()).map(make).collect();
    let mut waiting = Vec::new();
    for call in calls {
        for (n, (before, signal)) in variants.into_iter().enumerate() {
            let own_call = ["new", "own", "data"]
                .iter()
                .fold(call.to_owned(), |call, name| call.replace(&format!("'{name}'"), &format!("'v{n}/{name}'")));
            let child = caller(&paths[1], before, &own_call);
            waiting.push((child, call, before, signal));
        }
    }
    for server in cluster.servers() {
        server.suspend().expect("stops");
    }
    let outage_known = Instant::now() + OUTAGE;
    for (child, ..) in &mut waiting {
        writeln!(child.stdin.as_mut().expect("piped"), "go").expect("reads");
    }
    for (child, call, ..) in &waiting {
        until(call, LIMIT, || is_in_its_call(child)).expect("makes its call");
    }
    let pipe = cluster.folder().join("pipe");
    rustix::fs::mknodat(rustix::fs::CWD, pipe, rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU, 0).expect("a pipe");
    let mut late = Vec::new();
    for (mut child, call, before, signal) in waiting {
        if let Some(status) = child.try_wait().expect("waits") {
            let mut said = String::new();
            child.stdout.take().expect("piped").read_to_string(&mut said).expect("reads");
            panic!("{call} does not wait: {status}, output {said:?}");
        }
        // The baseline: how long this busy machine takes to end the same program when it does not wait for Holdfast.
        let mut other = caller(cluster.folder(), before, IDLE);
        writeln!(other.stdin.as_mut().expect("piped"), "go").expect("reads");
        until("a call outside the mount", LIMIT, || is_in_its_call(&other)).expect("makes its call");
        let allowed = end(other, call, signal) + outage_known.saturating_duration_since(Instant::now());
        late.push((end(child, call, signal).saturating_sub(allowed), format!("{call} after {signal:?}")));
    }
    let (longest, what) = late.into_iter().max().expect("there are calls");
    bound::check(&format!("the slowest exit ({what})"), longest, ENDS_WITHIN);
    drop((holder, shared));
    // Unmount one mount normally and one by force. Their processes exit or are killed.
    for (path, lazy) in paths.iter().zip([false, true]) {
        let mut umount = Command::new("umount");
        umount.args(lazy.then_some("-l")).arg(path);
        let mut child = umount.spawn().expect("runs");
        until("umount returns", LIMIT, || anyhow::Context::context(child.try_wait()?, "it waits")).expect("ends");
        let table = std::fs::read_to_string("/proc/mounts").expect("reads");
        assert!(!table.contains(&format!(" {} ", path.display())), "still mounted");
    }
    for number in mounts {
        cluster.mounted(number).process().kill().expect("killed");
    }
    for server in cluster.servers() {
        server.signal(Signal::CONT).expect("goes on");
    }
}
