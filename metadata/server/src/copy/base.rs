//! Writes the base of a new generation on a thread of its own, so that the current log keeps growing meanwhile.

use super::files::ensure_room;
use crate::backup::{Head, Row, Writer};
use holdfast_store::{KeyRange, View};
use holdfast_types::ShardId;
use rustix::fs::Advice;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// The base is synced in pieces of this size. A larger one would delay the storage node's own syncs on that disk.
const PIECE_BYTES: usize = 1 << 20;

/// A base that is being written. Dropping it ends the thread at its next piece.
pub(super) struct Base {
    /// `None` once its result was taken.
    thread: Option<JoinHandle<io::Result<u64>>>,
    is_cancelled: Arc<AtomicBool>,
}

impl Base {
    /// Starts to write the rows of these shards to an empty `file` in `directory`.
    pub(super) fn start(
        file: File,
        directory: PathBuf,
        head: Head,
        tables: [(ShardId, Arc<dyn View>); 2],
    ) -> io::Result<Self> {
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_cancelled);
        let work = move || write(&file, &directory, &head, &tables, &flag);
        Ok(Self { thread: Some(std::thread::Builder::new().name("copy-base".into()).spawn(work)?), is_cancelled })
    }

    /// The length of the base, once it is durable. `None` while it is being written.
    pub(super) fn poll(&mut self) -> Option<io::Result<u64>> {
        let ended = self.thread.take_if(|thread| thread.is_finished())?.join();
        Some(ended.unwrap_or_else(|_| Err(io::Error::other("the thread that writes the base has panicked"))))
    }
}

impl Drop for Base {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

fn write(
    file: &File,
    directory: &Path,
    head: &Head,
    tables: &[(ShardId, Arc<dyn View>); 2],
    is_cancelled: &AtomicBool,
) -> io::Result<u64> {
    let mut writer = Writer::begin(file, head)?;
    for (shard, view) in tables {
        let mut rows = view.range(KeyRange::all());
        loop {
            if is_cancelled.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let piece = next_piece(|| rows.next().transpose().map_err(io::Error::other))?;
            if piece.is_empty() {
                break;
            }
            ensure_room(directory, PIECE_BYTES as u64)?;
            writer.rows(*shard, &piece)?;
            file.sync_data()?;
            // Only a restore reads it, so it should not displace the node's cached data.
            let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
        }
    }
    let (_, totals) = writer.finish()?;
    file.sync_data()?;
    Ok(totals.bytes)
}

/// The next rows, of about [`PIECE_BYTES`]. Empty at the end.
pub(super) fn next_piece<E>(mut next: impl FnMut() -> Result<Option<Row>, E>) -> Result<Vec<Row>, E> {
    let mut piece = Vec::new();
    let mut bytes = 0;
    while bytes < PIECE_BYTES
        && let Some((key, value)) = next()?
    {
        bytes += key.len() + value.len();
        piece.push((key, value));
    }
    Ok(piece)
}
