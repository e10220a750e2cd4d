//! Zombies: a host that was declared dead still runs a process with an open file. Nothing that it does after waking may
//! affect its successor's data.

mod cases;

use cases::{Away, Case, Grain, Takeover};
use holdfast_tests::mount::{Mount, Wanted};
use holdfast_tests::{Cluster, Options, Told, bound, can_inject_faults, can_mount, report, until};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
const BLOCKS: u64 = 64;
const BLOCK: usize = 4096;
/// The time to detect a failed server or link, with a margin.
const STUCK: Duration = Duration::from_millis(500);
/// A call that takes longer than this counts as blocked.
const WAITS: Duration = Duration::from_secs(2);

/// A block that encodes its writer and its number.
fn block(who: u8, number: u64) -> Vec<u8> {
    let mut block = vec![who; BLOCK];
    block[..8].copy_from_slice(&number.to_le_bytes());
    block
}

fn number_of(block: &[u8]) -> u64 {
    u64::from_le_bytes(block[..8].try_into().expect("eight bytes"))
}

/// The zombie process: it writes numbered blocks to an open file until a write fails. It cannot be a thread of the
/// test, because each child process closes the test's descriptors, and closing waits for the mount.
const WRITER: &str = r#"
import errno, os, struct, sys
path, blocks, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
number = 0
try:
    file = os.open(path, os.O_RDWR | os.O_CREAT)
    while True:
        number += 1
        os.pwrite(file, struct.pack("<Q", number) + b"A" * (size - 8), number % blocks * size)
        os.fdatasync(file)
        print(number, flush=True)
except OSError as error:
    print("error", errno.errorcode[error.errno], flush=True)
    os._exit(0)
"#;

struct Writer {
    /// The number of blocks acknowledged as durable.
    acknowledged: Arc<AtomicU64>,
    process: Child,
    /// Yields the name of the error that ended the writer.
    ended: mpsc::Receiver<String>,
}

impl Writer {
    fn start(path: &Path) -> Self {
        let mut command = Command::new("python3");
        command.args(["-c", WRITER]).arg(path).args([BLOCKS.to_string(), BLOCK.to_string()]);
        let mut process = command.stdout(Stdio::piped()).spawn().expect("python3 runs");
        let said = BufReader::new(process.stdout.take().expect("piped"));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&acknowledged);
        let (say, ended) = mpsc::channel();
        std::thread::spawn(move || {
            let mut last = "nothing: it has gone".to_owned();
            for line in said.lines().map_while(Result::ok) {
                match line.strip_prefix("error ") {
                    Some(error) => last = error.to_owned(),
                    None => counter.store(line.parse().expect("a number"), Ordering::SeqCst),
                }
            }
            let _ = say.send(last);
        });
        Self { acknowledged, process, ended }
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    /// Waits for the writer to exit, and returns its error.
    fn end(mut self) -> String {
        let error = self.ended.recv_timeout(LIMIT);
        if error.is_err() {
            self.process.kill().expect("killed");
        }
        self.process.wait().expect("it ends");
        error.expect("the zombie gets an error")
    }
}

/// Waits until a mount's log contains a text.
fn wait_for_word(mount: &mut Mount, word: &str) -> anyhow::Result<()> {
    until(word, LIMIT, || {
        let process = mount.process();
        anyhow::ensure!(process.log().contains(word), "the log lacks the expected text: {}", process.log_tail());
        Ok(())
    })
}

/// The file's content, block by block.
fn blocks(path: &Path) -> std::io::Result<Vec<Vec<u8>>> {
    let bytes = std::fs::read(path)?;
    Ok(bytes.chunks(BLOCK).map(<[u8]>::to_vec).collect())
}

/// One scenario: a zombie and its successor.
struct Play {
    what: String,
    case: Case,
    /// Their mounts.
    first: usize,
    second: usize,
    /// The file's path, relative to a mount of its volume.
    file: String,
    /// The number of blocks acknowledged shortly after the first host was lost.
    before: u64,
    /// Other programs on the first host that have the file open. Empty if the scenario has none.
    looks: Vec<Told>,
    writer: Option<Writer>,
}

/// Reads a file through a descriptor opened at the start, or by name, and reports whether it is unchanged.
const ONLOOKER: &str = "
import errno, os, sys
path = sys.argv[1]
held = os.open(path, os.O_RDONLY)
size = os.fstat(held).st_size
def letters(file):
    return set(os.pread(file, size, 0)[4095::4096])
ways = {
    'fstat': lambda: os.fstat(held).st_size == size,
    'pread': lambda: ord('A') in letters(held),
    'stat': lambda: os.stat(path).st_size == size,
    'open': lambda: ord('A') in letters(os.open(path, os.O_RDONLY)),
}
for line in sys.stdin:
    try: said = 'old' if ways[line.strip()]() else 'new'
    except OSError as error: said = errno.errorcode[error.errno]
    print(said, flush=True)
";
/// Each way has its own process, because it may block.
const WAYS: [&str; 4] = ["fstat", "pread", "stat", "open"];

struct Scene {
    cluster: Cluster,
    /// Two permanent mounts of the volume `main`, so that no mount gets the volume lease. One takes files over, and the
    /// other verifies them at the end.
    heir: usize,
    witness: usize,
    /// The baseline: how long an uncontended mount takes here.
    ordinary: Duration,
    played: u32,
}

impl Scene {
    fn new() -> Self {
        let options = Options { namespaces: true, more_hosts: 3, slices: Some(3), ..Options::default() };
        let mut cluster = Cluster::start(&options).expect("healthy");
        let witness = cluster.mount_on("client-2", "").expect("mounted");
        let begun = Instant::now();
        let heir = cluster.mount_on("client-2", "").expect("mounted");
        Self { cluster, heir, witness, ordinary: begun.elapsed(), played: 0 }
    }

    fn path(&mut self, mount: usize, file: &str) -> PathBuf {
        self.cluster.mounted(mount).path().join(file)
    }

    /// Prepares the mounts without starting them. Each scenario has its own volume or directory.
    fn cast(&mut self, case: Case) -> Play {
        self.played += 1;
        let name = format!("zombie-{}", self.played);
        let (volume, file) = match case.grain {
            Grain::Volume => {
                self.cluster.admin(&["volume", "create", &name]).expect("made");
                (name.as_str(), "held".to_owned())
            }
            Grain::File => {
                std::fs::create_dir(self.path(self.heir, &name)).expect("made");
                ("main", format!("{name}/held"))
            }
        };
        let quarantine = format!("quarantine={}", self.cluster.folder().join("quarantine").display());
        let options = |generation: u32| match case.takeover {
            Takeover::Generation => format!("{quarantine},instance={name},generation={generation}"),
            Takeover::Silence | Takeover::Fence => quarantine.clone(),
        };
        let (host, faults) = (case.away.host(), case.away == Away::SlowClock);
        let first = Wanted { host, volume, options: &options(1), faults };
        let first = self.cluster.prepare_mount_of(&first).expect("prepared");
        let second = if case.grain == Grain::File && case.takeover != Takeover::Generation {
            self.heir
        } else {
            let second = Wanted { host: "client-2", volume, options: &options(2), faults: false };
            self.cluster.prepare_mount_of(&second).expect("prepared")
        };
        let what = format!("{:?}, {:?}, {:?}", case.grain, case.away, case.takeover);
        Play { what, case, first, second, file, before: 0, looks: Vec::new(), writer: None }
    }

    /// Mounts the first hosts and starts their writers.
    fn begin(&mut self, cases: &[Case]) -> Vec<Play> {
        let mut plays: Vec<Play> = cases.iter().map(|case| self.cast(*case)).collect();
        for play in &plays {
            self.cluster.mounted(play.first).process().start().expect("started");
        }
        for play in &mut plays {
            self.cluster.mounted(play.first).wait_ready().expect("mounted");
            play.writer = Some(Writer::start(&self.path(play.first, &play.file)));
        }
        for play in &mut plays {
            until("it writes", LIMIT, || match play.acknowledged() {
                count if count > 2 * BLOCKS => Ok(()),
                count => anyhow::bail!("{}: {count} blocks", play.what),
            })
            .expect("it writes");
            if play.case.grain == Grain::File {
                let file = format!("main:{}", play.file);
                let (held, _) = self.cluster.admin_json(&["leases", "--json", &file], LIMIT).expect("told");
                let delegated = held.as_array().into_iter().flatten().any(|held| held["what"] == "delegated");
                assert!(delegated, "{}: the first host does not hold the file exclusively: {held}", play.what);
            }
            if play.case.away == Away::Stopped && play.case.takeover == Takeover::Silence {
                let path = self.path(play.first, &play.file);
                play.looks = WAYS.iter().map(|_| Told::new(ONLOOKER, &path)).collect();
                let seen: Vec<String> = play.looks.iter_mut().zip(WAYS).map(|(look, way)| look.ask(way)).collect();
                assert_eq!(seen, ["old"; WAYS.len()], "{}: nothing has happened yet", play.what);
            }
        }
        plays
    }

    /// The hosts to isolate, each with the servers that it loses.
    fn cuts(plays: &[Play]) -> BTreeMap<&'static str, Vec<String>> {
        let cuts = plays.iter().map(|play| (play.case.away.host(), play.case.away.cut()));
        cuts.filter(|(_, servers)| !servers.is_empty()).collect()
    }

    fn take_away(&mut self, plays: &mut [Play]) {
        for play in plays.iter() {
            let process = self.cluster.mounted(play.first).process();
            match play.case.away {
                Away::Stopped => process.suspend().expect("stopped"),
                Away::SlowClock => {
                    let name = process.name().to_owned();
                    self.cluster.fail(&name, "[clock]\nrate = 0.5\n").expect("planned");
                }
                Away::NoMetadata | Away::NoStorage | Away::Alone => {}
            }
        }
        let network = self.cluster.network().expect("the cluster has a network");
        for (host, servers) in Self::cuts(plays) {
            network.part(&[host.to_owned()], &servers).expect("cut");
        }
        std::thread::sleep(STUCK);
        plays.iter_mut().for_each(|play| play.before = play.acknowledged());
    }

    fn bring_back(&mut self, plays: &[Play]) {
        for play in plays.iter().filter(|play| play.case.away == Away::Stopped) {
            self.cluster.mounted(play.first).process().signal(Signal::CONT).expect("goes on");
        }
        let network = self.cluster.network().expect("the cluster has a network");
        Self::cuts(plays).into_keys().for_each(|host| network.drop_nothing_on(host).expect("whole again"));
    }

    /// The successors of silent hosts wait concurrently for those sessions to be fenced.
    fn wait_for_silence(&mut self, plays: &[Play]) -> Vec<File> {
        let begun = Instant::now();
        let mut opening = Vec::new();
        for play in plays {
            let path = self.path(play.second, &play.file);
            opening.push(if play.second == self.heir {
                Some(std::thread::spawn(move || (open(&path), begun.elapsed())))
            } else {
                self.cluster.mounted(play.second).process().start().expect("started");
                None
            });
        }
        let mut files = Vec::new();
        for (play, opening) in plays.iter().zip(opening) {
            let (file, took) = match opening {
                Some(opening) => opening.join().expect("the successor opens it"),
                None => {
                    self.cluster.mounted(play.second).wait_ready().expect("the successor mounts");
                    (open(&self.path(play.second, &play.file)), begun.elapsed())
                }
            };
            play.judge(took, Duration::ZERO);
            files.push(file);
        }
        files
    }

    fn session_of(&mut self, mount: usize) -> String {
        let at = self.cluster.mounted(mount).path().to_string_lossy().into_owned();
        let (sessions, _) = self.cluster.admin_json(&["sessions", "--json"], LIMIT).expect("listed");
        let mut all = sessions.as_array().into_iter().flatten();
        let session = all.find(|session| session["mount_point"] == at);
        session.unwrap_or_else(|| panic!("no session has {at}: {sessions}"))["id"].to_string()
    }

    /// Fences a host explicitly, and lets its successor open the file.
    fn take_over(&mut self, play: &Play) -> File {
        let session = (play.case.takeover == Takeover::Fence).then(|| self.session_of(play.first));
        let mounts = play.second != self.heir;
        let path = self.path(play.second, &play.file);
        let begun = Instant::now();
        if let Some(session) = session {
            self.cluster.admin(&["fence", &session]).expect("fenced");
        }
        if mounts {
            self.cluster.mounted(play.second).restart().expect("mounted");
        }
        let file = open(&path);
        // Mounting takes some time even without a previous holder.
        play.judge(begun.elapsed(), if mounts { self.ordinary } else { Duration::ZERO });
        file
    }

    /// The lost hosts return, and learn that they are fenced.
    fn wake(&mut self, play: &mut Play) {
        let what = &play.what;
        for (look, way) in play.looks.iter_mut().zip(WAYS) {
            // Programs that were blocked now answer their earlier request.
            assert_ne!(look.ask("fstat"), "old", "{what}: {way} shows stale data after waking");
        }
        play.looks.clear();
        assert_eq!(play.writer.take().expect("it writes").end(), "EIO", "{what}");
        wait_for_word(self.cluster.mounted(play.first), "session is over").expect(what);
        let old = format!("old_mount={:?}", self.cluster.mounted(play.first).path());
        let logs: String = self.cluster.servers().iter().map(|server| server.log()).collect();
        let events: Vec<&str> =
            logs.lines().filter(|line| line.contains("session taken over") && line.contains(&old)).collect();
        // The cause shows that an explicit takeover did not wait for the session to time out.
        let cause = play.case.takeover.logged_cause();
        assert!(matches!(events[..], [one] if one.contains(cause) && one.contains("took_ms=")), "{what}: {events:?}");
        let opened = File::open(self.path(play.first, &play.file)).map(drop).map_err(|error| error.raw_os_error());
        assert_eq!(opened, Err(Some(libc::EIO)), "{what}: the first mount must be unusable");
    }

    /// Verifies the stored data, bypassing the successors' caches.
    fn look_at_what_is_stored(&mut self, plays: &[Play]) {
        let own: Vec<&Play> = plays.iter().filter(|play| play.second != self.heir).collect();
        own.iter().for_each(|play| self.cluster.mounted(play.second).unmount().expect("unmounts"));
        let volumes: Vec<&Play> = own.into_iter().filter(|play| play.case.grain == Grain::Volume).collect();
        volumes.iter().for_each(|play| self.cluster.mounted(play.second).process().start().expect("started"));
        volumes.iter().for_each(|play| self.cluster.mounted(play.second).wait_ready().expect("mounted again"));
        for play in plays {
            let mount = if play.case.grain == Grain::Volume { play.second } else { self.witness };
            let last = blocks(&self.path(mount, &play.file)).expect("it is read");
            for (at, found) in last.iter().enumerate() {
                assert!(*found == block(b'B', at as u64), "{}: block {at} is not the successor's any more", play.what);
            }
            assert_eq!(last.len() as u64, BLOCKS + 1, "{}", play.what);
        }
        volumes.iter().for_each(|play| self.cluster.mounted(play.second).unmount().expect("unmounts"));
        plays.iter().for_each(|play| self.cluster.mounted(play.first).kill().expect("gone"));
    }

    /// Runs the scenarios in parallel, since they mostly wait.
    fn play(&mut self, cases: &[Case]) {
        let mut plays = self.begin(cases);
        self.take_away(&mut plays);
        let silence = plays.iter().all(|play| play.case.takeover == Takeover::Silence);
        let files = if silence {
            self.wait_for_silence(&plays)
        } else {
            plays.iter().map(|play| self.take_over(play)).collect()
        };
        for (play, file) in plays.iter().zip(files) {
            let path = self.path(play.second, &play.file);
            play.succeed(&path, &file);
        }
        look_is_not_stale(&mut plays);
        self.bring_back(&plays);
        plays.iter_mut().for_each(|play| self.wake(play));
        self.look_at_what_is_stored(&plays);
    }
}

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).expect("the successor opens it")
}

impl Play {
    fn acknowledged(&self) -> u64 {
        self.writer.as_ref().map_or(0, Writer::acknowledged)
    }

    fn judge(&self, took: Duration, ordinary: Duration) {
        bound::check(
            &format!("{}: the takeover", self.what),
            took.saturating_sub(ordinary),
            self.case.takeover.bound(),
        );
    }

    /// The successor has opened the file. From now on no write of the first host may reach it.
    fn succeed(&self, path: &Path, file: &File) {
        let (what, before) = (&self.what, self.before);
        let inherited = blocks(path).expect("the successor reads");
        let newest = inherited.iter().map(|block| number_of(block)).max().expect("blocks");
        assert!(newest >= before, "{what}: {before} blocks were acknowledged, and {newest} is the newest");
        let later = self.acknowledged();
        assert!(newest >= later, "{what}: {later} blocks were acknowledged, and {newest} is the newest");
        for (at, found) in inherited.iter().enumerate() {
            let number = number_of(found);
            assert!(*found == block(b'A', number) && number % BLOCKS == at as u64, "{what}: block {at} is torn");
        }
        // Write one more block than the file had, so that its length is evidence too.
        for number in 0..=BLOCKS {
            file.write_all_at(&block(b'B', number), number * BLOCK as u64).expect("the successor writes");
        }
        file.sync_all().expect("the successor syncs");
    }
}

/// With the zombie stopped and its lease expired, other programs on its mount block or fail. They never see stale data,
/// even through a descriptor opened earlier.
fn look_is_not_stale(plays: &mut [Play]) {
    let mut looks: Vec<(&str, &str, &mut Told)> = Vec::new();
    for play in plays {
        let what = play.what.as_str();
        looks.extend(play.looks.iter_mut().zip(WAYS).map(|(look, way)| (what, way, look)));
    }
    looks.iter_mut().for_each(|(_, way, look)| look.begin(way));
    let end = Instant::now() + WAITS;
    for (what, way, look) in looks {
        match look.answers.recv_timeout(end.saturating_duration_since(Instant::now())) {
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            said => assert_ne!(said.expect("it runs"), "old", "{what}: {way} shows stale data"),
        }
    }
}

#[test]
fn a_zombie_can_do_no_harm() {
    if !can_inject_faults("a_zombie_can_do_no_harm", &["ip", "nsenter", "nft", "python3"]) {
        return;
    }
    let (silent, given_up) = cases::all();
    let mut scene = Scene::new();
    scene.play(&silent);
    given_up.chunks(if report::long() { 1 } else { given_up.len() }).for_each(|cases| scene.play(cases));
    for mount in [scene.heir, scene.witness] {
        scene.cluster.mounted(mount).unmount().expect("unmounts");
    }
    scene.cluster.wait_healthy(LIMIT).expect("healthy");
    scene.cluster.scrub().expect("replicas agree");
    assert!(scene.cluster.admin(&["fsck"]).expect("clean").contains("clean"));
    assert!(!scene.cluster.log_tails().contains("panicked"), "{}", scene.cluster.log_tails());
}

/// Writes data that stays buffered for a while, reports that, and keeps the file open.
const HOLDER: &str = r#"
import os, sys, time
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.pwrite(file, bytes(i // 100 % 251 for i in range(200_000)), 10_000)
print("written", flush=True)
time.sleep(600)
"#;

/// Polls a file until that fails.
const LOOKER: &str = r#"
import os, sys, time
print("looks", flush=True)
while True:
    os.stat(sys.argv[1])
    time.sleep(0.05)
"#;

fn python(program: &str, path: &Path) -> Child {
    let mut command = Command::new("python3");
    let mut child = command.args(["-c", program]).arg(path).stdout(Stdio::piped()).spawn().expect("python3 runs");
    let mut said = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut said).expect("the process prints a line");
    assert!(!said.is_empty(), "it ended");
    child
}

fn fence_all(cluster: &Cluster) {
    let said = cluster.admin(&["fence", "--volume", "main"]).expect("fenced");
    assert!(said.contains("refuses its writes and namespace changes"), "{said}");
}

/// Waits for a process that should exit soon, and returns why it did.
fn ended(what: &str, child: &mut Child) -> Option<i32> {
    use std::os::unix::process::ExitStatusExt;
    until(what, LIMIT, || child.try_wait()?.ok_or_else(|| anyhow::anyhow!("it runs"))).expect(what).signal()
}

#[test]
fn a_fenced_mount_quarantines_writes_and_signals_openers() {
    let name = "a_fenced_mount_quarantines_writes_and_signals_openers";
    if !can_mount(name, &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let quarantine = cluster.folder().join("quarantine");
    let options = format!("writeback_delay=120,quarantine={}", quarantine.display());

    let mount = cluster.mount_on("client", &format!("{options},on_lost=kill")).expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    std::fs::create_dir(at.join("db")).expect("made");
    let mut holder = python(HOLDER, &at.join("db/wal"));
    fence_all(&cluster);
    assert_eq!(ended("the holder is killed", &mut holder), Some(libc::SIGKILL));
    let kept = until("the bytes are quarantined", LIMIT, || {
        let folders: Vec<_> =
            std::fs::read_dir(&quarantine)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<_>>()?;
        let done = folders.into_iter().find(|folder| folder.extension().is_none());
        done.ok_or_else(|| anyhow::anyhow!("no folder"))
    });
    let kept = kept.expect("kept");
    let about = std::fs::read_to_string(kept.join("ABOUT.txt")).expect("read");
    assert!(about.contains("db/wal (") && about.contains("fenced by an administrator"), "{about}");
    let file = std::fs::read_dir(&kept).expect("listed").map(|entry| entry.expect("read").path());
    let file = file.into_iter().find(|path| path.to_string_lossy().ends_with("-db_wal")).expect("a copy");
    let expected: Vec<u8> = (0..10_000).map(|_| 0).chain((0..200_000).map(|i| (i / 100 % 251) as u8)).collect();
    assert!(std::fs::read(&file).expect("read") == expected, "the quarantined bytes differ from those written");
    wait_for_word(cluster.mounted(mount), "1 processes with open files were killed").expect("said");
    wait_for_word(cluster.mounted(mount), &format!("kept in {}", kept.display())).expect("said");
    let opened = std::fs::File::open(at.join("db/wal")).map(drop).map_err(|error| error.raw_os_error());
    assert_eq!(opened, Err(Some(libc::EIO)));
    // The fence also covers namespace changes, and fencing twice is not an error.
    cluster.admin(&["fence", "1"]).expect("over already");
    cluster.mounted(mount).kill().expect("gone");

    let mount = cluster.mount_on("client", &format!("{options},on_lost=block")).expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    std::fs::write(at.join("f"), b"x").expect("written");
    let mut looker = python(LOOKER, &at.join("f"));
    fence_all(&cluster);
    std::thread::sleep(WAITS);
    assert!(looker.try_wait().expect("asked").is_none(), "the process got an error");
    looker.kill().expect("killed");
    assert_eq!(ended("what waits can be killed", &mut looker), Some(libc::SIGKILL));
    cluster.mounted(mount).kill().expect("gone");
}
