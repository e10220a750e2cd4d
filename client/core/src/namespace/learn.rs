//! Updates the name cache from the outcome of a request that held at a log index.

use super::attributes::{PROVISIONAL, ParentChange};
use super::cache::NameCache;
use super::directory::{Found, Target};
use bytes::Bytes;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::acl::{self, Acl};
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, NewNode, Outcome, Query, RenameMode};
use holdfast_wire::open::XATTR_PREFIX;

/// `unleased`: nothing is cached of these inodes.
pub(crate) fn query(names: &mut NameCache, query: &Query, outcome: &Outcome, at: LogIndex, unleased: &[InodeId]) {
    let keeps = |inode: &InodeId| !unleased.contains(inode);
    match (query, outcome) {
        (Query::ReadDirectory { inode, after, .. }, Outcome::Directory { entries, end, .. }) if unleased.is_empty() => {
            names.put_listing(*inode, *after, entries, *end, at);
        }
        (Query::ReadDirectory { inode, after, .. }, Outcome::Directory { entries, end, .. }) => {
            let mut entries = entries.clone();
            for entry in entries.iter_mut().filter(|entry| !keeps(&entry.inode)) {
                entry.attributes = None;
            }
            if keeps(inode) {
                names.put_listing(*inode, *after, &entries, *end, at);
            } else {
                for child in entries.iter().flat_map(|entry| &entry.attributes) {
                    names.put_attributes(child, at);
                }
            }
        }
        (Query::ReadLink { inode }, Outcome::Bytes(target)) => names.put_target(*inode, target),
        (Query::GetXattr { inode, name }, Outcome::Bytes(value)) if !name.starts_with(XATTR_PREFIX) && keeps(inode) => {
            names.put_xattr(*inode, name, Some(value.clone()), at);
        }
        (query, Outcome::Entry { attributes } | Outcome::Attributes { attributes }) => {
            if keeps(&attributes.inode) {
                names.put_attributes(attributes, at);
            }
            if let Query::Lookup { parent, name } = query
                && keeps(parent)
            {
                names.put_entry(*parent, name, target(attributes), at);
            }
        }
        _ => {}
    }
}

pub(crate) fn refusal(names: &mut NameCache, query: &Query, error: NamespaceError, at: LogIndex) {
    match (query, error) {
        (Query::Lookup { parent, name }, NamespaceError::NotFound) => names.put_entry(*parent, name, None, at),
        (Query::GetXattr { inode, name }, NamespaceError::NoAttribute) if !name.starts_with(XATTR_PREFIX) => {
            names.put_xattr(*inode, name, None, at);
        }
        _ => {}
    }
}

pub(crate) fn mutation(names: &mut NameCache, mutation: &Mutation, outcome: &Outcome, at: LogIndex) {
    match (mutation, outcome) {
        (Mutation::Create { parent, name, node, .. }, Outcome::Created { attributes, new, inherited, .. }) => {
            if *new {
                created(names, *parent, node, attributes, *inherited, at);
            } else {
                names.put_attributes(attributes, at);
            }
            names.put_entry(*parent, name, target(attributes), at);
            if *new {
                names.change_parent(*parent, entry_change(1, attributes), at);
            }
        }
        (Mutation::CreateUnnamed { .. }, Outcome::Created { attributes, inherited, .. }) => {
            names.put_new(attributes, None, !inherited, at);
        }
        (Mutation::SetAcl { inode, default, value, .. }, Outcome::Attributes { attributes }) => {
            let stored = value.as_ref().filter(|value| *default || !Acl::parse(value).is_some_and(|a| a.is_minimal()));
            names.put_xattr(*inode, &Bytes::from_static(acl::attribute(*default)), stored.cloned(), at);
            names.put_attributes(attributes, at);
        }
        (
            Mutation::SetAttributes { inode, set } | Mutation::Resize { inode, set, .. },
            Outcome::Attributes { attributes },
        ) => {
            if set.mode.is_some() {
                names.follow_mode(*inode, attributes.mode, at);
            }
            names.put_attributes(attributes, at);
        }
        (Mutation::Link { parent, name, .. }, Outcome::Attributes { attributes }) => {
            names.put_attributes(attributes, at);
            names.put_entry(*parent, name, target(attributes), at);
            names.change_parent(*parent, entry_change(1, attributes), at);
        }
        (
            Mutation::Unlink { parent, name, .. }
            | Mutation::RemoveDirectory { parent, name }
            | Mutation::RemoveFoundDirectory { parent, name, .. },
            Outcome::Removed { attributes, orphan },
        ) => {
            names.put_entry(*parent, name, None, at);
            names.change_parent(*parent, entry_change(-1, attributes), at);
            unlinked(names, attributes, *orphan, at);
        }
        (Mutation::Rename { from_parent, .. }, Outcome::Renamed { .. }) => {
            renamed(names, mutation, outcome, at);
            if mutation.leaves_whiteout() {
                // The reply does not describe the whiteout, so the directory must be read again.
                names.remove(*from_parent);
            }
        }
        (Mutation::SetAccessTimes { times }, Outcome::Done) => {
            for time in times.iter() {
                names.accessed(time, at);
            }
        }
        (
            Mutation::SetXattr { inode, name, .. } | Mutation::RemoveXattr { inode, name },
            Outcome::Done | Outcome::Attributes { .. },
        ) => {
            if !name.starts_with(XATTR_PREFIX) {
                let value = if let Mutation::SetXattr { value, .. } = mutation { Some(value.clone()) } else { None };
                names.put_xattr(*inode, name, value, at);
            }
            // Only a prediction has the new ctime.
            match outcome.attributes().next() {
                Some(attributes) => names.put_attributes(attributes, at),
                None => names.forget_attributes(*inode, at),
            }
        }
        (
            _,
            Outcome::Attributes { .. }
            | Outcome::Counted { .. }
            | Outcome::Turn { .. }
            | Outcome::FileTaken { .. }
            | Outcome::SizesCommitted(_),
        ) => {
            for attributes in outcome.attributes() {
                names.put_attributes(attributes, at);
            }
        }
        _ => {}
    }
}

/// Adds a new inode. Its inherited ACLs are known if it was predicted, because no other change can have come between.
fn created(
    names: &mut NameCache,
    parent: InodeId,
    node: &NewNode,
    attributes: &Attributes,
    has_inherited: bool,
    at: LogIndex,
) {
    let default_name = Bytes::from_static(acl::DEFAULT);
    let default = if has_inherited && at >= PROVISIONAL { names.xattr(parent, &default_name).flatten() } else { None };
    let default = default.and_then(|value| Acl::parse(&value));
    let link = if let NewNode::Symlink(link) = node { Some(link) } else { None };
    names.put_new(attributes, link, !has_inherited || default.is_some(), at);
    let Some(default) = default else { return };
    if attributes.kind == FileKind::Directory {
        names.put_xattr(attributes.inode, &default_name, Some(default.bytes()), at);
    }
    if !default.is_minimal() {
        let access = default.with_mode(attributes.mode).bytes();
        names.put_xattr(attributes.inode, &Bytes::from_static(acl::ACCESS), Some(access), at);
    }
}

fn unlinked(names: &mut NameCache, attributes: &Attributes, orphan: bool, at: LogIndex) {
    if attributes.kind != FileKind::Directory && (attributes.links > 0 || orphan) {
        names.put_attributes(attributes, at);
    } else {
        names.forget(attributes.inode, at);
    }
}

fn renamed(names: &mut NameCache, mutation: &Mutation, outcome: &Outcome, at: LogIndex) {
    let Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, .. } = mutation else { return };
    let Outcome::Renamed { moved, replaced, orphan } = outcome else { return };
    names.put_attributes(moved, at);
    if (from_parent, from_name) == (to_parent, to_name) {
        return;
    }
    if replaced.is_none() && moved.links > 1 && moved.kind != FileKind::Directory {
        // Renaming between two links of one inode does nothing, and the answer looks as if the target was free.
        match names.entry(*to_parent, to_name) {
            Found::Present(inode) if inode == moved.inode => return,
            Found::Absent => {}
            Found::Present(_) | Found::Unknown => {
                names.remove(*from_parent);
                return names.remove(*to_parent);
            }
        }
    }
    let exchanged = replaced.as_ref().filter(|_| *mode == RenameMode::Exchange);
    names.put_entry(*to_parent, to_name, target(moved), at);
    names.put_entry(*from_parent, from_name, exchanged.and_then(target), at);
    let mut to = entry_change(1, moved);
    let mut from = entry_change(-1, moved);
    if let Some(replaced) = replaced {
        to = sum(to, entry_change(-1, replaced));
        if exchanged.is_some() {
            names.put_attributes(replaced, at);
            from = sum(from, entry_change(1, replaced));
        } else {
            unlinked(names, replaced, *orphan, at);
        }
    }
    if from_parent == to_parent {
        to = sum(to, from);
    } else {
        names.change_parent(*from_parent, from, at);
    }
    names.change_parent(*to_parent, to, at);
}

fn target(attributes: &Attributes) -> Option<Target> {
    Some(Target { inode: attributes.inode, kind: attributes.kind })
}

/// The effect of adding (1) or removing (-1) a child. Its `ctime` is the time of the change.
fn entry_change(entries: i64, child: &Attributes) -> ParentChange {
    let directories = if child.kind == FileKind::Directory { entries } else { 0 };
    ParentChange { entries, directories, stamp: child.ctime }
}

fn sum(first: ParentChange, second: ParentChange) -> ParentChange {
    ParentChange {
        entries: first.entries + second.entries,
        directories: first.directories + second.directories,
        ..first
    }
}
