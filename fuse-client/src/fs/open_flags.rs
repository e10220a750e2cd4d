//! What the flags of `open(2)` mean for a handle.

use super::view::View;
use holdfast_client::{Durability, OpenMode};

/// `open(2)`: writes go to the end.
const O_APPEND: u32 = libc::O_APPEND.cast_unsigned();
pub(super) const O_NOATIME: u32 = libc::O_NOATIME.cast_unsigned();
pub(super) const O_EXCL: u32 = libc::O_EXCL.cast_unsigned();
const O_SYNC: u32 = libc::O_SYNC.cast_unsigned();
const O_DSYNC: u32 = libc::O_DSYNC.cast_unsigned();

/// `O_RDONLY`, `O_WRONLY` or `O_RDWR`.
pub(super) fn access_mode(flags: u32) -> i32 {
    flags.cast_signed() & libc::O_ACCMODE
}

/// The mode that the flags alone ask for.
pub(super) fn open_mode(flags: u32) -> OpenMode {
    // O_SYNC contains the bit of O_DSYNC.
    let durable = match flags & O_SYNC {
        O_SYNC => Durability::Full,
        O_DSYNC => Durability::Data,
        _ => Durability::Buffered,
    };
    // The write-back cache reads through a write-only handle to fill a page. That must not update the access time.
    let keep_atime = flags & O_NOATIME != 0 || access_mode(flags) == libc::O_WRONLY;
    OpenMode {
        write: access_mode(flags) != libc::O_RDONLY,
        append: flags & O_APPEND != 0,
        durable,
        keep_atime,
        may_exist: false,
    }
}

/// The mode that the flags give on a mount. `writes_back`: the kernel's write-back cache is enabled.
pub(super) fn open_mode_on(view: View, writes_back: bool, flags: u32) -> OpenMode {
    let flags = if view.synchronous { flags | O_SYNC } else { flags };
    // With the write-back cache, the kernel computes append offsets itself and follows a synchronous write with an
    // `fsync`.
    open_mode(if writes_back { flags & !(O_APPEND | O_SYNC) } else { flags })
}
