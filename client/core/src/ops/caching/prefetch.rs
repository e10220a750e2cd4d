//! Lists directories to fill the cache: in place of many lookups, and ahead of a walk of the tree.
//!
//! Only a directory whose attributes are cached is listed. The mount has a lease on it, so the listing recalls nothing.
//!
//! Beside other hosts, a walk that only lists gets no attributes of files, and so takes no lease on them. The mount then
//! looks each subdirectory up ahead of it, and the leader adds the names of a small one to that answer. Such a lookup can
//! recall a write lease, as the walk's own would. So the mount begins with them only once the walk descends.

use crate::lease::{LeaseDemand, Leases, Wait};
use crate::namespace::{NameCache, Subdirectory, Walk};
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use crate::sink::WaitFor;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::leased_query::SMALL_DIRECTORY_ENTRIES;
use holdfast_wire::namespace::{FileKind, Query};

/// A larger directory is listed in pages of this many entries. By eye: other requests wait while the leader lists.
pub(in crate::ops) const LISTED_MAX: u64 = 4096;
/// A listing of this many entries costs about as much as one lookup. By eye.
const ENTRIES_PER_LOOKUP: u64 = 128;
/// The largest directory that is listed ahead of a walk.
const AHEAD_ENTRIES_MAX: u64 = 512;
/// A directory up to this size is always listed with attributes. They cost less than the round trip that they may save.
const DESCRIBED_MAX: u64 = ENTRIES_PER_LOOKUP / 2;
/// The entries of a first page that only shows whether the program will `stat` them.
const TRIAL_ENTRIES: u32 = 8;
/// After a plain listing, two lookups fetch the attributes of all entries, and one more for each so many entries.
const PLAIN_ENTRIES_PER_LOOKUP: u64 = 1024;

/// Follows a call's query, whether or not the cache has answered it.
pub(in crate::ops) fn on_query(cx: &Requester<'_>, walk: &mut Walk, query: &Query) {
    let (names, now) = (&*cx.names, cx.now());
    let (directory, is_visit) = match *query {
        Query::Lookup { parent, .. } => (parent, walk.on_lookup(parent, now)),
        Query::ReadDirectory { inode, after: 0, .. } => (inode, walk.on_listing(inode, now)),
        Query::ReadDirectory { plus: true, .. } => return walk.stats.on_sign(now),
        _ => return,
    };
    if is_visit {
        find_subdirectories(names, walk, directory);
    }
    match query {
        Query::Lookup { name, .. } if !names.is_subdirectory(directory, name) => walk.on_file_lookup(),
        Query::Lookup { .. } if only_lists(cx, walk) && walk.on_descent() => {
            find_subdirectories(names, walk, directory)
        }
        _ => {}
    }
}

/// Whether the mount fetches only names for a walk. Only the kernel can take a listing that lacks attributes.
fn only_lists(cx: &Requester<'_>, walk: &Walk) -> bool {
    cx.config.lists_adaptively && cx.leases.needs_read_leases() && walk.only_lists(cx.now())
}

/// Whether a directory's listing leaves out the attributes that the kernel asks for.
pub(in crate::ops) fn omits_attributes(cx: &Requester<'_>, walk: &Walk, directory: InodeId) -> bool {
    only_lists(cx, walk) && cx.names.peek(directory).is_some_and(|known| known.size <= listed_entries_max(cx.names))
}

/// Whether a listing should bring attributes and leases that the call has not asked for.
pub(in crate::ops) fn expects_stats(cx: &Requester<'_>, walk: &Walk, directory: InodeId) -> bool {
    if omits_attributes(cx, walk, directory) {
        return false;
    }
    // Lookups could not fetch the attributes of a larger directory in bulk later.
    let plain_sizes = DESCRIBED_MAX + 1..=listed_entries_max(cx.names);
    walk.stats.are_expected(cx.now()) || cx.names.peek(directory).is_none_or(|known| !plain_sizes.contains(&known.size))
}

/// The largest directory that is listed to save lookups.
fn listed_entries_max(names: &NameCache) -> u64 {
    LISTED_MAX.max(names.listing_entries_max() as u64)
}

/// A short page to take the place of a large directory's first. The kernel asks for attributes there whatever the
/// program does, and for the next page it knows.
pub(in crate::ops) fn trial_page(cx: &Requester<'_>, walk: &Walk, query: &Query) -> Option<Query> {
    let Query::ReadDirectory { inode, after: 0, limit, plus: true } = *query else { return None };
    // Without a lease on the directory, the kernel caches no name, and never learns that the program uses them.
    let is_trial = cx.config.lists_adaptively && cx.names.peek(inode).is_some() && !expects_stats(cx, walk, inode);
    is_trial.then_some(Query::ReadDirectory { inode, after: 0, limit: limit.min(TRIAL_ENTRIES), plus: true })
}

pub(in crate::ops) fn find_subdirectories(names: &NameCache, walk: &mut Walk, directory: InodeId) {
    let Some(count) = names.peek(directory).map(|known| known.links.saturating_sub(2)) else { return };
    walk.add_ahead(directory, names.subdirectories(directory, LISTED_MAX as usize).take(count as usize).collect());
}

/// Returns the directory whose listing a query that has missed the cache should wait for. A lookup does not go on
/// beside the listing, because a change that followed its reply would outdate that.
pub(in crate::ops) fn listing_for(cx: &mut Requester<'_>, walk: &mut Walk, query: &Query) -> Option<InodeId> {
    if let Query::Lookup { parent, name } = query
        && only_lists(cx, walk)
    {
        return cx.names.entry(*parent, name).inode().filter(|inode| walk.is_in_flight(*inode));
    }
    let (Query::Lookup { parent: inode, .. } | Query::ReadDirectory { inode, .. }) = *query else { return None };
    if !walk.is_in_flight(inode)
        && matches!(query, Query::Lookup { .. })
        && saves_lookups(&cx.leases, cx.demand, cx.names, cx.sink.now(), walk, inode)
    {
        cx.demand.pause(inode, Wait::Unlisted, cx.sink.now());
        walk.stats.on_lookups(inode, cx.sink.now());
        list(cx, walk, inode, 0);
    }
    walk.is_in_flight(inode).then_some(inode)
}

/// Whether enough lookups in a row have missed, or are about to, to outweigh a listing.
fn saves_lookups(
    leases: &Leases,
    demand: &LeaseDemand,
    names: &NameCache,
    now: Instant,
    walk: &Walk,
    inode: InodeId,
) -> bool {
    let Some(size) = names.peek(inode).map(|known| known.size) else { return false };
    if size <= ENTRIES_PER_LOOKUP && walk.is_active(now) && !is_described(names, inode) {
        return !demand.is_paused(inode, Wait::Unlisted, now);
    }
    // Creates need to know the free names of a leased directory, however small it is.
    let is_worth = size >= SMALL_DIRECTORY_ENTRIES
        || has_only_names(names, inode)
        || (leases.needs_read_leases() && leases.has(inode, Rights::CHANGE));
    let streak = u64::from(demand.streak(inode, Wait::Unlisted, now));
    if walk.stats.is_plain(inode) && names.is_complete(inode) {
        return streak >= 2 + size / PLAIN_ENTRIES_PER_LOOKUP;
    }
    is_worth && size <= listed_entries_max(names) && streak >= 3 + size / ENTRIES_PER_LOOKUP
}

/// Whether the cache has all of a directory's names and, if it is small, the attributes of most of its entries.
fn is_described(names: &NameCache, inode: InodeId) -> bool {
    names.is_complete(inode) && !has_only_names(names, inode)
}

/// Whether a small directory is listed, but the attributes of most of its entries are missing.
fn has_only_names(names: &NameCache, inode: InodeId) -> bool {
    let Some(size) = names.peek(inode).map(|known| known.size) else { return false };
    let missing = || names.children(inode, None).filter(|(child, _)| names.peek(*child).is_none()).count() as u64;
    size <= SMALL_DIRECTORY_ENTRIES && names.is_complete(inode) && missing() > size / 2
}

/// Lists a small directory in the round trip of a lookup that has missed. A search path then finds its other names
/// absent in the cache. Beside other hosts the listing has only names, and so takes no lease that the lookup does not.
pub(in crate::ops) fn list_beside_lookup(cx: &mut Requester<'_>, walk: &mut Walk, inode: InodeId) {
    let now = cx.now();
    if may_list_beside(cx, inode, SMALL_DIRECTORY_ENTRIES) && !cx.demand.is_paused(inode, Wait::FirstMiss, now) {
        // Each change by another host would otherwise cause a listing.
        cx.demand.pause(inode, Wait::FirstMiss, now);
        let plus = !cx.leases.needs_read_leases();
        list_page(cx, walk, inode, 0, plus);
    }
}

/// Fetches a directory's names in the round trip of its trial page, if one page holds them.
pub(in crate::ops) fn list_beside_trial(cx: &mut Requester<'_>, walk: &mut Walk, inode: InodeId) {
    if may_list_beside(cx, inode, LISTED_MAX) {
        list_page(cx, walk, inode, 0, false);
    }
}

/// Whether the cache lacks the names of a directory of at most this size, and would get them without a wait.
fn may_list_beside(cx: &Requester<'_>, inode: InodeId, entries_max: u64) -> bool {
    let entries_max = entries_max.min(cx.names.listing_entries_max() as u64);
    cx.names.peek(inode).is_some_and(|known| known.kind == FileKind::Directory && known.size <= entries_max)
        && !cx.names.is_complete(inode)
        && !cx.log.changes(inode)
        && cx.leases.may(inode, Rights::CACHE_NAMES, cx.now())
}

/// Sends the listings that a walk has paid for.
pub(in crate::ops) fn advance(cx: &mut Requester<'_>, walk: &mut Walk) {
    while cx.leases.may(Scope::Volume, Rights::CACHE_NAMES, cx.now()) {
        let plus = !only_lists(cx, walk);
        let looks_up = !plus && walk.descends();
        let is_wanted = |next: &Subdirectory| match cx.names.peek(next.inode) {
            Some(_) => lacks_listing(cx, next.inode, plus),
            None => looks_up && !cx.log.changes(next.parent) && !cx.log.changes(next.inode),
        };
        let Some(next) = walk.next_ahead(cx.now(), is_wanted) else { return };
        if !plus {
            walk.on_named(next.clone());
        }
        let Subdirectory { parent, name, inode } = next;
        if cx.names.peek(inode).is_some() {
            list_page(cx, walk, inode, 0, plus);
        } else {
            walk.on_sent(inode);
            cx.query(Query::Lookup { parent, name }, Purpose::Listing(inode, 0));
        }
    }
}

/// Whether a directory is small enough to list ahead, and the cache lacks that listing.
fn lacks_listing(cx: &Requester<'_>, inode: InodeId, plus: bool) -> bool {
    let is_listed = if plus { is_described(cx.names, inode) } else { cx.names.is_complete(inode) };
    cx.names.peek(inode).is_some_and(|known| known.size <= AHEAD_ENTRIES_MAX) && !is_listed && !cx.log.changes(inode)
}

/// Goes on after a lookup ahead of a walk, whose answer may have brought the directory's names.
pub(in crate::ops) fn on_looked_up(cx: &mut Requester<'_>, walk: &mut Walk, inode: InodeId) {
    walk.on_answer(inode);
    if lacks_listing(cx, inode, false) && cx.leases.may(inode, Rights::CACHE_NAMES, cx.now()) {
        let plus = !only_lists(cx, walk);
        list_page(cx, walk, inode, 0, plus);
    } else {
        find_subdirectories(cx.names, walk, inode);
    }
    cx.sink.calls.wake(&WaitFor::Listing(inode));
}

pub(in crate::ops) fn list(cx: &mut Requester<'_>, walk: &mut Walk, inode: InodeId, after: u64) {
    list_page(cx, walk, inode, after, true);
}

fn list_page(cx: &mut Requester<'_>, walk: &mut Walk, inode: InodeId, after: u64, plus: bool) {
    let size = cx.names.peek(inode).map_or(0, |known| known.size);
    let limit = if size <= LISTED_MAX { 2 * size + SMALL_DIRECTORY_ENTRIES } else { LISTED_MAX } as u32;
    if !plus && size > SMALL_DIRECTORY_ENTRIES {
        walk.stats.on_plain_listing(inode);
    }
    walk.on_sent(inode);
    cx.query(Query::ReadDirectory { inode, after, limit, plus }, Purpose::Listing(inode, after));
}

/// Asks for the next page if the cache has kept the one that follows `after`, and wakes the calls that waited.
pub(in crate::ops) fn on_listed(cx: &mut Requester<'_>, walk: &mut Walk, inode: InodeId, after: u64) {
    walk.on_answer(inode);
    let has_pages = cx.names.peek(inode).is_some_and(|known| known.size > LISTED_MAX);
    let goes_on = has_pages && cx.leases.may(inode, Rights::CACHE_NAMES, cx.now());
    if let Some(next) = cx.names.listed_to(inode).filter(|next| goes_on && *next > after) {
        list(cx, walk, inode, next);
    }
    cx.sink.calls.wake(&WaitFor::Listing(inode));
}
