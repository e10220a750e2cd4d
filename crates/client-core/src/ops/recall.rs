//! Carries out the leader's recalls. A read lease ends at once, and any other lease begins to drain.

use super::mount::Mount;
use super::{guards, lease, mappings, open};
use crate::effect::Expired;
use crate::file::File;
use crate::lease::WhenRecalled;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::lease::{BATCH_MAX, Recall, Rights, Scope};
use holdfast_wire::namespace::FileKind;

/// Carries out a recall from an answer that holds at `at`.
pub(super) fn carry_out(cx: &mut Mount, recall: &Recall, at: LogIndex) {
    match recall.scope {
        _ if recall.is_of_read_lease() => drop_read_lease(cx, recall, at),
        Scope::Volume => _ = lease::drain(cx, recall.scope, recall.seq),
        // Each renewal repeats the recall of an inode's lease, so it can wait.
        Scope::Inode(inode) if cx.is_recovering() || mappings::delay_recall(cx, inode) => {}
        Scope::Inode(inode) => {
            if lease::drain(cx, recall.scope, recall.seq) == WhenRecalled::InUse {
                give_up_tree(cx, inode);
            }
        }
    }
}

/// A host that reads a directory is likely to go on below it. Releases the leases there that are not in use.
fn give_up_tree(cx: &mut Mount, root: InodeId) {
    let (mut directories, mut unused) = (vec![root], Vec::new());
    while let Some(directory) = directories.pop().filter(|_| unused.len() < BATCH_MAX) {
        for (inode, kind) in cx.names.children(directory, None).take(4 * BATCH_MAX) {
            let is_directory = kind == FileKind::Directory;
            if cx.leases.is_spare(inode, is_directory, cx.now()) && cx.files.get(inode).is_none() {
                unused.push(inode);
                directories.extend(is_directory.then_some(inode));
            }
        }
    }
    for inode in unused {
        lease::give_up(cx, inode);
    }
}

fn drop_read_lease(cx: &mut Mount, recall: &Recall, at: LogIndex) {
    match (recall.scope, &recall.entry) {
        (Scope::Volume, _) if cx.leases.has(Scope::Volume, Rights::CACHE_ALL) => {}
        (Scope::Volume, _) => drop_read_leases(cx),
        (Scope::Inode(directory), Some(name)) => cx.names.forget_entry(directory, name, at.next()),
        (Scope::Inode(inode), None) => {
            record_open(cx, inode);
            // A change follows the recall, unless the mount has asked for it.
            let is_returned = cx.leases.read.take_offer(inode);
            cx.names.forget(inode, if is_returned { at } else { at.next() });
        }
    }
}

/// The read leases have expired, or are an earlier leader's.
pub(super) fn on_read_leases_void(cx: &mut Mount) {
    if !cx.leases.has(Scope::Volume, Rights::CACHE_ALL) {
        drop_read_leases(cx);
        // The kernel's timeouts do not run while the host sleeps.
        cx.sink.expire(Expired::All);
    }
}

fn drop_read_leases(cx: &mut Mount) {
    let open: Vec<InodeId> = cx.files.iter().filter(|file| file.is_unrecorded()).map(File::inode).collect();
    let guarded: Vec<InodeId> = cx.guards.inodes().collect();
    open.into_iter().chain(guarded).for_each(|inode| record_open(cx, inode));
    cx.names.clear_to(LogIndex(0));
    cx.pages.clear();
    cx.leases.read.drop_all(cx.sink.now());
}

/// The service must know of an open or a guard under a read lease before it hears that the lease is dropped.
fn record_open(cx: &mut Mount, inode: InodeId) {
    if guards::record_with_open(cx, inode) || open::record(cx, inode) {
        cx.leases.read.await_record(inode);
    }
}
