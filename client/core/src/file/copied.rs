//! What a copy on the storage nodes needs of its source, and does to its target. It counts as a write whose bytes the
//! mount never has.

use super::Then;
use super::copying::{Copying, Truncations};
use super::state::File;
use crate::call::Call;
use crate::sink::Calls;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{Instant, Timestamp};
use holdfast_wire::chunk::ByteRange;

/// `None` if storage may not hold what the file's attributes say.
pub(crate) fn truncations(source: &File) -> Option<Truncations> {
    let base = source.base();
    let is_doubtful = source.is_gone() || source.fresh.needs_refresh() || source.mode().is_recovering();
    let differs = source.is_truncating() || base.trim_from.is_some() || base.lost_from().is_some();
    let truncations = Truncations { generation: base.generation, cuts: base.cuts, local: source.size.truncations() };
    (!is_doubtful && !differs).then_some(truncations)
}

/// Whether the source has writes in the range that storage may lack.
pub(crate) fn awaits_flush(source: &File, copying: &Copying) -> bool {
    source.data.is_pending(copying.source_offset, copying.source_of(copying.range.end))
}

/// Treats a range's blocks as those of a buffered write. Returns whether the file then has holes to count.
pub(crate) fn want_blocks(target: &mut File, range: ByteRange) -> bool {
    let base = target.base().clone();
    target.blocks.on_write(&base, range);
    target.block_view().has_unclaimed()
}

/// Undoes [`want_blocks`]. Buffered writes keep theirs.
pub(crate) fn forget_blocks(target: &mut File, range: ByteRange) {
    let base = target.base().clone();
    target.blocks.on_dropped(&base, target.data.dirty(), range);
}

/// The requests leave. Without `stamp`, the kernel sets the modification time.
pub(crate) fn on_sent(target: &mut File, range: ByteRange, stamp: Option<Timestamp>, now: Instant) {
    let base = target.base().clone();
    let mtime = stamp.or(target.size.attributes().mtime).unwrap_or(base.mtime);
    let leaves_hole = !base.sparse && range.start > target.length().next_multiple_of(BLOCK_BYTES);
    target.size.on_write(mtime, false, leaves_hole, now);
    target.blocks.on_sent(&base, range);
    let number = target.data.next_number();
    target.open.on_sent(number);
}

/// Storage has answered for a range, and may hold its bytes. The next commit or truncation must cover them.
pub(crate) fn on_answered(target: &mut File, range: ByteRange, now: Instant) {
    let base = target.base().clone();
    if !target.is_gone() {
        target.size.on_stored(&base, range.start, range.end, now);
    }
}

/// Calls may see the bytes from now on.
pub(crate) fn on_complete(target: &mut File, range: ByteRange) {
    target.retained.add_copied(range.end);
}

/// Whether the end of the session would lose copied bytes that no call will copy again. A call that still waits for its
/// commit starts again in the next session.
pub(crate) fn would_be_lost(target: &File, calls: &Calls) -> bool {
    let is_copy = |id| matches!(calls.get(id), Some(Call::Copy { .. }));
    target.retained.copied_to() > target.base().size
        && !target.syncs().iter().any(|sync| matches!(sync.then, Then::Reply(_)) && is_copy(sync.caller))
}
