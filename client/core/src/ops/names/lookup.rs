//! Calls that read names and attributes, from the cache if a lease allows, and the replies to namespace calls.

use crate::call::{Call, CallId, Reply};
use crate::error::ClientError;
use crate::file::{Files, Space};
use crate::lease::Leases;
use crate::namespace::{Changes, Found, NameCache, Walk};
use crate::ops::caching::{cache, prefetch};
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use crate::sink::WaitFor;
use holdfast_types::InodeId;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::namespace::{Attributes, DirectoryEntry, FileKind, NamespaceError, Outcome, Query, VolumeUsage};
use holdfast_wire::open::XATTR_PREFIX;

/// The fewest entries in a listing that is cached: what is listed now is looked up next.
const LIST_ENTRIES: u32 = 512;
/// The most entries that the service returns at once.
const LIST_ENTRIES_MAX: u32 = 10_000;

pub(in crate::ops) fn start(
    cx: &mut Requester<'_>,
    data: &FileData,
    space: &mut Space,
    walk: &mut Walk,
    id: CallId,
    call: Call,
) {
    let mut query = match call.clone() {
        Call::Lookup { parent, name } => Query::Lookup { parent, name },
        Call::GetAttributes { inode } => Query::GetAttributes { inode },
        Call::ReadLink { inode } => Query::ReadLink { inode },
        Call::GetXattr { inode, name } => Query::GetXattr { inode, name },
        Call::ListXattrs { inode } => Query::ListXattrs { inode },
        Call::StatVolume => Query::StatVolume,
        Call::ReadDirectory { inode, after, limit, plus } => {
            Query::ReadDirectory { inode, after: if after < 3 { 0 } else { after }, limit: limit.max(1), plus }
        }
        other => unreachable!("{other:?} is no query"),
    };
    prefetch::on_query(cx, walk, &query);
    let omits_attributes = match &mut query {
        Query::ReadDirectory { inode, plus, .. } if prefetch::omits_attributes(cx, walk, *inode) => {
            std::mem::take(plus)
        }
        _ => false,
    };
    let trial = prefetch::trial_page(cx, walk, &query);
    if cx.leases.may(Scope::Volume, Rights::CACHE_NAMES, cx.now())
        && let Some(mut result) = from_cache(cx, &query).or_else(|| from_cache(cx, trial.as_ref()?))
    {
        if let (Ok(Outcome::Directory { entries, .. }), true) = (&mut result, omits_attributes) {
            describe_subdirectories(cx, entries);
        }
        cx.sink.hits.names += u64::from(cx.leases.needs_read_leases());
        return reply(cx, data, space, id, result);
    }
    if let Some(directory) = prefetch::listing_for(cx, walk, &query) {
        return cx.sink.calls.park(WaitFor::Listing(directory), id, call);
    }
    if let Query::Lookup { parent, .. } = query {
        prefetch::list_beside_lookup(cx, walk, parent);
    } else if let Some((trial, inode)) = trial.zip(query.inode()) {
        // The short page goes first, so that the program can show meanwhile whether it uses attributes.
        cx.query(trial, Purpose::Reply(id));
        return prefetch::list_beside_trial(cx, walk, inode);
    } else if let Query::ReadDirectory { inode, after, limit, plus } = &mut query {
        if cx.leases.are_caches_current(cx.now()) {
            // A large page pays only if the cache serves the next calls from it.
            let adds_attributes = *plus && walk.stats.take_plain(*inode);
            let is_kept = adds_attributes || cx.names.extends_listing(*inode, *after, *limit as usize);
            let fits = cx.names.listing_entries_max() as u64 >= prefetch::LISTED_MAX;
            let least = if is_kept && fits { prefetch::LISTED_MAX as u32 } else { LIST_ENTRIES };
            *limit = least.max(*limit);
            *plus |= prefetch::expects_stats(cx, walk, *inode);
            if !*plus {
                walk.stats.on_plain_listing(*inode);
            }
        }
        *limit = LIST_ENTRIES_MAX.min(*limit);
    }
    cx.query(query, Purpose::Reply(id));
}

/// Whether a request in flight may have changed an inode. No other host sees that first while the mount has its lease.
fn is_changing(leases: &Leases, changes: &Changes, inode: InodeId) -> bool {
    !leases.covers(inode, Rights::EXCLUDE_SESSIONS)
        && cache::is_unsettled(leases, changes, inode)
        && !leases.has(inode, Rights::CHANGE)
}

fn from_cache(cx: &mut Requester<'_>, query: &Query) -> Option<Result<Outcome, ClientError>> {
    let attributes = |names: &mut NameCache, inode| {
        names.attributes(inode).cloned().map(|attributes| Outcome::Attributes { attributes })
    };
    let outcome = match query {
        Query::Lookup { parent, name } => {
            let is_locked = !cx.changes.is_empty() && cx.changes.is_locked(*parent, name);
            let is_unsettled = is_locked || cx.leases.is_releasing(*parent);
            if is_unsettled && !cx.leases.covers(*parent, Rights::EXCLUDE_SESSIONS) {
                return None;
            }
            match cx.names.entry(*parent, name) {
                Found::Absent => return Some(Err(NamespaceError::NotFound.into())),
                found => attributes(cx.names, found.inode()?)?,
            }
        }
        Query::ReadLink { inode } => Outcome::Bytes(cx.names.target(*inode)?),
        _ if is_changing(&cx.leases, &cx.changes, query.inode()?) => return None,
        Query::GetAttributes { inode } => attributes(cx.names, *inode)?,
        // The product's own attributes change without a recall.
        Query::GetXattr { inode, name } if !name.starts_with(XATTR_PREFIX) => {
            return Some(cx.names.xattr(*inode, name)?.map(Outcome::Bytes).ok_or(NamespaceError::NoAttribute.into()));
        }
        Query::ListXattrs { inode } => Outcome::Names(cx.names.xattr_names(*inode)?),
        Query::ReadDirectory { inode, after, limit, plus } => {
            let parent = cx.names.attributes(*inode)?.parent;
            let (entries, end) = cx.names.list(*inode, *after, *limit as usize, *plus)?;
            Outcome::Directory { entries, end, parent }
        }
        _ => return None,
    };
    let is_current = outcome.attributes().all(|shown| is_current(cx, shown));
    is_current.then_some(Ok(outcome))
}

/// Whether cached attributes may be shown.
fn is_current(cx: &Requester<'_>, shown: &Attributes) -> bool {
    // No recall announces a file's first recount.
    let is_recounted = shown.awaits_recount() && cx.metadata.cluster.has_map();
    !is_changing(&cx.leases, &cx.changes, shown.inode) && !is_recounted
}

/// Adds the cached attributes of a listing's subdirectories, which saves the kernel their lookups.
fn describe_subdirectories(cx: &Requester<'_>, entries: &mut [DirectoryEntry]) {
    for entry in entries.iter_mut().filter(|entry| entry.kind == FileKind::Directory) {
        entry.attributes = cx.names.peek(entry.inode).filter(|known| is_current(cx, known)).cloned().map(Box::new);
    }
}

/// Answers a call with an outcome, and frees the names that it has locked.
pub(in crate::ops) fn reply(
    cx: &mut Requester<'_>,
    data: &FileData,
    space: &mut Space,
    id: CallId,
    result: Result<Outcome, ClientError>,
) {
    let reply = result.and_then(|mut outcome| {
        if !matches!(outcome, Outcome::Removed { .. } | Outcome::Renamed { .. }) {
            for attributes in outcome.attributes_mut() {
                cache::show(data, attributes);
            }
        }
        Ok(match outcome {
            Outcome::Done => Reply::Done,
            Outcome::Removed { attributes, orphan } => removed(Some(attributes), orphan),
            Outcome::Renamed { replaced, orphan, .. } => removed(replaced, orphan),
            Outcome::Entry { attributes } | Outcome::Attributes { attributes } => Reply::Attributes(attributes),
            Outcome::Created { attributes, new, .. } => Reply::Created { attributes, new, handle: None },
            Outcome::Directory { entries, end, parent } => Reply::Directory { entries, end, parent },
            Outcome::Bytes(bytes) => Reply::Bytes(bytes),
            Outcome::Names(names) => Reply::Names(names),
            Outcome::Usage(usage) => {
                space.on_shown(&usage);
                Reply::Usage(with_uncommitted(&data.files, usage))
            }
            Outcome::Locked { in_the_way, .. } => Reply::Locked { granted: in_the_way.is_none() },
            Outcome::Conflict(conflict) => Reply::Conflict(conflict),
            Outcome::OpenElsewhere { .. } => return Err(NamespaceError::Busy.into()),
            Outcome::AsyncOps { .. }
            | Outcome::Counted { .. }
            | Outcome::SizesCommitted(_)
            | Outcome::Numbers { .. }
            | Outcome::Regained(_)
            | Outcome::RegainedShared(..)
            | Outcome::RegainedRecovered(..)
            | Outcome::Staged { .. }
            | Outcome::Turn { .. }
            | Outcome::FileTaken { .. }
            | Outcome::Aborted
            | Outcome::Leases(_)
            | Outcome::Grown(_)
            | Outcome::Changes(_)
            | Outcome::Allowed(_)
            | Outcome::Unpaused { .. } => {
                return Err(ClientError::Protocol { detail: "an answer that no call waits for" });
            }
        })
    });
    cx.sink.complete(id, reply);
    cx.unlock_names(id);
}

fn removed(unlinked: Option<Attributes>, orphan: bool) -> Reply {
    Reply::Removed(unlinked.filter(|unlinked| unlinked.links == 0 && !orphan).map(Box::new))
}

/// Counts the durable bytes whose size is not committed yet.
fn with_uncommitted(files: &Files, usage: VolumeUsage) -> VolumeUsage {
    let blocks = |bytes: u64| bytes.next_multiple_of(BLOCK_BYTES);
    let more: u64 = files.iter().map(|file| blocks(file.stored_end()).saturating_sub(file.block_view().tail())).sum();
    VolumeUsage {
        bytes_used: usage.bytes_used.saturating_add(more),
        bytes_free: usage.bytes_free.saturating_sub(more),
        bytes_available: usage.bytes_available.saturating_sub(more),
        ..usage
    }
}
