//! Four hosts, alternating with two, run random operations on one small tree concurrently. The history must be
//! linearizable: no host reads stale state, and no change is lost. The test then repeats this while servers die.

mod judge;

use holdfast_tests::command::{quote, shell};
use holdfast_tests::{Cluster, Options, Told, can_mount, note, report, until};
use holdfast_types::prng::Prng;
use judge::{Answer, Asked, Object, Record};
use rustix::fs::{AtFlags, CWD, FallocateFlags, OFlags, RenameFlags, StatxFlags, XattrFlags};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
const HOSTS: u32 = 4;
/// Calls per host and round. Each round is checked as a whole and has its own directory.
const ROUND: u64 = 60;
/// File names in use, in two directories.
const NAMES: u64 = 6;
const FOLDERS: [&str; 2] = ["even", "odd"];
/// Permanent files whose content changes, and their slots, which are not block-aligned.
const FILES: usize = 2;
const SLOTS: u64 = 8;
const SLOT: usize = 1536;
/// The number of calls in a long run, and the duration of a short run.
const CALLS_LONG: u64 = 200_000;
const AT_WORK: Duration = Duration::from_secs(5);
/// Calls that must complete while a server is dead.
const GOES_ON: u64 = 100;

/// Bytes that encode only `value`.
fn content(value: u64, slots: u64) -> Vec<u8> {
    value.to_le_bytes().repeat(SLOT / 8 * slots as usize)
}

fn value_in(slot: &[u8]) -> u64 {
    let value = u64::from_le_bytes(slot[..8].try_into().expect("eight bytes"));
    assert!(*slot == content(value, 1), "torn: it begins with {value}");
    value
}

/// A host in one round.
struct Host<'a> {
    number: u32,
    at: PathBuf,
    prng: Prng,
    record: &'a Record,
    /// The last value written by any host. Values are unique.
    last: &'a AtomicU64,
    held: [Option<File>; FILES],
}

impl Host<'_> {
    /// A value that no host has written yet.
    fn value(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn name(&self, place: u64) -> PathBuf {
        self.at.join(FOLDERS[place as usize % 2]).join(format!("n{place}"))
    }

    fn step(&mut self) {
        match self.prng.below(20) {
            0..10 => self.change_names(),
            10..16 => self.change_bytes(),
            16..18 => self.change_length(),
            _ => self.append(),
        }
    }

    /// Makes one namespace call. A call without an answer reveals nothing.
    fn ask(&self, asked: Asked, call: impl FnOnce() -> Option<Answer>) {
        self.record.call(self.number, &[(Object::Names, asked)], || call().map(|answer| vec![answer]));
    }

    fn change_names(&mut self) {
        let place = self.prng.below(NAMES);
        let other = (place + self.prng.between(1, NAMES - 1)) % NAMES;
        let (path, to) = (self.name(place), self.name(other));
        let odd = |error: std::io::Error| -> Option<Answer> { panic!("{}: {error}", path.display()) };
        match self.prng.below(10) {
            0..3 => self.ask(Asked::Make(place), || Some(make(&path))),
            3..5 => self.ask(Asked::Remove(place), || match std::fs::remove_file(&path) {
                Ok(()) => Some(Answer::Done),
                Err(error) if error.kind() == ErrorKind::NotFound => Some(Answer::Absent),
                Err(error) => odd(error),
            }),
            // For a replacing rename, the kernel looks up both names in turn and does nothing if they are the same
            // file. Another host may have moved the file between the lookups.
            5..7 => self.ask(Asked::Move(place, other), || {
                match rustix::fs::renameat_with(CWD, &path, CWD, &to, RenameFlags::NOREPLACE) {
                    Ok(()) => Some(Answer::Done),
                    Err(Errno::NOENT) => Some(Answer::Absent),
                    Err(Errno::EXIST) => Some(Answer::Exists),
                    Err(error) => odd(error.into()),
                }
            }),
            7..9 => self.ask(Asked::Look(place), || match std::fs::symlink_metadata(&path) {
                Ok(found) => Some(Answer::Holds(found.ino())),
                Err(error) if error.kind() == ErrorKind::NotFound => Some(Answer::Holds(0)),
                Err(error) => odd(error),
            }),
            _ => self.list(place % 2),
        }
    }

    /// The presence or absence of each name is a separate answer.
    fn list(&self, folder: u64) {
        let places: Vec<u64> = (0..NAMES).filter(|place| place % 2 == folder).collect();
        let asked: Vec<_> = places.iter().map(|place| (Object::Names, Asked::Look(*place))).collect();
        self.record.call(self.number, &asked, || {
            let mut found = vec![0; NAMES as usize];
            for entry in std::fs::read_dir(self.at.join(FOLDERS[folder as usize])).expect("listed") {
                let entry = entry.expect("listed");
                let name = entry.file_name().into_string().expect("ours");
                let place: usize = name[1..].parse().expect("ours");
                found[place] = entry.ino();
            }
            Some(places.iter().map(|place| Answer::Holds(found[*place as usize])).collect())
        });
    }

    /// Writes, reads, truncates or punches some slots of a file.
    fn change_bytes(&mut self) {
        let which = self.prng.below(FILES as u64) as usize;
        if self.prng.chance(1, 5) {
            self.held[which] = None;
        }
        let path = self.at.join(format!("file-{which}"));
        let file = self.held[which]
            .get_or_insert_with(|| OpenOptions::new().read(true).write(true).open(path).expect("opened"));
        let first = self.prng.below(SLOTS);
        let slots = self.prng.between(1, 3).min(SLOTS - first);
        let (offset, length) = (first * SLOT as u64, slots * SLOT as u64);
        let each =
            |asked: Asked, to: u64| -> Vec<_> { (first..to).map(|slot| (Object::Slot(which, slot), asked)).collect() };
        let done = |slots: u64| Some(vec![Answer::Done; slots as usize]);
        let (number, record) = (self.number, self.record);
        match self.prng.below(10) {
            0..4 => {
                let value = self.last.fetch_add(1, Ordering::Relaxed) + 1;
                record.call(number, &each(Asked::Set(value), first + slots), || {
                    file.write_all_at(&content(value, slots), offset).expect("written");
                    done(slots)
                });
            }
            4..8 => record.call(number, &each(Asked::Look(0), first + slots), || {
                // Slots beyond the end of the file are empty.
                let mut bytes = vec![0; length as usize];
                let count = file.read_at(&mut bytes, offset).expect("read");
                assert!(count.is_multiple_of(SLOT), "{count} bytes at {offset}");
                Some(bytes.chunks(SLOT).map(|slot| Answer::Holds(value_in(slot))).collect())
            }),
            8 => record.call(number, &each(Asked::Set(0), SLOTS), || {
                file.set_len(offset).expect("cut");
                done(SLOTS - first)
            }),
            _ => record.call(number, &each(Asked::Set(0), first + slots), || {
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(&*file, hole, offset, length).expect("punched");
                done(slots)
            }),
        }
    }

    fn change_length(&mut self) {
        let path = self.at.join("length");
        if self.prng.chance(1, 2) {
            let value = self.value();
            self.record.call(self.number, &[(Object::Length, Asked::Set(value))], || {
                let file = OpenOptions::new().write(true).open(path).expect("opened");
                file.set_len(value).expect("set");
                Some(vec![Answer::Done])
            });
        } else {
            self.record.call(self.number, &[(Object::Length, Asked::Look(0))], || {
                Some(vec![Answer::Holds(std::fs::metadata(path).expect("there").len())])
            });
        }
    }

    fn append(&mut self) {
        let path = self.at.join("log");
        if self.prng.chance(1, 2) {
            let value = self.value();
            self.record.call(self.number, &[(Object::Log, Asked::Append(value))], || {
                let mut log = OpenOptions::new().append(true).open(path).expect("opened");
                log.write_all(&value.to_le_bytes()).expect("appended");
                Some(vec![Answer::Done])
            });
        } else {
            self.record.call(self.number, &[(Object::Log, Asked::All)], || {
                let mut bytes = vec![0; 8 * (ROUND * u64::from(HOSTS) + 1) as usize];
                let count = File::open(path).and_then(|log| log.read_at(&mut bytes, 0)).expect("read");
                let (values, rest) = bytes[..count].as_chunks::<8>();
                assert!(rest.is_empty(), "a record is torn: {count} bytes");
                Some(vec![Answer::Lists(values.iter().map(|value| u64::from_le_bytes(*value)).collect())])
            });
        }
    }
}

/// Creates a file. The kernel knows its inode number without another request.
fn make(path: &Path) -> Answer {
    match File::create_new(path) {
        Ok(file) => {
            let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
            Answer::Made(rustix::fs::statx(&file, "", flags, StatxFlags::INO).expect("it is open").stx_ino)
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Answer::Exists,
        Err(error) => panic!("{}: {error}", path.display()),
    }
}

/// Runs rounds until the number of calls is enough. `made` counts calls as they return.
fn work(mounts: &[PathBuf], seed: u64, made: &AtomicU64, enough: impl Fn(u64) -> bool) -> u64 {
    println!("coherence: HOLDFAST_SEED={seed}");
    let dice = Prng::new(seed);
    for round in 1.. {
        let name = format!("{seed}-{round}");
        let folder = mounts[0].join(&name);
        std::fs::create_dir(&folder).expect("made");
        FOLDERS.iter().for_each(|name| std::fs::create_dir(folder.join(name)).expect("made"));
        for file in ["file-0", "file-1", "length", "log"] {
            File::create_new(folder.join(file)).expect("made");
        }
        let (record, last) = (Record::new(), AtomicU64::new(0));
        // Two hosts conflict less often than four, so they cache more and get delegations.
        let mounts = if round % 2 == 0 { &mounts[..2] } else { mounts };
        std::thread::scope(|scope| {
            for (number, mount) in (0..).zip(mounts) {
                let prng = dice.fork(round * u64::from(HOSTS) + u64::from(number));
                let at = mount.join(&name);
                let mut host = Host { number, at, prng, record: &record, last: &last, held: [const { None }; FILES] };
                scope.spawn(move || {
                    for _ in 0..ROUND {
                        host.step();
                        made.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        });
        record.judge().unwrap_or_else(|error| panic!("round {round} of seed {seed}: {error}"));
        let done = made.load(Ordering::Relaxed);
        if enough(done) {
            return done;
        }
    }
    unreachable!("rounds do not end")
}

/// Kills the servers in turn until the hosts have finished.
fn fail_servers(cluster: &mut Cluster, made: &AtomicU64, goes_on: impl Fn() -> bool) {
    for round in 0.. {
        let victim = match round % 4 {
            0 => cluster.leader_of(1).expect("a leader exists"),
            1 => "storage-2".to_owned(),
            2 => cluster.leader().expect("a leader exists"),
            _ => "storage-3".to_owned(),
        };
        cluster.server(&victim).expect("there").kill().expect("killed");
        let before = made.load(Ordering::Relaxed);
        until(&format!("calls to go on without {victim}"), LIMIT, || {
            let more = made.load(Ordering::Relaxed) - before;
            anyhow::ensure!(more > GOES_ON || !goes_on(), "{more} calls");
            Ok(())
        })
        .expect("the hosts make progress");
        cluster.restart(&victim).expect("the server restarts");
        cluster.wait_healthy(LIMIT).expect("whole again");
        let enough = !report::long() || made.load(Ordering::Relaxed) >= CALLS_LONG;
        if (round > 0 && enough) || !goes_on() {
            return;
        }
    }
}

/// Sequential use from alternating hosts: times, ACLs, extended attributes, direct I/O, and `tail -f`.
fn by_turns(here: &Path, there: &Path) {
    let [mine, theirs] = [here, there].map(|mount| mount.join("by-turns"));
    std::fs::write(&mine, "first\n").expect("written");
    let get = |path: &Path| {
        let mut value = [0; 20];
        rustix::fs::getxattr(path, "user.colour", &mut value).map(|length| value[..length].to_vec())
    };
    assert_eq!(get(&theirs), Err(Errno::NODATA));
    for (path, other, value) in [(&mine, &theirs, "red"), (&theirs, &mine, "yellow"), (&mine, &theirs, "")] {
        rustix::fs::setxattr(path, "user.colour", value.as_bytes(), XattrFlags::empty()).expect("set");
        assert_eq!(get(other), Ok(value.as_bytes().to_vec()));
    }
    rustix::fs::removexattr(&theirs, "user.colour").expect("removed");
    assert_eq!(get(&mine), Err(Errno::NODATA));

    let modified = |path: &Path| std::fs::metadata(path).and_then(|found| found.modified()).expect("there");
    let (long_ago, writer) = (modified(&theirs) - LIMIT, OpenOptions::new().write(true).open(&mine).expect("opened"));
    writer.set_modified(long_ago).expect("set");
    assert_eq!(modified(&theirs), long_ago);
    writer.write_all_at(b"f", 0).expect("written");
    assert!(modified(&theirs) > long_ago && modified(&theirs) == modified(&mine));
    drop(writer);

    let run = |line: &str, path: &Path| shell(&format!("{line} {}", quote(path)), LIMIT).expect("runs");
    run("setfacl -m u:1234:rw-", &mine);
    assert!(run("getfacl -cnp", &theirs).contains("user:1234:rw-"));
    run("setfacl -b", &theirs);
    assert!(!run("getfacl -cnp", &mine).contains("1234"));

    let direct = |path: &Path| {
        let flags = OFlags::DIRECT.bits().cast_signed();
        OpenOptions::new().read(true).write(true).create(true).truncate(false).custom_flags(flags).open(path)
    };
    let files = [here, there].map(|mount| direct(&mount.join("direct")).expect("opened"));
    for round in 0..20 {
        let (writer, reader) = (&files[round % 2], &files[1 - round % 2]);
        let (block, mut found) = (vec![round as u8; 4096], vec![0xff; 4096]);
        writer.write_all_at(&block, round as u64 / 3 * 4096).expect("written");
        reader.read_exact_at(&mut found, round as u64 / 3 * 4096).expect("read");
        assert!(found == block, "round {round}");
    }

    let mut tail = Told::start(Command::new("tail").args(["-f", "-s", "0.1", "-n", "+1"]).arg(&theirs));
    assert_eq!(tail.answer(), "first");
    let mut log = OpenOptions::new().append(true).open(&mine).expect("opened");
    for line in ["second", "third", "fourth"] {
        log.write_all(format!("{line}\n").as_bytes()).expect("appended");
        assert_eq!(tail.answer(), line, "the other host appends it");
    }
}

#[test]
fn four_hosts_stay_linearizable_while_servers_die() {
    let name = "coherence::four_hosts_stay_linearizable_while_servers_die";
    if !can_mount(name, &["setfacl", "getfacl", "tail"]) {
        return;
    }
    let seed = report::seed();
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let numbers: Vec<usize> = (0..HOSTS).map(|_| cluster.mount().expect("mounted")).collect();
    let mounts: Vec<PathBuf> = numbers.iter().map(|number| cluster.mounted(*number).path().to_path_buf()).collect();
    by_turns(&mounts[0], &mounts[1]);

    let begun = Instant::now();
    let enough = |done: u64| if report::long() { done >= CALLS_LONG } else { begun.elapsed() > AT_WORK };
    let calls = work(&mounts, seed, &AtomicU64::new(0), enough);
    let rate = calls as f64 / begun.elapsed().as_secs_f64();
    note(&format!("four hosts at once: {calls} calls fit into one order, {rate:.0} /s"));

    let (made, over) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let (counts, ends, at) = (made.clone(), over.clone(), mounts.clone());
    let hosts = std::thread::spawn(move || work(&at, seed + 1, &counts, |_| ends.load(Ordering::Relaxed)));
    fail_servers(&mut cluster, &made, || !hosts.is_finished());
    over.store(true, Ordering::Relaxed);
    let calls = hosts.join().expect("the history is linearizable");
    note(&format!("four hosts at once while servers died: {calls} calls fit into one order"));
    numbers.into_iter().for_each(|number| cluster.mounted(number).unmount().expect("unmounts"));
    assert!(cluster.admin(&["fsck"]).expect("clean").contains("clean"));
}
