//! A host is silent for so long that it is fenced. It resumes and replays its changes if other hosts only read what it
//! held, and stays out otherwise. The cases share one outage, each on a volume of its own.

use holdfast_tests::command::holdfast;
use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, Told, can_mount, until};
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Evaluates each line in a mount, and prints the value or the name of the error.
pub(crate) const SHELL: &str = "
import errno, fcntl, mmap, os, sys
os.chdir(sys.argv[1])
def new(path, data):
    file = os.open(path, os.O_RDWR | os.O_CREAT)
    os.write(file, data)
    return file
def sync(path): os.fsync(os.open(path, os.O_RDONLY))
def cat(path):
    with open(path, 'rb') as file: return file.read().decode()
def put(path, data): os.close(new(path, data))
def tree(path): return [(name, cat(path + '/' + name)) for name in sorted(os.listdir(path))]
def lock(file): fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
for line in sys.stdin:
    try: said = eval(line)
    except OSError as error: said = errno.errorcode[error.errno]
    print(said, flush=True)
";

/// What happens to the silent host's log, which it has open and locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    /// Another host reads it, and changes a file that the silent host had read.
    Read,
    /// The same, but it has unflushed data and the worker is killed during the outage.
    ReadWhileDirty,
    /// The silent host is the only one, and another host mounts the volume to read it.
    ReadByNewcomer,
    /// It is read, and so is a directory in which the silent host has written, renamed and removed without a sync.
    ReadWhileCopying,
    /// It has unflushed data.
    Overwritten,
    Locked,
    /// It is read, and then an administrator fences the volume's mounts.
    Fenced,
}

/// What the silent host does in [`Case::ReadWhileCopying`], and what that leaves. The append comes last, because a
/// removal or a rename would flush it.
const COPY: &str = "[os.mkdir('copy'), [put(f'copy/{name}', name.encode()) for name in 'abcd'], sync('copy/a'), \
    put('copy/a', b'A'), os.unlink('copy/d'), os.rename('copy/c', 'copy/e'), os.utime('copy/e', (5, 5)), \
    put('large', b'x' * 9_000_000), os.write(os.open('copy/b', os.O_WRONLY | os.O_APPEND), b'+')] and None";
const COPIED: &str = "[('a', 'A'), ('b', 'b+'), ('e', 'c')]";

const CASES: [Case; 7] = [
    Case::Read,
    Case::ReadWhileDirty,
    Case::ReadByNewcomer,
    Case::ReadWhileCopying,
    Case::Overwritten,
    Case::Locked,
    Case::Fenced,
];

struct Play {
    case: Case,
    volume: String,
    mounts: [usize; 2],
    silent: Told,
    other: Option<Told>,
}

fn expect(case: Case, shell: &mut Told, steps: &[(&str, &str)]) {
    for (line, wanted) in steps {
        assert_eq!(shell.ask(line), *wanted, "{case:?}: {line}");
    }
}

fn begin(cluster: &mut Cluster, case: Case, quarantine: &Path) -> Play {
    let volume = format!("{case:?}").to_lowercase();
    cluster.admin(&["volume", "create", &volume]).expect("made");
    let options = format!("writeback_delay=120,quarantine={}", quarantine.display());
    let wanted = Wanted { host: "client", volume: &volume, options: &options, faults: false };
    let mounts = [(); 2].map(|()| cluster.prepare_mount_of(&wanted).expect("prepared"));
    let mut shell = |mount| {
        cluster.mounted(mount).restart().expect("mounted");
        Told::new(SHELL, cluster.mounted(mount).path())
    };
    let mut silent = shell(mounts[0]);
    let other = (case != Case::ReadByNewcomer).then(|| shell(mounts[1]));
    let steps = [
        ("os.fsync(file := new('data', b'old')) or os.close(file)", "None"),
        ("os.fsync(log := new('log', b'one')) or lock(log)", "None"),
        ("cat('data')", "old"),
    ];
    expect(case, &mut silent, &steps);
    if matches!(case, Case::ReadWhileDirty | Case::Overwritten) {
        expect(case, &mut silent, &[("os.write(log, b'two')", "3")]);
    }
    Play { case, volume, mounts, silent, other }
}

/// The other host has read the log, and goes on as its case says.
fn meanwhile(cluster: &mut Cluster, play: &mut Play) {
    let (case, other) = (play.case, play.other.as_mut().expect("mounted"));
    assert_eq!(other.answer(), "one", "{case:?}");
    match case {
        Case::Read => expect(case, other, &[("os.fsync(file := new('data', b'new')) or os.close(file)", "None")]),
        Case::ReadWhileDirty => {
            let worker = cluster.mounted(play.mounts[0]).process().worker().expect("it runs");
            kill_process(Pid::from_raw(worker).expect("a process"), Signal::KILL).expect("killed");
        }
        Case::ReadByNewcomer => {}
        Case::ReadWhileCopying => {
            expect(case, other, &[(&format!("tree('copy') == {COPIED}"), "False")]);
        }
        Case::Overwritten => {
            expect(case, other, &[("os.write(file := os.open('log', os.O_WRONLY), b'1') and os.close(file)", "None")])
        }
        Case::Locked => expect(case, other, &[("lock(file := os.open('log', os.O_RDONLY)) or os.close(file)", "None")]),
        Case::Fenced => drop(cluster.admin(&["fence", "--volume", &play.volume]).expect("fenced")),
    }
}

fn judge(cluster: &mut Cluster, play: &mut Play) {
    let (case, silent) = (play.case, &mut play.silent);
    let resumes = !matches!(case, Case::Overwritten | Case::Locked | Case::Fenced);
    // It was asked during the outage.
    assert_eq!(silent.answer(), if resumes { "None" } else { "EIO" }, "{case:?}: mkdir");
    let word = match case {
        Case::Read | Case::ReadWhileDirty | Case::ReadByNewcomer | Case::ReadWhileCopying => {
            "mount resumed under a new session"
        }
        Case::Overwritten => "which this mount held",
        Case::Locked => "another host has locked",
        Case::Fenced => "was fenced",
    };
    until(word, LIMIT, || {
        let log = cluster.mounted(play.mounts[0]).process().log();
        if log.contains(word) { Ok(()) } else { anyhow::bail!("{case:?}: {log}") }
    })
    .expect("the log says why");
    if !resumes {
        return expect(case, silent, &[("cat('data')", "EIO"), ("os.fsync(log)", "EIO")]);
    }
    let other = play.other.as_mut().expect("mounted");
    if case == Case::ReadWhileDirty {
        expect(case, other, &[("cat('log')", "onetwo")]);
        expect(case, silent, &[("os.pread(log, 9, 0)", "b'onetwo'"), ("os.ftruncate(log, 3)", "None")]);
    }
    if case == Case::ReadWhileCopying {
        let steps = [
            ("tree('copy')", COPIED),
            ("os.stat('copy/e').st_mtime", "5.0"),
            ("cat('large') == 'x' * 9_000_000", "True"),
        ];
        expect(case, other, &steps);
    }
    let mount = cluster.mounted(play.mounts[0]).path().to_owned();
    let sync = Command::new(holdfast().expect("built")).arg("sync").arg(&mount).output().expect("runs");
    assert!(sync.status.success(), "{case:?}: {sync:?}");
    let data = if case == Case::Read { "new" } else { "old" };
    let steps = [
        ("cat('data')", data),
        ("os.fstat(log).st_size", "3"),
        ("os.pwrite(log, b'three', 3)", "5"),
        ("os.fsync(log)", "None"),
    ];
    expect(case, silent, &steps);
    let steps = [("cat('log')", "onethree"), ("lock(os.open('log', os.O_RDONLY))", "EAGAIN")];
    expect(case, other, &steps);
}

#[test]
fn a_silent_mount_resumes_only_if_others_merely_read() {
    if !can_mount("a_silent_mount_resumes_only_if_others_merely_read", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let quarantine = cluster.folder().join("quarantine");
    let mut plays: Vec<Play> = CASES.iter().map(|case| begin(&mut cluster, *case, &quarantine)).collect();
    for play in &mut plays {
        if play.case == Case::ReadWhileCopying {
            expect(play.case, &mut play.silent, &[(COPY, "None")]);
        }
        cluster.mounted(play.mounts[0]).process().suspend().expect("stopped");
        match &mut play.other {
            Some(other) => other.begin("cat('log')"),
            None => cluster.mounted(play.mounts[1]).process().start().expect("started"),
        }
    }
    for play in &mut plays {
        if play.other.is_none() {
            cluster.mounted(play.mounts[1]).wait_ready().expect("mounted");
            play.other.insert(Told::new(SHELL, cluster.mounted(play.mounts[1]).path())).begin("cat('log')");
        }
        meanwhile(&mut cluster, play);
        play.silent.begin("os.mkdir('later')");
        cluster.mounted(play.mounts[0]).process().signal(Signal::CONT).expect("goes on");
    }
    plays.iter_mut().for_each(|play| judge(&mut cluster, play));
    let folders: Vec<_> = std::fs::read_dir(&quarantine).expect("listed").flatten().map(|entry| entry.path()).collect();
    let [folder] = &folders[..] else { panic!("one mount has dropped data: {folders:?}") };
    let copies = std::fs::read_dir(folder).expect("listed").flatten().filter(|entry| entry.file_name() != "ABOUT.txt");
    let copies: Vec<Vec<u8>> = copies.map(|entry| std::fs::read(entry.path()).expect("read")).collect();
    assert_eq!(copies, [b"\0\0\0two"]);
    let logs: String = cluster.servers().iter().map(|server| server.log()).collect();
    assert!(logs.contains("mount resumed") && !logs.contains("panicked"), "{logs}");
}
