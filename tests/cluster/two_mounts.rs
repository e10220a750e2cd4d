//! Two mounts of one volume see one file system: after a call returns on one, a later call on the other sees its
//! effect.
//!
//! A checker runs random operations, each on a random mount, and compares every result with an in-memory model.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use holdfast_tests::{Cluster, Options, can_mount, note};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;

/// A small random generator, so that a failure can be reproduced from its seed.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % sides
    }
}

/// What the folder must hold.
type Model = BTreeMap<String, Vec<u8>>;

const FILE_BYTES_MAX: usize = 200_000;

/// One random operation on the mount `at`, compared with the model.
fn step(at: &Path, model: &mut Model, dice: &mut Dice) -> String {
    let name = format!("f{}", dice.roll(6));
    let path = at.join(&name);
    let known = model.get(&name).cloned();
    match dice.roll(10) {
        0 => {
            let made = OpenOptions::new().write(true).create_new(true).open(&path).map(drop);
            assert_eq!(made.is_ok(), known.is_none(), "create {name}: {made:?}");
            model.entry(name.clone()).or_default();
            format!("create {name}")
        }
        1 | 2 => write_somewhere(&path, &name, known, model, dice),
        3 => {
            let Some(mut bytes) = known else { return format!("no append to {name}") };
            let more = vec![dice.roll(256) as u8; dice.roll(5_000) as usize + 1];
            OpenOptions::new().append(true).open(&path).and_then(|mut file| file.write_all(&more)).expect("append");
            bytes.extend_from_slice(&more);
            model.insert(name.clone(), bytes);
            format!("append {} to {name}", more.len())
        }
        4 => {
            let Some(mut bytes) = known else { return format!("no truncate of {name}") };
            let length = dice.roll(FILE_BYTES_MAX as u64) as usize;
            OpenOptions::new().write(true).open(&path).and_then(|file| file.set_len(length as u64)).expect("truncate");
            bytes.resize(length, 0);
            model.insert(name.clone(), bytes);
            format!("truncate {name} to {length}")
        }
        5 => {
            let gone = std::fs::remove_file(&path);
            assert_eq!(gone.is_ok(), model.remove(&name).is_some(), "unlink {name}: {gone:?}");
            format!("unlink {name}")
        }
        6 => {
            let to = format!("f{}", dice.roll(6));
            let moved = std::fs::rename(&path, at.join(&to));
            assert_eq!(moved.is_ok(), known.is_some(), "rename {name} to {to}: {moved:?}");
            if let Some(bytes) = model.remove(&name) {
                model.insert(to.clone(), bytes);
            }
            format!("rename {name} to {to}")
        }
        7 => {
            let mut listed: Vec<String> = std::fs::read_dir(at)
                .expect("list")
                .map(|entry| entry.expect("entry").file_name().to_string_lossy().into_owned())
                .collect();
            listed.sort();
            assert_eq!(listed, model.keys().cloned().collect::<Vec<_>>(), "list");
            "list".to_string()
        }
        8 => {
            let length = std::fs::metadata(&path).map(|meta| meta.len() as usize).ok();
            assert_eq!(length, known.map(|bytes| bytes.len()), "stat {name}");
            format!("stat {name}")
        }
        _ => {
            match (std::fs::read(&path), known) {
                (Ok(got), Some(bytes)) => assert!(got == bytes, "read {name}: {}", difference(&got, &bytes)),
                (Err(error), None) if error.kind() == ErrorKind::NotFound => {}
                (got, known) => {
                    panic!("read {name}: {:?} but the model has {:?}", got.map(|b| b.len()), known.map(|b| b.len()))
                }
            }
            format!("read {name}")
        }
    }
}

fn write_somewhere(path: &Path, name: &str, known: Option<Vec<u8>>, model: &mut Model, dice: &mut Dice) -> String {
    let Some(mut bytes) = known else { return format!("no write to {name}") };
    let offset = dice.roll(FILE_BYTES_MAX as u64 / 2) as usize;
    let content = vec![dice.roll(256) as u8; dice.roll(60_000) as usize + 1];
    OpenOptions::new()
        .write(true)
        .open(path)
        .and_then(|file| file.write_all_at(&content, offset as u64))
        .expect("write");
    if bytes.len() < offset + content.len() {
        bytes.resize(offset + content.len(), 0);
    }
    bytes[offset..offset + content.len()].copy_from_slice(&content);
    model.insert(name.to_string(), bytes);
    format!("write {} at {offset} of {name}", content.len())
}

fn difference(got: &[u8], want: &[u8]) -> String {
    let at = got.iter().zip(want).position(|(a, b)| a != b);
    format!("{} bytes instead of {}, first difference at {at:?}", got.len(), want.len())
}

/// Runs `count` operations, each on a random one of `mounts`.
fn play(mounts: &[PathBuf], model: &mut Model, seed: u64, count: u32) {
    let mut dice = Dice(seed);
    let mut history: Vec<String> = Vec::new();
    for _ in 0..count {
        let which = dice.roll(mounts.len() as u64) as usize;
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| step(&mounts[which], model, &mut dice)));
        match outcome {
            Ok(said) => history.push(format!("mount {which}: {said}")),
            Err(panic) => {
                println!(
                    "seed {seed}, mount {which}, operation {}; before it:\n  {}",
                    history.len(),
                    history[history.len().saturating_sub(30)..].join("\n  ")
                );
                std::panic::resume_unwind(panic);
            }
        }
    }
}

pub(crate) fn mounts(cluster: &mut Cluster) -> [PathBuf; 2] {
    [(); 2].map(|()| {
        let number = cluster.mount().expect("mounted");
        cluster.mounted(number).path().to_path_buf()
    })
}

#[test]
fn two_mounts_see_one_file_system() {
    if !can_mount("two_mounts_see_one_file_system", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let first = cluster.mount().expect("mounted");
    let at = cluster.mounted(first).path().join("shared");
    std::fs::create_dir(&at).expect("made");
    let mut model = Model::new();
    // The first mount has the volume lease and caches freely. Nothing is synced when the second one arrives.
    play(std::slice::from_ref(&at), &mut model, 11, 400);
    let cached = File::create(at.join("f0")).and_then(|mut file| file.write_all(&[3; 100_000]));
    cached.expect("written into the cache");
    model.insert("f0".to_string(), vec![3; 100_000]);

    let second = cluster.mount().expect("admitted once the first has flushed");
    let other = cluster.mounted(second).path().join("shared");
    let both = [at.clone(), other.clone()];
    assert!(std::fs::read(other.join("f0")).expect("seen at once") == vec![3; 100_000], "what the first had cached");
    let count = if holdfast_tests::report::long() { 150_000 } else { 1_500 };
    play(&both, &mut model, 12, count);

    // The remaining mount may cache again, and sees all changes.
    cluster.mounted(second).unmount().expect("unmounted");
    play(std::slice::from_ref(&at), &mut model, 13, 400);
    cluster.mounted(second).restart().expect("mounted again");
    play(&both, &mut model, 14, count / 3);
    note(&format!("two mounts: {} operations on both agreed with the model", count + count / 3));
}

/// Records that each host appends to a log: enough for it to grow into a second chunk.
const RECORDS: u32 = 1_000;
const RECORDS_LONG: u32 = 100_000;

/// A record: its writer, its number, and derived bytes, from a few bytes to several blocks long.
fn record(who: u8, number: u32) -> Vec<u8> {
    let mut prng = Prng::new(u64::from(who) << 32 | u64::from(number));
    let length = if prng.chance(1, 5) { prng.between(4_000, 20_000) } else { prng.between(0, 600) };
    let mut record = vec![who];
    record.extend(number.to_le_bytes());
    let begins = record.len();
    record.resize(begins + length as usize, 0);
    prng.fill(&mut record[begins..]);
    record
}

/// Counts each host's records in a log. The log must hold nothing else, and each record must be whole, unique and in
/// order.
fn records_in(log: &[u8]) -> [u32; 2] {
    let (mut next, mut at) = ([0, 0], 0);
    while let Some((who, rest)) = log[at..].split_first() {
        let host = usize::from(*who);
        assert!(host < 2 && rest.len() >= 4, "no record begins at {at}, after {next:?}");
        let number = u32::from_le_bytes(rest[..4].try_into().expect("four bytes"));
        assert_eq!(number, next[host], "of host {host}, at {at}");
        let expected = record(*who, number);
        assert!(log[at..].starts_with(&expected), "record {number} of host {host} is torn, at {at}");
        next[host] += 1;
        at += expected.len();
    }
    next
}

#[test]
fn appends_from_two_mounts_never_overwrite_each_other() {
    if !can_mount("appends_from_two_mounts_never_overwrite_each_other", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mounts = mounts(&mut cluster);
    let records = if holdfast_tests::report::long() { RECORDS_LONG } else { RECORDS };
    let begun = Instant::now();
    let append = |who: u8| {
        let path = mounts[usize::from(who)].join("log");
        move || {
            let mut file = OpenOptions::new().append(true).create(true).open(path).expect("opened");
            for number in 0..records {
                let record = record(who, number);
                // One call per record: a record written in pieces may be interleaved with others.
                assert_eq!(file.write(&record).expect("appended"), record.len());
            }
            records
        }
    };
    let writers = [0, 1].map(|who| std::thread::spawn(append(who)));
    let written = writers.map(|writer| writer.join().expect("wrote everything"));
    let (all, took) = (written[0] + written[1], begun.elapsed().as_secs_f64());
    for mount in &mounts {
        let log = std::fs::read(mount.join("log")).expect("readable");
        assert_eq!(records_in(&log), written, "through {}", mount.display());
        assert!(log.len() as u64 > CHUNK_BYTES, "no record crossed the end of a chunk");
    }
    note(&format!("two hosts appended {all} records to one log: {:.0} /s", f64::from(all) / took));
}

#[test]
fn fallocate_keeps_what_another_mount_appends() {
    if !can_mount("fallocate_keeps_what_another_mount_appends", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let paths = mounts(&mut cluster).map(|mount| mount.join("log"));
    let extended = File::create(&paths[0]).expect("created");
    let mut log = OpenOptions::new().append(true).open(&paths[1]).expect("opened");
    let appender = std::thread::spawn(move || (0..300).for_each(|_| log.write_all(&[7; 128]).expect("appended")));
    while !appender.is_finished() {
        let end = extended.metadata().expect("its size").len() + 16;
        rustix::fs::fallocate(&extended, rustix::fs::FallocateFlags::empty(), 0, end).expect("extended");
    }
    appender.join().expect("wrote everything");
    let content = std::fs::read(&paths[0]).expect("readable");
    assert_eq!(content.iter().filter(|byte| **byte == 7).count(), 300 * 128);
}

#[test]
fn mapped_pages_are_coherent_after_msync_and_remap() {
    if !can_mount("two_mounts::mapped_pages_are_coherent_after_msync_and_remap", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mounts = mounts(&mut cluster).map(|mount| mount.join("f"));
    std::fs::write(&mounts[0], vec![b'.'; 3 * 4096]).expect("written");
    // Both hosts map every page before either writes. What an old mapping shows of the other host's pages is
    // unspecified.
    let script = "
import mmap, os, sys
paths = sys.argv[1:3]
def new(path):
    fd = os.open(path, os.O_RDWR)
    try: return mmap.mmap(fd, 3 * 4096)
    finally: os.close(fd)
old = [new(path) for path in paths]
assert all(mapped[at] == ord('.') for mapped in old for at in (0, 4096, 8192))
for round in range(20):
    for me, text in ((0, b'first'), (1, b'second')):
        said = text + b' %d' % round
        mine = new(paths[me])
        mine[me * 4096 : me * 4096 + len(said)] = said
        mine.flush()
        theirs = new(paths[1 - me])
        assert theirs[me * 4096 : me * 4096 + len(said)] == said, (round, me, theirs[me * 4096 : me * 4096 + 20])
        with open(paths[1 - me], 'rb') as file:
            assert file.read()[me * 4096 :].startswith(said), 'read(2) sees it as well'
assert new(paths[0])[8192:] == b'.' * 4096
";
    let mut command = std::process::Command::new("python3");
    let output = command.args(["-I", "-c", script]).args(&mounts).output().expect("python runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn sendfile_sees_remote_writes_after_fstat_or_open() {
    if !can_mount("two_mounts::sendfile_sees_remote_writes_after_fstat_or_open", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let [here, there] = mounts(&mut cluster).map(|mount| mount.join("f"));
    let sent = |file: &File| {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        rustix::fs::sendfile(writer, file, Some(&mut 0), 100).expect("sent");
        std::io::read_to_string(reader).expect("text")
    };
    let writer = File::create(there).expect("made");
    let held = File::open(&here).expect("opened");
    for (first, second) in [("one", "two"), ("six", "longer")] {
        writer.write_all_at(first.as_bytes(), 0).expect("written");
        assert_eq!(sent(&File::open(&here).expect("opened")), first);
        writer.write_all_at(second.as_bytes(), 0).expect("written");
        held.metadata().expect("looked at");
        assert_eq!(sent(&held), second);
    }
}
