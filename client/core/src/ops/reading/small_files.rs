//! Fetches small files into the read cache before a program opens them.
//!
//! Only a file that is not in use is fetched, and only under a lease that already allows caching its data. So this
//! takes no lease, and recalls none.

use crate::call::HandleId;
use crate::file::{Files, WHOLE_BYTES};
use crate::namespace::{FirstRead, SmallFiles};
use crate::ops::caching::cache;
use crate::ops::chunks;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::StoragePurpose;
use crate::ops::state::requester::Requester;
use crate::rpc::StorageRequest;
use holdfast_types::{ChunkIndex, InodeId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::namespace::{Attributes, FileKind};

/// Follows a read at the start of a file. `has_waited`: it was not answered from memory.
pub(in crate::ops) fn on_read(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    small_files: &mut SmallFiles,
    handle: HandleId,
    has_waited: bool,
) {
    let Some((inode, _)) = data.files.handle(handle).filter(|(_, mode)| !mode.write) else { return };
    if !data.files.get(inode).is_some_and(|file| is_small(cx, file.base())) {
        return;
    }
    let read = FirstRead { inode, has_waited, at: cx.now() };
    let in_flight_bytes = data.files.reads().prefetch_bytes();
    for inode in small_files.on_read(cx.names, read, in_flight_bytes, |inode| missing_size(cx, &data.files, inode)) {
        fetch(cx, data, inode);
    }
    chunks::send_due(cx, data);
}

/// Whether one request fetches all of a file, and the cache holds many of its size.
fn is_small(cx: &Requester<'_>, file: &Attributes) -> bool {
    file.size <= WHOLE_BYTES.min(cx.config.request_bytes).min(cx.config.read_cache_bytes / 16)
}

/// The size of a file that may be fetched now, unless the mount has its bytes or has asked for them.
fn missing_size(cx: &Requester<'_>, files: &Files, inode: InodeId) -> Option<u64> {
    let file = cx.names.peek(inode).filter(|file| file.kind == FileKind::File && file.size > 0)?;
    let is_readable = file.trim_from.is_none() && file.lost_from().is_none();
    let is_wanted = is_small(cx, file) && is_readable && files.is_cold(inode);
    (is_wanted && cache::unopened_view(cx, inode).is_some()).then_some(file.size)
}

fn fetch(cx: &mut Requester<'_>, data: &mut FileData, inode: InodeId) {
    let Some((file, version)) = cx.names.peek(inode).zip(cx.names.version(inode)) else { return };
    let Some(view) = cache::unopened_view(cx, inode) else { return };
    let number = data.files.prefetch(file, view, version);
    let op = ChunkOp::Read { chunk: cx.session.chunk(file, ChunkIndex(0)), offset: 0, length: file.size as u32 };
    let group = cx.session.group(inode, ChunkIndex(0));
    let mut request = StorageRequest::new(group, op, Vec::new(), false, StoragePurpose::Fetch(number));
    request.is_prefetch = true;
    data.storage.start(&mut cx.sink.journal, request);
}
