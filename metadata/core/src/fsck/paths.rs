//! Finds the paths of inodes. A file does not know its names, so this searches all entries of its volume.

use super::check::get;
use crate::error::Applied;
use crate::logical::Logical;
use crate::replica::describe;
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::{Key, number_at};
use crate::txn::decode;
use holdfast_store::{KeyRange, View};
use holdfast_types::{FileName, InodeId, VolumeId};
use holdfast_wire::admin::FoundPaths;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// An entry's directory and name.
type Place = (InodeId, FileName);
/// One entry of each of some inodes.
type Places = BTreeMap<InodeId, Place>;

/// Searches the `limit` entries that follow `after` in a volume or snapshot.
///
/// # Errors
/// A message if the table cannot be read.
pub fn paths(
    view: &dyn View,
    volume: VolumeId,
    inodes: &[InodeId],
    after: Option<(InodeId, FileName)>,
    limit: usize,
) -> Result<FoundPaths, String> {
    let mut left = limit;
    let goes_on = || {
        left = left.saturating_sub(1);
        left > 0
    };
    let found =
        Logical::new(view).and_then(|view| search(&view, volume, inodes.iter().copied().collect(), after, goes_on));
    found.map_err(|fail| describe(&fail))
}

/// Searches the entries that follow `after`, and asks `goes_on` after each one.
pub(super) fn search(
    view: &dyn View,
    volume: VolumeId,
    wanted: BTreeSet<InodeId>,
    after: Option<Place>,
    goes_on: impl FnMut() -> bool,
) -> Applied<FoundPaths> {
    let mut range = KeyRange::prefix(Key::of(entry::ENTRY).number(volume.0).done());
    if let Some((parent, name)) = after {
        range.start = Bound::Excluded(entry::key(volume, parent, &name).into());
    }
    let (found, next) = scan(view, range, wanted, goes_on)?;
    let directories = directories_above(view, volume, &found)?;
    let paths = found.into_iter().filter_map(|(inode, place)| Some((inode, path(&directories, place)?))).collect();
    Ok(FoundPaths { paths, next })
}

/// The entries of the wanted inodes in a range, and the last entry read if `goes_on` has ended the scan.
fn scan(
    view: &dyn View,
    range: KeyRange,
    mut wanted: BTreeSet<InodeId>,
    mut goes_on: impl FnMut() -> bool,
) -> Applied<(Places, Option<Place>)> {
    let mut found = Places::new();
    for pair in view.range(range) {
        let (key, value) = pair?;
        // A malformed entry is a finding of the check.
        let (Ok(name), Ok(row)) = (FileName::new(entry::name_in_key(&key)), decode::<EntryRow>(&key, &value)) else {
            continue;
        };
        let parent = InodeId(number_at(&key, 1));
        if wanted.remove(&row.inode) {
            found.insert(row.inode, (parent, name.clone()));
        }
        if wanted.is_empty() {
            break;
        }
        if !goes_on() {
            return Ok((found, Some((parent, name))));
        }
    }
    Ok((found, None))
}

/// The entries of all directories above some entries. A directory knows its parent, and each parent is scanned once.
fn directories_above(view: &dyn View, volume: VolumeId, entries: &Places) -> Applied<Places> {
    let mut children: BTreeMap<InodeId, BTreeSet<InodeId>> = BTreeMap::new();
    for &(mut directory, _) in entries.values() {
        while directory != InodeId::ROOT
            && let Ok(Some(row)) = get::<InodeRow>(view, &inode::key(volume, directory))
            && children.entry(row.parent).or_default().insert(directory)
        {
            directory = row.parent;
        }
    }
    let mut places = Places::new();
    for (parent, wanted) in children {
        let range = KeyRange::prefix(Key::of(entry::ENTRY).number(volume.0).number(parent.0).done());
        places.extend(scan(view, range, wanted, || true)?.0);
    }
    Ok(places)
}

/// The path of an entry. `None` if its directory cannot be reached from the root.
fn path(directories: &Places, (mut directory, name): Place) -> Option<Vec<FileName>> {
    let mut path = vec![name];
    while directory != InodeId::ROOT {
        // The limit ends a cycle of directories.
        let (parent, name) = directories.get(&directory).filter(|_| path.len() <= directories.len())?;
        path.push(name.clone());
        directory = *parent;
    }
    path.reverse();
    Some(path)
}
