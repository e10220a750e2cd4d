//! The kernel's page cache on a shared volume: kept while no host writes, and invalidated after a write.

use anyhow::ensure;
use holdfast_tests::{Cluster, Ended, Options, Told, can_mount, until};
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// Prints the start of a file as a mapping shows it or `sendfile` sends it. Neither revalidates with the mount.
const MAPPER: &str = "
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDONLY)
mapped, (out, into) = mmap.mmap(file, 3, prot=mmap.PROT_READ), os.pipe()
for line in sys.stdin:
    print((mapped[:3] if line == 'mapped\\n' else os.read(out, os.sendfile(into, file, 0, 3))).decode(), flush=True)
";

/// Two mounts; the first one reads.
struct Hosts {
    cluster: Cluster,
    mounts: [usize; 2],
}

impl Hosts {
    fn new() -> Self {
        let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
        let mounts = [(); 2].map(|()| cluster.mount().expect("mounted"));
        Self { cluster, mounts }
    }

    /// Writes a file on the second host and caches its start in the first host's kernel. Returns the file, opened on
    /// the first host, and its paths.
    fn warm(&mut self, name: &str, content: &[u8]) -> (File, [PathBuf; 2]) {
        let [here, there] = self.mounts.map(|mount| self.cluster.mounted(mount).path().join(name));
        std::fs::write(&there, content).expect("written");
        let read = || File::open(&here).and_then(|file| file.read_at(&mut [0; 100], 0).map(|_| file));
        let mount = self.cluster.mounted(self.mounts[0]);
        let file = until("a read from the page cache", LIMIT, || {
            read()?;
            let (before, file) = (mount.calls("read")?, read()?);
            ensure!(mount.calls("read")? == before, "the kernel sent a read request");
            Ok(file)
        });
        (file.expect("its pages are kept"), [here, there])
    }
}

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; 1 << 16];
    let count = file.read_at(&mut bytes, 0).expect("read");
    bytes[..count].to_vec()
}

fn reads_follow_at_once(hosts: &mut Hosts) {
    let (mut held, [_, there]) = hosts.warm("read", &[1; 10_000]);
    let writer = File::options().write(true).open(there).expect("opened");
    let mtime = writer.metadata().and_then(|found| found.modified()).expect("told");
    let mut expected = vec![1; 10_000];
    for round in 2..80 {
        let length = [expected.len(), expected.len() + 3000, expected.len() - 2900][usize::from(round) % 3];
        expected = vec![round; length];
        writer.write_all_at(&expected, 0).and_then(|()| writer.set_len(length as u64)).expect("written");
        // The kernel itself only compares size and time.
        writer.set_modified(mtime).expect("set");
        if round % 2 == 0 {
            assert_eq!(held.seek(SeekFrom::End(0)).expect("its end"), length as u64, "round {round}");
        }
        assert!(content(&held) == expected, "round {round}");
    }
}

/// Concurrent readers make the kernel ignore each other's attributes.
fn readers_of_one_host_follow_a_log(hosts: &mut Hosts) {
    let (held, [_, there]) = hosts.warm("log", &[1; 100]);
    let writer = File::options().write(true).open(there).expect("opened");
    let (written, over) = (AtomicU64::new(100), AtomicBool::new(false));
    let follow = || {
        while !over.load(Ordering::SeqCst) {
            let (least, found) = (written.load(Ordering::SeqCst), content(&held));
            assert!(found.len() as u64 >= least, "{} bytes of {least}", found.len());
            assert_eq!(
                found.iter().position(|byte| *byte != 1),
                None,
                "data that no host wrote; {least} of {}",
                found.len()
            );
        }
    };
    std::thread::scope(|scope| {
        let _ended = Ended(&over);
        (0..3).for_each(|_| drop(scope.spawn(follow)));
        for record in 1..100 {
            writer.write_all_at(&[1; 100], record * 100).expect("written");
            written.fetch_add(100, Ordering::SeqCst);
        }
    });
}

fn readers_of_one_host_follow_overwrites_and_truncations(hosts: &mut Hosts) {
    const ROUNDS: u64 = 60;
    let length = |round: u64| (ROUNDS - round / 2) * 100;
    let (held, [_, there]) = hosts.warm("cut", &vec![1; length(1) as usize]);
    let writer = File::options().write(true).open(there).expect("opened");
    let (done, over) = (AtomicU64::new(1), AtomicBool::new(false));
    let follow = || {
        while !over.load(Ordering::SeqCst) {
            let (round, found) = (done.load(Ordering::SeqCst), content(&held));
            assert!(found.len() as u64 <= length(round), "{} bytes after round {round}", found.len());
            assert!(u64::from(found[0]) >= (round - 1) | 1, "{} after round {round}", found[0]);
        }
    };
    std::thread::scope(|scope| {
        let _ended = Ended(&over);
        (0..3).for_each(|_| drop(scope.spawn(follow)));
        for round in 2..ROUNDS {
            let changed =
                if round % 2 == 0 { writer.set_len(length(round)) } else { writer.write_all_at(&[round as u8], 0) };
            changed.expect("changed");
            done.store(round, Ordering::SeqCst);
        }
    });
}

fn mappings_and_sendfile_follow_soon(hosts: &mut Hosts) {
    let (_held, [here, there]) = hosts.warm("mapped", b"one");
    let mut mapper = Told::new(MAPPER, &here);
    assert_eq!(mapper.ask("mapped"), "one");
    let writer = File::options().write(true).open(there).expect("opened");
    for (way, text) in [("mapped", "two"), ("sent", "six"), ("mapped", "ten")] {
        writer.write_all_at(text.as_bytes(), 0).expect("written");
        let shows = || if mapper.ask(way) == text { Ok(()) } else { anyhow::bail!("not {text}") };
        until(way, LIMIT, shows).expect("the stale page is invalidated");
    }
}

#[test]
fn pages_are_kept_until_another_host_writes() {
    if can_mount("page_cache::pages_are_kept_until_another_host_writes", &["python3"]) {
        let mut hosts = Hosts::new();
        reads_follow_at_once(&mut hosts);
        readers_of_one_host_follow_a_log(&mut hosts);
        readers_of_one_host_follow_overwrites_and_truncations(&mut hosts);
        mappings_and_sendfile_follow_soon(&mut hosts);
    }
}

#[test]
fn a_cached_open_survives_a_remote_unlink() {
    if !can_mount("page_cache::a_cached_open_survives_a_remote_unlink", &[]) {
        return;
    }
    let mut hosts = Hosts::new();
    let (first, [here, there]) = hosts.warm("f", &vec![7; 6 << 20]);
    drop(first);
    let inodes = || rustix::fs::statvfs(there.with_file_name("")).map(|shown| shown.f_files - shown.f_ffree);
    until("the cluster knows of no opener", LIMIT, || {
        let said = hosts.cluster.admin(&["leases", "--json", "main:f"])?;
        ensure!(!said.contains("\"open\""), "{said}");
        Ok(())
    })
    .expect("closed");
    let held = File::open(&here).expect("opened");
    std::fs::remove_file(&there).expect("removed");
    assert!(!here.exists());
    assert_eq!(inodes(), Ok(2), "the file is cached, besides the root");
    let mut end = [0; 100];
    held.read_exact_at(&mut end, 5 << 20).expect("data that no host has read yet");
    assert_eq!(end, [7; 100]);
    drop(held);
    until("it goes", LIMIT, || if inodes()? == 1 { Ok(()) } else { anyhow::bail!("kept") })
        .expect("the file is freed with its last reader");
}
