//! This build takes over the records that a released worker has left in the recovery journal.

use crate::recovery_journal::{Change, JournalRecords, Key, Kind, Value};
use crate::{ClientCore, Config};
use bytes::Bytes;
use holdfast_types::{Instant, ServerId};
use holdfast_wire::codec;
use holdfast_wire::metadata::ClientRecord;

/// Each line has a record's key, message and data. `tests/compat/released_formats.py` says what the mount was doing.
const RELEASE_0_3: &str = include_str!("../../../../tests/compat/fixtures/0.3.0/journal-records.txt");
const RELEASE_0_4: &str = include_str!("../../../../tests/compat/fixtures/0.4.0/journal-records.txt");
const RELEASE_0_5: &str = include_str!("../../../../tests/compat/fixtures/0.5.0/journal-records.txt");

fn unhex(hex: &str) -> Bytes {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn the_journal_records_of_release_0_3_are_taken_over() {
    take_over(RELEASE_0_3);
}

#[test]
fn the_journal_records_of_release_0_4_are_taken_over() {
    take_over(RELEASE_0_4);
}

#[test]
fn the_journal_records_of_release_0_5_are_taken_over() {
    take_over(RELEASE_0_5);
}

fn take_over(released: &str) {
    let mut records = JournalRecords::default();
    for line in released.lines() {
        let mut parts = line.split(' ').map(unhex);
        let key: Key = codec::decode(&parts.next().unwrap()).unwrap();
        let message = parts.next().unwrap();
        records.apply(Change::Put(key, Value { message, data: parts.collect() }));
    }
    for kind in [Kind::Mutation, Kind::Change, Kind::RangeLocks, Kind::WholeLocks, Kind::AsyncOp, Kind::Staged] {
        assert!(records.of(kind).next().is_some(), "no record of {kind:?}");
    }
    assert!(records.session().is_some());
    let unwritten = records.lost();
    let mut pieces = unwritten.iter().flat_map(|file| &file.pieces);
    assert!(pieces.any(|(offset, data)| *offset == 7 && data.starts_with(b"buffered")), "{unwritten:?}");
    let config = Config::new("main", ClientRecord::default(), vec![ServerId(1)], 1);
    ClientCore::successor(config, records, Vec::new(), Instant(0), 1).expect("every record is readable");
}
