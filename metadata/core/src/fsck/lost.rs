//! Reports the files that a metadata restore has marked as lost, each with its volume and one of its paths.

use super::check::{At, Check, get};
use crate::error::Applied;
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::{Key, number_at};
use crate::txn::decode;
use holdfast_store::KeyRange;
use holdfast_types::{InodeId, VolumeId};
use holdfast_wire::lost_tail::FINDING_PREFIX;
use std::collections::{BTreeMap, BTreeSet};

/// The files that are reported with a path. A check keeps no more findings than this.
const NAMED_MAX: usize = 1000;

/// The lost files that wait for their paths, each with the offset from which it is lost and its size.
#[derive(Default)]
pub(super) struct Lost(BTreeMap<At, (u64, u64)>);

/// The directory and name of some inodes of one volume.
type Names = BTreeMap<InodeId, (InodeId, String)>;

impl Lost {
    pub(super) fn look_at(&mut self, check: &mut Check<'_>, at: At, row: &InodeRow) -> Applied<()> {
        let Some(from) = row.lost_from() else { return Ok(()) };
        if self.0.len() == NAMED_MAX {
            self.report(check)?;
        }
        self.0.insert(at, (from, row.size));
        Ok(())
    }

    /// Reports the files that were collected.
    pub(super) fn report(&mut self, check: &mut Check<'_>) -> Applied<()> {
        let files: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
        for of_volume in files.chunk_by(|a, b| a.0.0 == b.0.0) {
            let volume = of_volume[0].0.0;
            let inodes = of_volume.iter().map(|((_, inode), _)| *inode);
            let names = if check.lost_reported < NAMED_MAX { names(check, volume, inodes)? } else { Names::new() };
            let name = check.volumes.get(&volume).map_or_else(|| volume.to_string(), |row| row.record.name.clone());
            for ((_, inode), (from, size)) in of_volume {
                check.lost_reported += 1;
                check.found(format!(
                    "{FINDING_PREFIX}{name}:{}: bytes {from} to {size} were gone when the metadata was restored, and read as EIO; \
                     replace or remove the file, or truncate it to {from} bytes",
                    path(&names, *inode)
                ));
            }
        }
        Ok(())
    }
}

/// Names some files and the directories above them, in two passes over the volume's entries.
fn names(check: &mut Check<'_>, volume: VolumeId, files: impl Iterator<Item = InodeId>) -> Applied<Names> {
    let mut names = find(check, volume, &files.collect())?;
    let mut directories = BTreeSet::new();
    for (parent, _) in names.values() {
        let mut next = Some(*parent);
        while let Some(directory) = next.filter(|next| *next != InodeId::ROOT && directories.insert(*next)) {
            next =
                get::<InodeRow>(check.view, &inode::key(volume, directory)).unwrap_or_default().map(|row| row.parent);
        }
    }
    names.append(&mut find(check, volume, &directories)?);
    Ok(names)
}

fn find(check: &mut Check<'_>, volume: VolumeId, wanted: &BTreeSet<InodeId>) -> Applied<Names> {
    let mut names = Names::new();
    for pair in check.view.range(KeyRange::prefix(Key::of(entry::ENTRY).number(volume.0).done())) {
        if names.len() == wanted.len() || !check.goes_on(0, 1) {
            break;
        }
        let (key, value) = pair?;
        if let Some(row) = decode::<EntryRow>(&key, &value).ok().filter(|row| wanted.contains(&row.inode)) {
            let name = String::from_utf8_lossy(entry::name_in_key(&key)).into_owned();
            names.entry(row.inode).or_insert((InodeId(number_at(&key, 1)), name));
        }
    }
    Ok(names)
}

/// An inode's path, or its number if it has no name.
fn path(names: &Names, inode: InodeId) -> String {
    // The limit ends a cycle of directories, which is a finding of its own.
    let upwards = std::iter::successors(names.get(&inode), |(parent, _)| names.get(parent)).take(names.len());
    let path = upwards.fold(String::new(), |below, (_, name)| format!("/{name}{below}"));
    if path.is_empty() { inode.to_string() } else { path }
}
