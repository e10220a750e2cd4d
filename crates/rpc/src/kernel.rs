//! Where this process runs, in a form that another process can compare with its own.

use std::os::unix::fs::MetadataExt;

/// The value of [`holdfast_wire::map::KERNEL_LABEL`] for this process. `None` without `/proc`.
///
/// All containers of a host see the same boot id, and no two hosts share one, as they may share a machine id.
pub fn kernel_label() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::metadata("/proc/thread-self/ns/net").ok()?;
    Some(format!("{}/{}", boot.trim(), namespace.ino()))
}
