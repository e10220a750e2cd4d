//! Carries out the leader's recalls. A read lease ends at once, and any other lease begins to drain.

use super::{acquire, file_turns, guards, lease, mappings};
use crate::effect::Expired;
use crate::file::{File, Files, Guards};
use crate::lease::WhenRecalled;
use crate::ops::caching::revalidate;
use crate::ops::names::open;
use crate::ops::state::context::{Context, FileData, Sharing};
use holdfast_types::{InodeId, LogIndex, check};
use holdfast_wire::lease::{BATCH_MAX, Recall, Rights, Scope};
use holdfast_wire::namespace::FileKind;

/// Carries out a recall from an answer that holds at `at`.
pub(in crate::ops) fn carry_out(
    cx: &mut Context,
    data: &mut FileData,
    sharing: &mut Sharing,
    recall: &Recall,
    at: LogIndex,
) {
    match recall.scope {
        _ if recall.is_of_read_lease() => drop_read_lease(cx, &mut data.files, &mut sharing.guards, recall, at),
        Scope::Volume => {
            revalidate::on_volume_recalled(cx, &data.files, at);
            lease::drain(cx, data, recall.scope, recall.seq);
        }
        // Each renewal repeats the recall of an inode's lease, so it can wait.
        Scope::Inode(inode)
            if cx.is_recovering()
                || file_turns::defer_recall(cx, &mut data.files, inode)
                || mappings::delay_recall(&mut cx.requester(), &data.files, &mut sharing.mappings, inode) => {}
        Scope::Inode(inode) => {
            if lease::drain(cx, data, recall.scope, recall.seq) == WhenRecalled::InUse {
                acquire::on_contended(&mut cx.requester(), inode);
                give_up_tree(cx, data, inode);
            }
        }
    }
}

/// A host that reads a directory is likely to go on below it. Releases the leases there that are not in use.
fn give_up_tree(cx: &mut Context, data: &mut FileData, root: InodeId) {
    let mut directories = vec![root];
    let mut unused = Vec::new();
    while let Some(directory) = directories.pop().filter(|_| unused.len() < BATCH_MAX) {
        for (inode, kind) in cx.names.children(directory, None).take(4 * BATCH_MAX) {
            let is_directory = kind == FileKind::Directory;
            if cx.leases.is_spare(inode, is_directory, cx.now()) && data.files.get(inode).is_none() {
                unused.push(inode);
                directories.extend(is_directory.then_some(inode));
            }
        }
    }
    for inode in unused {
        lease::give_up(cx, data, inode);
    }
}

fn drop_read_lease(cx: &mut Context, files: &mut Files, guards: &mut Guards, recall: &Recall, at: LogIndex) {
    match (recall.scope, &recall.entry) {
        (Scope::Volume, _) if cx.leases.has(Scope::Volume, Rights::CACHE_ALL) => {}
        (Scope::Volume, _) => drop_read_leases(cx, files, guards),
        (Scope::Inode(directory), Some(name)) => cx.names.forget_entry(directory, name, at.next()),
        (Scope::Inode(inode), None) => {
            record_open(cx, files, guards, inode);
            // A change follows the recall, unless the mount has asked for it.
            let is_returned = cx.leases.take_offer(inode);
            cx.names.forget(inode, if is_returned { at } else { at.next() });
        }
    }
}

/// The read leases have expired, or are an earlier leader's.
pub(in crate::ops) fn on_read_leases_void(cx: &mut Context, files: &mut Files, guards: &mut Guards) {
    if !cx.leases.has(Scope::Volume, Rights::CACHE_ALL) {
        drop_read_leases(cx, files, guards);
        // The kernel's timeouts do not run while the host sleeps.
        cx.sink.expire(Expired::All);
    }
}

fn drop_read_leases(cx: &mut Context, files: &mut Files, guards: &mut Guards) {
    let open: Vec<InodeId> = files.iter().filter(|file| file.is_unrecorded()).map(File::inode).collect();
    let guarded: Vec<InodeId> = guards.inodes().collect();
    for inode in open.into_iter().chain(guarded) {
        record_open(cx, files, guards, inode);
    }
    revalidate::suspend_read_leased(cx, files);
    cx.names.clear_to(LogIndex(0));
    files.uncache_all();
    cx.leases.drop_read_leases(cx.sink.now());
}

/// The service must know of an open or a guard under a read lease before it hears that the lease is dropped.
fn record_open(cx: &mut Context, files: &mut Files, guards: &mut Guards, inode: InodeId) {
    if check!(
        "a recall waits until an open is recorded",
        guards::record_with_open(&mut cx.requester(), files, guards, inode)
            || open::record(&mut cx.requester(), files, inode)
    ) {
        cx.session.renewal.await_record(inode);
    }
}
