//! Collects sealed blobs into packs, and uploads those in the background.

use crate::bucket::Bucket;
use crate::control::joined;
use crate::error::Result;
use crate::format::{Folder, Id, PackBuilder, RunId};
use std::sync::Arc;
use tokio::task::JoinSet;

/// The most packs in flight.
const UPLOADS: usize = 4;
/// The most blobs of a pack, because its table is read as a whole.
const BLOBS_MAX: usize = 8192;

/// Blobs of one kind are read together, so each kind has packs of its own.
#[derive(Clone, Copy)]
pub enum Kind {
    /// The data of files.
    Data,
    /// Trees and sums.
    Metadata,
}

pub struct Writer {
    bucket: Arc<Bucket>,
    run: RunId,
    pack_bytes: u64,
    open: [PackBuilder; 2],
    uploads: JoinSet<Result<()>>,
}

impl Writer {
    /// `data_bytes` is the size of the volume or the repository.
    pub fn new(bucket: &Arc<Bucket>, run: RunId, data_bytes: u64) -> Self {
        Self {
            bucket: Arc::clone(bucket),
            run,
            pack_bytes: bucket.pack_bytes(data_bytes),
            open: Default::default(),
            uploads: Default::default(),
        }
    }

    pub async fn add(&mut self, kind: Kind, id: Id, sealed: &[u8]) -> Result<()> {
        let pack = &mut self.open[kind as usize];
        pack.add(id, sealed);
        if pack.bytes() >= self.pack_bytes || pack.blobs() >= BLOBS_MAX { self.close(kind).await } else { Ok(()) }
    }

    async fn close(&mut self, kind: Kind) -> Result<()> {
        let pack = std::mem::take(&mut self.open[kind as usize]);
        if pack.bytes() > 0 {
            self.wait_for(UPLOADS - 1).await?;
            let (bucket, (name, bytes)) = (Arc::clone(&self.bucket), pack.finish(self.bucket.keys(), self.run));
            self.uploads.spawn(async move { bucket.put(Folder::Packs.path(name), bytes).await });
        }
        Ok(())
    }

    async fn wait_for(&mut self, in_flight: usize) -> Result<()> {
        while self.uploads.len() > in_flight {
            joined(self.uploads.join_next().await.expect("an upload is in flight"))??;
        }
        Ok(())
    }

    /// Every blob is durable when this returns.
    pub async fn finish(mut self) -> Result<()> {
        self.close(Kind::Data).await?;
        self.close(Kind::Metadata).await?;
        self.wait_for(0).await
    }
}
