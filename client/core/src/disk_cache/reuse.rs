//! Finds the entries whose bytes a program uses again from memory.
//!
//! The kernel's page cache answers the second read of a file, so the entries of a host's most used files would never get a
//! hit, and a scan would evict them first. The mount does see each open. So a file's second open counts as a hit of the
//! chunks that were read from it.

use super::eviction::NOTE_HIT_EVERY;
use crate::payload::CacheUse;
use holdfast_types::{ChunkKey, InodeId, Instant};
use std::collections::BTreeMap;

/// The files and chunks of one period. They cover 128 GiB of large files, in a few MiB.
const PERIOD_RECORDS: usize = 1 << 15;

#[derive(Debug, Default)]
struct File {
    chunks: Vec<(CacheUse, ChunkKey)>,
    was_opened: bool,
    noted: Option<Instant>,
}

/// The files that one mount has used in this period or the last.
#[derive(Debug, Default)]
pub struct Reuse {
    current: BTreeMap<InodeId, File>,
    former: BTreeMap<InodeId, File>,
    /// The files and chunks in `current`.
    records: usize,
}

impl Reuse {
    /// A read has found this chunk in the cache, or has added it.
    pub fn on_read(&mut self, cache: CacheUse, chunk: ChunkKey) {
        // Reads of the same few files never end a period.
        let has_room = self.records < 2 * PERIOD_RECORDS;
        let chunks = &mut self.file(chunk.inode).chunks;
        if let Err(at) = chunks.binary_search_by_key(&chunk, |(_, known)| *known)
            && has_room
        {
            chunks.insert(at, (cache, chunk));
            self.records += 1;
        }
    }

    /// A program opens a file for reading. Returns the entries that count as hit.
    pub fn on_open(&mut self, inode: InodeId, now: Instant) -> Vec<(CacheUse, ChunkKey)> {
        let file = self.file(inode);
        let is_again = std::mem::replace(&mut file.was_opened, true);
        let is_due = file.noted.is_none_or(|noted| now.since(noted) >= NOTE_HIT_EVERY);
        if !is_again || !is_due || file.chunks.is_empty() {
            return Vec::new();
        }
        file.noted = Some(now);
        file.chunks.clone()
    }

    fn file(&mut self, inode: InodeId) -> &mut File {
        if self.records >= PERIOD_RECORDS && !self.current.contains_key(&inode) {
            self.former = std::mem::take(&mut self.current);
            self.records = 0;
        }
        self.current.entry(inode).or_insert_with(|| {
            let file = self.former.remove(&inode).unwrap_or_default();
            self.records += 1 + file.chunks.len();
            file
        })
    }
}
