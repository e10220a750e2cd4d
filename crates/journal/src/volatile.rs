//! Recognizes a directory in memory. Its syncs succeed, and a power cut still erases it.

use rustix::fs::{FsWord, major, minor};
use std::path::Path;

/// From statfs(2).
const TMPFS_MAGIC: FsWord = 0x0102_1994;
const RAMFS_MAGIC: FsWord = 0x8584_58f6;

/// The warning for the operator, if this directory is known to be in memory.
pub fn in_memory_warning(directory: &Path) -> Option<String> {
    let medium = match rustix::fs::statfs(directory).ok()?.f_type {
        TMPFS_MAGIC => "tmpfs".to_owned(),
        RAMFS_MAGIC => "ramfs".to_owned(),
        _ => device_name(directory).filter(|name| name.starts_with("ram") || name.starts_with("zram"))?,
    };
    Some(format!(
        "{directory:?} is in memory ({medium}) and not durable: a reboot or a power cut erases it, even after fsync. \
         Use a directory on a disk"
    ))
}

/// The kernel's name of the block device that holds a directory.
fn device_name(directory: &Path) -> Option<String> {
    let device = rustix::fs::stat(directory).ok()?.st_dev;
    let link = std::fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
    Some(link.file_name()?.to_str()?.to_owned())
}
