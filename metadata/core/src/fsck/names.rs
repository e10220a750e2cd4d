//! Checks that every inode has the right names, without keeping a count per inode.
//!
//! Each entry adds a hash of its target to a bucket, and each inode subtracts the same hash once per expected name.
//! Only the inodes in a bucket with a nonzero sum are then counted individually.

use super::check::{At, Check};
use crate::error::Applied;
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::number_at;
use holdfast_store::KeyRange;
use holdfast_types::prng::mix;
use holdfast_types::{InodeId, VolumeId};
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;

/// The number of sums: half a MiB in total, with few inodes per bucket.
const BUCKETS: usize = 1 << 16;
/// Maximum inodes counted individually at once, which bounds memory to about 100 MiB however much is wrong.
const INODES_AT_A_TIME: u64 = 1 << 20;

/// Names counted against inodes.
pub(super) struct Names {
    sums: Vec<u64>,
    inodes: u64,
}

fn bucket(at: At) -> usize {
    let (volume, inode) = at;
    (mix(mix(volume.0) ^ inode.0) % BUCKETS as u64) as usize
}

/// The hash that one name of an inode contributes.
fn number(at: At, kind: FileKind, parent: InodeId) -> u64 {
    let (volume, inode) = at;
    // Only a directory records its parent.
    let parent = if kind == FileKind::Directory { parent.0 } else { 0 };
    mix(mix(mix(mix(volume.0) ^ inode.0) ^ kind as u64) ^ parent)
}

/// The number of entries that should name an inode.
fn names_wanted(at: At, row: &InodeRow) -> u32 {
    match row.kind {
        FileKind::Directory => u32::from(row.links > 0 && at.1 != InodeId::ROOT),
        _ => row.links,
    }
}

impl Names {
    pub(super) fn new() -> Self {
        Self { sums: vec![0; BUCKETS], inodes: 0 }
    }

    /// A name was seen.
    pub(super) fn named(&mut self, volume: VolumeId, parent: InodeId, row: &EntryRow) {
        let at = (volume, row.inode);
        let sum = &mut self.sums[bucket(at)];
        *sum = sum.wrapping_add(number(at, row.kind, parent));
    }

    /// An inode was seen.
    pub(super) fn exists(&mut self, at: At, row: &InodeRow) {
        self.inodes += 1;
        let sum = &mut self.sums[bucket(at)];
        let each = number(at, row.kind, row.parent);
        *sum = sum.wrapping_sub(each.wrapping_mul(u64::from(names_wanted(at, row))));
    }
}

/// Reports the inodes whose names do not match.
pub(super) fn find(check: &mut Check<'_>, names: &Names) -> Applied<()> {
    let wrong: Vec<usize> = (0..BUCKETS).filter(|bucket| names.sums[*bucket] != 0).collect();
    let in_a_bucket = names.inodes / BUCKETS as u64 + 1;
    for some in wrong.chunks((INODES_AT_A_TIME / in_a_bucket).max(1) as usize) {
        let mut wanted = vec![false; BUCKETS];
        for bucket in some.iter() {
            wanted[*bucket] = true;
        }
        count(check, &wanted)?;
        if check.stopped {
            break;
        }
    }
    Ok(())
}

/// Counts the names of the inodes of some buckets.
fn count(check: &mut Check<'_>, wanted: &[bool]) -> Applied<()> {
    let view = check.view;
    let mut counted: BTreeMap<At, (FileKind, u32, InodeId, u32)> = BTreeMap::new();
    for pair in view.range(KeyRange::prefix(vec![inode::INODE])) {
        let (key, value) = pair?;
        let at = (VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1)));
        // Undecodable rows were already reported.
        if wanted[bucket(at)]
            && !check.dropped.contains(&at.0)
            && let Ok(row) = crate::txn::decode::<InodeRow>(&key, &value)
        {
            counted.insert(at, (row.kind, names_wanted(at, &row), row.parent, 0));
        }
        if !check.goes_on(0, 1) {
            return Ok(());
        }
    }
    for pair in view.range(KeyRange::prefix(vec![entry::ENTRY])) {
        let (key, value) = pair?;
        let volume = VolumeId(number_at(&key, 0));
        let parent = InodeId(number_at(&key, 1));
        let Ok(row) = crate::txn::decode::<EntryRow>(&key, &value) else { continue };
        let at = (volume, row.inode);
        if wanted[bucket(at)] && !check.dropped.contains(&volume) {
            let name = entry::name_in_key(&key).escape_ascii();
            match counted.get_mut(&at) {
                None => check.found(format!("{volume}/{parent}: \"{name}\" names {}, which is missing", row.inode)),
                Some((kind, _, _, seen)) if *kind != row.kind => {
                    *seen += 1;
                    check.found(format!(
                        "{volume}/{parent}: \"{name}\" has a different file type than inode {}",
                        row.inode
                    ));
                }
                Some((FileKind::Directory, _, known, seen)) if *known != parent => {
                    *seen += 1;
                    check.found(format!("{volume}: {} does not point to its parent {parent}", row.inode));
                }
                Some((.., seen)) => *seen += 1,
            }
        }
        if !check.goes_on(0, 1) {
            return Ok(());
        }
    }
    for ((volume, number), (_, wanted, _, seen)) in counted {
        if wanted != seen {
            check.found(format!("{volume}/{number}: has {seen} names and should have {wanted}"));
        }
    }
    Ok(())
}
