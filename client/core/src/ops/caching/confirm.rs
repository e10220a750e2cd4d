//! Decides which fetches need a confirmation round, and confirms all views at once where that saves rounds.
//!
//! `file/confirmed.rs` says what a confirmation covers.

use super::cache;
use crate::file::{Backlog, Basis, Files};
use crate::ops::state::requester::Requester;
use holdfast_types::{Epoch, GroupId, InjectedBug, LogIndex, Term};
use holdfast_wire::lease::Rights;

/// A fetch is about to be sent in a view. Returns the term of the lease under which a member may answer it alone.
pub(in crate::ops) fn on_fetch(
    cx: &mut Requester<'_>,
    files: &mut Files,
    number: u64,
    view: Option<(GroupId, Epoch)>,
) -> Option<Term> {
    let mut is_confirmed = false;
    if let Some((group, epoch)) = view
        && let Some(settled_at) = settled_at(cx, files, number)
    {
        let trusts_any = cx.config.bugs.has(InjectedBug::OldConfirmationTrusted);
        is_confirmed = files.confirmations.covers(if trusts_any { LogIndex(0) } else { settled_at }, group, epoch);
        if !is_confirmed && !cx.metadata.cluster.is_fetching() && files.confirmations.take_map_turn(cx.now()) {
            // The next reads go to other groups.
            cx.fetch_map();
        }
    }
    let fetch = files.fetch_mut(number)?;
    fetch.sent_at = cx.now();
    fetch.confirms = (!is_confirmed).then(|| cx.metadata.seen_index());
    is_confirmed.then(|| cx.leases.term())
}

/// An index at which the file of a fetch is settled, if its lease still keeps other writers out.
fn settled_at(cx: &mut Requester<'_>, files: &mut Files, number: u64) -> Option<LogIndex> {
    let fetch = files.fetch_mut(number)?;
    let inode = fetch.inode;
    if fetch.prefetch.is_some() {
        return cx.names.settled_at(inode).filter(|_| cache::is_prefetch_current(cx, fetch));
    }
    let lease = fetch.view.lease;
    let holds = if lease.is_some() {
        cache::data_lease(cx, files, inode) == lease
    } else {
        cx.leases.may(inode, Rights::CACHE_ALL, cx.now())
    };
    let file = files.get_mut(inode).filter(|_| holds)?;
    let basis = Basis { version: file.version(), cache_epoch: cx.leases.cache_epoch(), lease };
    let first_read_at = file.settled_at.on_read(basis, cx.metadata.seen_index());
    // The name cache may know an earlier index, unless the mount is changing the file.
    let is_unchanged =
        !file.open.has_writers() && file.backlog() == Backlog::Nothing && cache::unopened_view(cx, inode).is_some();
    let cached_at = cx.names.settled_at(inode).filter(|_| is_unchanged);
    Some(cached_at.map_or(first_read_at, |cached_at| cached_at.max(file.base_at()).min(first_read_at)))
}

/// The mount has applied the answer to a request for the map, before which it had seen an index. Shard 0's leader gives
/// that answer after ReadIndex.
pub(in crate::ops) fn on_map(cx: &mut Requester<'_>, files: &mut Files, seen: LogIndex) {
    if seen == LogIndex(0) {
        // The session was not attached yet.
        ahead_of_reads(cx, files);
    } else {
        files.confirmations.on_map(seen);
    }
}

/// Confirms the map for a session's first reads, once it is attached and has a map.
pub(in crate::ops) fn ahead_of_reads(cx: &mut Requester<'_>, files: &Files) {
    let is_attached = cx.metadata.seen_index() > LogIndex(0);
    if is_attached && !files.confirmations.has_map() && cx.metadata.cluster.has_map() {
        cx.fetch_map();
    }
}
