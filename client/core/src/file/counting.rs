//! The requests that change a file's block map, and what their answers do to the file.

use super::queue::Op;
use super::state::File;
use crate::error::ClientError;
use holdfast_wire::blocks::{Count, whole_blocks};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::{Mutation, Outcome, SetAttributes};

/// Claims the blocks of buffered writes. `is_short`: the file gives up the reservation that it does not need.
pub(crate) fn begin_claim(file: &mut File, is_short: bool) -> Mutation {
    let used = file.block_view().claim();
    let keep = is_short.then(|| file.length());
    let written = begin(file, used.clone(), Vec::new());
    let overdraw = file.blocks.take_overdraft(&used);
    file.queue.begin(Op::Claim { keep });
    file.fresh.on_request();
    let count = Count { generation: file.base().generation, written, keep, used, freed: Vec::new(), overdraw };
    Mutation::Count { inode: file.inode(), count: Box::new(count) }
}

/// Counts or frees blocks for a call that holds the file's queue.
pub(crate) fn begin_count(file: &mut File, used: Vec<ByteRange>, freed: Vec<ByteRange>, is_short: bool) -> Mutation {
    let written = begin(file, used.clone(), freed.clone());
    let keep = is_short.then(|| file.length());
    let count = Count { generation: file.base().generation, written, keep, used, freed, overdraw: false };
    Mutation::Count { inode: file.inode(), count: Box::new(count) }
}

/// Begins a change of attributes. A size that the file's writes do not reach leaves a hole.
pub(crate) fn begin_set(file: &mut File, set: SetAttributes) -> Mutation {
    let inode = file.inode();
    let length = file.length();
    file.begin_set(&set);
    let is_mapped = file.base().allocation().is_mapped();
    let has_holes = |size: &u64| *size > 0 && (is_mapped || whole_blocks(*size) > written_tail(file).end);
    match set.size.filter(|_| file.block_view().has_free_holes()).filter(has_holes) {
        Some(size) => {
            let is_cut = size <= length;
            let freed = Vec::from_iter(is_cut.then(|| ByteRange::new(whole_blocks(size), u64::MAX)));
            Mutation::Resize { inode, set, written: begin(file, Vec::new(), freed), is_cut }
        }
        None => Mutation::SetAttributes { inode, set },
    }
}

/// The part of the tail that is written and paid for.
fn written_tail(file: &File) -> ByteRange {
    let tail = file.block_view().written_tail();
    ByteRange::new(tail.start, tail.end.min(whole_blocks(file.limit())))
}

/// Returns how far the tail is written.
fn begin(file: &mut File, used: Vec<ByteRange>, freed: Vec<ByteRange>) -> u64 {
    let tail = written_tail(file);
    file.blocks.begin(tail, used, freed);
    // The mount may not know where the tail begins, but the service does.
    if tail.is_empty() { file.sent_end() } else { tail.end }
}

/// Takes the answer to a `Count`. Returns the blocks that did not count before.
pub(crate) fn on_counted(file: &mut File, result: Result<Outcome, ClientError>) -> Result<Vec<ByteRange>, ClientError> {
    match result {
        Ok(Outcome::Counted { attributes, tail, nearby, added }) => {
            file.blocks.on_counted(&attributes, file.data.dirty(), tail, &nearby);
            Ok(added)
        }
        other => {
            file.blocks.on_refused();
            Err(other.err().unwrap_or(ClientError::Protocol { detail: "unexpected reply to a count of blocks" }))
        }
    }
}

/// Drops the dirty bytes that need a claim. Returns the number of the oldest write that may be among them.
pub(crate) fn drop_unclaimed(file: &mut File) -> u64 {
    let number = file.data.durable_below();
    let unclaimed: Vec<ByteRange> = file.block_view().unclaimed(ByteRange::new(0, u64::MAX)).collect();
    for range in unclaimed {
        file.drop_dirty(range);
    }
    number
}
