//! Tells whether a file's dirty bytes can go to storage as one [patch](holdfast_wire::patch).

use super::state::File;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::patch::{PATCH_BYTES_MAX, PATCH_RUNS_MAX};

/// The dirty ranges, if they are all that the cluster lacks of the content, and one patch holds them.
///
/// They must lie below the committed size. Bytes beyond it would show only with a size commit, which is a second step.
pub(crate) fn ranges(file: &File) -> Option<Vec<ByteRange>> {
    let dirty = file.data.dirty();
    let all = ByteRange::new(dirty.start_above(0)?, dirty.end());
    let is_overwrite = all.end <= file.base().size.min(file.trim_from()) && !file.has_grown();
    let fits = all.start / CHUNK_BYTES == (all.end - 1) / CHUNK_BYTES && dirty.bytes() <= PATCH_BYTES_MAX as u64;
    if !is_overwrite || !fits || file.data.is_flushing() {
        return None;
    }
    let mut ranges: Vec<ByteRange> = Vec::new();
    for segment in dirty.ranges(all) {
        match ranges.last_mut() {
            Some(last) if last.end == segment.start => last.end = segment.end,
            _ => ranges.push(segment),
        }
    }
    (ranges.len() <= PATCH_RUNS_MAX).then_some(ranges)
}

/// Whether one patch brings all that the present writers have changed. If so, the writes are kept together for it.
pub(crate) fn on_close(file: &mut File) -> bool {
    let is_patch = !file.open.is_exposed() && ranges(file).is_some();
    if is_patch {
        file.data.keep_together();
    }
    is_patch
}
