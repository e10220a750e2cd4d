//! Warns of mount options that are valid but probably a slip, such as `cache=512`.
//!
//! The mount still uses them: they may be stored in fstab, a unit or a storage class, and must work at the next boot.

use holdfast_config::slips::{self, Usually};
use holdfast_types::escape;

/// Prints the warnings for lists of mount options.
pub fn warn_of_mount_options(lists: &[String]) {
    for option in holdfast_mounts::split_options(lists) {
        let doubt = match option.split_once('=') {
            Some(("cache" | "write_buffer", text)) => slips::size(text, "MiB"),
            Some(("writeback_delay" | "slow_operation", text)) => slips::duration(text, Usually::Milliseconds),
            _ => None,
        };
        if let Some(doubt) = doubt {
            eprintln!("holdfast: warning: {}", escape::line(&format!("{option} {doubt}")));
        }
    }
}
