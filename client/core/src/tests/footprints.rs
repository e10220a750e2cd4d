//! What a mount notes about its lock names.

use super::fake::Service;
use super::world::name;
use crate::recovery::Notes;
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, Mutation, Outcome, RenameMode};

const INODE: InodeId = InodeId::ROOT;

fn sized(size: u64) -> Attributes {
    Attributes { size, ..Service::new().inodes[&INODE].attributes.clone() }
}

fn link(text: &str) -> Mutation {
    Mutation::Link { inode: InodeId(2), parent: INODE, name: name(text) }
}

#[test]
fn a_rename_makes_no_lock_name_but_may_refresh_one() {
    let mut notes = Notes::default();
    notes.lock_names.on_mutation(&link("lock"), &Outcome::Attributes { attributes: sized(0) }, false);
    let mut rename = |from: &str, to: &str, replaced| {
        let mutation = Mutation::Rename {
            from_parent: INODE,
            from_name: name(from),
            to_parent: INODE,
            to_name: name(to),
            mode: RenameMode::Replace,
            open: None,
        };
        notes.lock_names.on_mutation(&mutation, &Outcome::Renamed { moved: sized(0), replaced, orphan: false }, false);
        notes.lock_names.iter().map(|lock| lock.name).collect::<Vec<_>>()
    };
    assert_eq!(rename("index.new", "index", None), [name("lock")]);
    assert_eq!(rename("lock.new", "lock", Some(sized(0))), [name("lock")]);
    assert!(rename("lock", "done", None).is_empty());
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
}
