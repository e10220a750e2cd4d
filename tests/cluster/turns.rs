//! Hosts that are busy in one directory or on one log take turns at its lease. They still see one file system.
//!
//! The simulator counts what the turns save (`tests/simulation/world/run/busy_hosts.rs`).

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_tests::{Cluster, Options, can_mount};

use crate::two_mounts::mounts;

const NAMES: usize = 1500;
const RECORDS: u64 = 3000;
const RECORD_BYTES: u64 = 64;
/// A host rewrites the log's header after this many of its appends.
const HEADER_EVERY: u64 = 150;

fn on_both<T: Send>(work: impl Fn(usize) -> T + Sync) -> [T; 2] {
    std::thread::scope(|scope| {
        let work = &work;
        [0, 1].map(|host| scope.spawn(move || work(host))).map(|thread| thread.join().expect("it succeeds"))
    })
}

fn create(path: &Path) -> bool {
    match File::create_new(path) {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        Err(error) => panic!("{}: {error}", path.display()),
    }
}

#[test]
fn of_two_busy_hosts_exactly_one_creates_each_name() {
    if !can_mount("of_two_busy_hosts_exactly_one_creates_each_name", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mounts = mounts(&mut cluster);
    let won = on_both(|host| {
        let wins = |number: &usize| {
            assert!(create(&mounts[host].join(format!("own-{host}-{number}"))));
            create(&mounts[host].join(format!("common-{number}")))
        };
        (0..NAMES).filter(wins).count()
    });
    assert_eq!(won[0] + won[1], NAMES, "the hosts won {won:?}");
    for mount in &mounts {
        assert_eq!(std::fs::read_dir(mount).expect("listed").count(), 3 * NAMES);
    }
}

#[test]
fn a_host_that_appends_at_full_speed_hides_no_overwrite_and_no_record() {
    if !can_mount("a_host_that_appends_at_full_speed_hides_no_overwrite_and_no_record", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let paths = mounts(&mut cluster).map(|mount| mount.join("log"));
    std::fs::write(&paths[0], [0; RECORD_BYTES as usize]).expect("a header");
    let record = |host: usize, number: u64| format!("{host} {number:061}\n");
    // What each host's calls have returned: its last number in the header, and its appends.
    let (headers, appended) = ([0, 0].map(AtomicU64::new), AtomicU64::new(0));
    on_both(|host| {
        let mut log = OpenOptions::new().append(true).open(&paths[host]).expect("opened");
        let plain = OpenOptions::new().read(true).write(true).open(&paths[host]).expect("opened");
        for number in 1..=RECORDS {
            log.write_all(record(host, number).as_bytes()).expect("appended");
            appended.fetch_add(1, Ordering::SeqCst);
            if !number.is_multiple_of(HEADER_EVERY) {
                continue;
            }
            plain.write_all_at(&number.to_le_bytes(), 8 * host as u64).expect("overwritten");
            headers[host].store(number, Ordering::SeqCst);
            let (least, records) = (headers[1 - host].load(Ordering::SeqCst), appended.load(Ordering::SeqCst));
            let mut other = [0; 8];
            plain.read_exact_at(&mut other, 8 * (1 - host) as u64).expect("read");
            assert!(u64::from_le_bytes(other) >= least, "host {host} has read a header from before {least}");
            plain.read_exact_at(&mut other, records * RECORD_BYTES).expect("every append that has returned is there");
        }
    });
    for path in &paths {
        let log = std::fs::read(path).expect("readable");
        for host in 0..2 {
            let records = log.chunks(RECORD_BYTES as usize).skip(1).filter(|record| record[0] == b'0' + host as u8);
            assert!(records.eq((1..=RECORDS).map(|number| record(host, number).into_bytes())), "host {host}");
        }
        assert_eq!(log.len() as u64, (1 + 2 * RECORDS) * RECORD_BYTES);
    }
}
