//! Lists a directory as it was at a position of the feed, because a subscriber is always behind the tables.
//!
//! Invariant: the answers of one listing together have exactly the entries of that position, whatever changes between
//! them. A name that has not changed by the last answer is in the tables throughout, and that answer adds all others.

use holdfast_types::{FileName, InodeId};
use holdfast_wire::changes::Node;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{DirectoryEntry, NamespaceError, Outcome};
use std::collections::BTreeMap;

/// The most entries that an answer adds. With the longest names, that is about 1 MiB.
const FORMER_MAX: usize = 4096;

/// The next entries after a cookie. `former` has the names that have changed since the position.
pub(super) fn rewind(
    former: &BTreeMap<&FileName, Option<Node>>,
    mut after: u64,
    read: impl Fn(u64) -> Result<Outcome, MetadataError>,
) -> Result<Outcome, MetadataError> {
    if former.values().flatten().count() > FORMER_MAX {
        return Err(MetadataError::Namespace(NamespaceError::Busy));
    }
    loop {
        let (mut entries, end, parent) = match read(after) {
            Ok(Outcome::Directory { entries, end, parent }) => (entries, end, parent),
            Err(MetadataError::Namespace(NamespaceError::Stale)) => (Vec::new(), true, InodeId(0)),
            other => return other,
        };
        after = entries.last().map_or(after, |last| last.cookie);
        entries.retain(|entry| !former.contains_key(&entry.name));
        if end {
            entries.extend(former.iter().filter_map(|(name, node)| {
                let Node { inode, kind } = (*node)?;
                Some(DirectoryEntry { name: (*name).clone(), inode, kind, cookie: 0, attributes: None })
            }));
        }
        // An empty answer would have no cookie to continue after.
        if end || !entries.is_empty() {
            return Ok(Outcome::Directory { entries, end, parent });
        }
    }
}
