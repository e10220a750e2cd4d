//! Access times for reads that the kernel serves from its page cache.
//!
//! FUSE does not report such reads. However, `read(2)` first refreshes expired attributes, and unlike `stat(2)` it
//! names its handle in that request. So the mount gives timeout 0 to the attributes of a file that is open for cached
//! reads and due for an access time update. It then counts a GETATTR through such a handle as a read. This costs one
//! request per change of the file.
//!
//! Mappings and `sendfile` send no such request. A small file that is opened read-only has its pages dropped instead,
//! so every kind of read is seen.

use super::common::Common;
use super::open_flags::{O_NOATIME, access_mode};
use crate::cache::Cache;
use crate::device::OpenHints;
use crate::handles::Handles;
use crate::volume::Volume;
use holdfast_wire::namespace::Attributes;
use std::sync::Arc;

/// A file up to this size can be read again in one request.
const REREAD_BYTES_MAX: u64 = 128 << 10;

/// Decides which cached reads the mount must see.
pub(super) struct AccessTimes {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
}

impl AccessTimes {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self { volume: common.volume.clone(), cache: common.cache.clone(), handles: common.handles.clone() })
    }

    /// Ensures that the first read through a new handle reaches us if it must set the access time. Returns the hints
    /// for the open.
    pub fn watch_reads(&self, number: u64, file: &Attributes, flags: u32, hints: OpenHints) -> OpenHints {
        let access = access_mode(flags);
        // With the write-back cache `write(2)` sends the same request as `read(2)`.
        let reads = access == libc::O_RDONLY || (access == libc::O_RDWR && !self.cache.writes_back());
        if !reads || hints.direct || flags & O_NOATIME != 0 {
            return hints;
        }
        self.handles.set_reads_cached(number);
        if !hints.keep_pages || file.size == 0 || !self.volume.awaits_read(file) {
            return hints;
        }
        if file.size <= REREAD_BYTES_MAX && !self.handles.may_be_mapped(file.inode) {
            return OpenHints { keep_pages: false, ..hints };
        }
        self.cache.attributes().invalidate(file.inode);
        hints
    }

    /// Whether the kernel must ask for these attributes again before it answers a read.
    pub fn awaits_cached_read(&self, file: &Attributes) -> bool {
        file.size > 0 && self.handles.has_cached_reader(file.inode) && self.volume.awaits_read(file)
    }
}
