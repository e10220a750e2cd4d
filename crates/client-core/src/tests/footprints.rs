//! What a mount notes about the other hosts' additions, and about its lock names.

use super::fake::Service;
use super::world::name;
use crate::recovery::{Moment, Notes};
use holdfast_types::{InodeId, Instant, LogIndex};
use holdfast_wire::namespace::{Attributes, Mutation, Outcome, RenameMode};
use std::time::Duration;

const INODE: InodeId = InodeId::ROOT;

fn sized(size: u64) -> Attributes {
    Attributes { size, ..Service::new().inodes[&INODE].attributes.clone() }
}

fn at(seconds: u64) -> Moment {
    Moment { now: Instant(0) + Duration::from_secs(seconds), is_in_touch: true }
}

fn link(text: &str) -> Mutation {
    Mutation::Link { inode: InodeId(2), parent: INODE, name: name(text) }
}

#[test]
fn a_log_is_shared_only_while_other_hosts_append_in_between() {
    let mut notes = Notes::default();
    let mut append = |start, age, moment| {
        notes.company.on_append(&sized(start), start, start + 1, Duration::from_secs(age), moment);
        notes.company.is_shared(INODE)
    };
    assert_eq!([5, 6, 8, 10].map(|start| append(start, 0, at(10))), [false, false, false, true]);
    assert!(append(11, 12, Moment { is_in_touch: false, ..at(22) }), "it has woken, and knows of no fence yet");
    assert!(!append(13, 12, at(22)), "the other host's last record is old");
}

#[test]
fn a_directory_is_shared_only_if_it_grows_by_more_than_the_own_names() {
    let mut notes = Notes::default();
    let mut create = |size, moment: Moment| {
        notes.company.on_mutation(&link("new"), moment);
        notes.company.on_directory(&sized(size), LogIndex(size), moment.now);
        notes.company.is_shared(INODE)
    };
    assert_eq!([50, 51, 52, 55].map(|size| create(size, at(10))), [false, false, false, true]);
    assert!(!create(60, at(20)), "the other host may have stopped long ago");
}

#[test]
fn a_rename_takes_a_lock_and_the_rename_back_releases_it() {
    let mut notes = Notes::default();
    let mut rename = |from: &str, to: &str| {
        let mutation = Mutation::Rename {
            from_parent: INODE,
            from_name: name(from),
            to_parent: INODE,
            to_name: name(to),
            mode: RenameMode::Replace,
            open: None,
        };
        notes.lock_names.on_mutation(
            &mutation,
            &Outcome::Renamed { moved: sized(0), replaced: None, orphan: false },
            false,
        );
        notes.lock_names.iter().map(|lock| lock.name).collect::<Vec<_>>()
    };
    assert_eq!(rename("token", "lock"), [name("lock")]);
    assert!(rename("lock", "token").is_empty());
}

#[test]
fn a_mount_with_too_many_lock_names_keeps_the_first_and_the_latest() {
    let mut notes = Notes::default();
    let outcome = Outcome::Attributes { attributes: sized(0) };
    for number in 0..4000 {
        notes.lock_names.on_mutation(&link(&number.to_string()), &outcome, false);
    }
    let has = |text: &str| notes.lock_names.iter().any(|lock| lock.name == name(text));
    assert_eq!(["0", "1500", "3999"].map(has), [true, false, true]);
    assert!(!notes.lock_names.is_complete());
}
