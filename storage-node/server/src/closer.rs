//! Closes the files of each disk that has failed for good, so that an operator can unmount and repair it while the
//! node serves from its other disks.

use crate::chunk_store::Reader;
use crate::inspect::Inspector;
use crate::kept::damage::DamageFile;
use crate::medium::Medium;
use crate::owner::Owner;
use crate::status::SharedStatus;
use crate::verdict::lasting;
use holdfast_types::DiskId;
use holdfast_types::limits::NODE_HEARTBEAT;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a disk's workers may take to end, and the pause between looks. One that hangs keeps the files open.
const WORKERS_END: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(10);

/// The holders of the disks' stores.
pub(crate) struct Closer {
    pub status: Arc<SharedStatus>,
    pub owner: Arc<Owner>,
    pub inspector: Arc<Inspector>,
    pub damage: Arc<BTreeMap<DiskId, DamageFile<Medium>>>,
}

impl Closer {
    /// Never ends.
    pub async fn run(self) {
        let mut closed = BTreeSet::new();
        loop {
            tokio::time::sleep_until(holdfast_rpc::next_beat(NODE_HEARTBEAT)).await;
            for id in lasting(&self.status).into_keys().filter(|id| closed.insert(*id)) {
                self.close(id);
            }
        }
    }

    fn close(&self, id: DiskId) {
        let Some(disk) = self.owner.take_disk(id) else { return };
        let reader = disk.reader();
        disk.stop();
        drop(disk);
        self.inspector.forget(id);
        if let Some(file) = self.damage.get(&id) {
            file.close();
        }
        let keeper = Arc::clone(&self.status.keeper);
        tokio::task::spawn_blocking(move || {
            keeper.close(Some(id));
            drop_last(id, reader);
        });
    }
}

/// Closing the files may wait for the disk, so it must not fall to a reader on the event loop.
fn drop_last(disk: DiskId, reader: Reader<Medium>) {
    let deadline = Instant::now() + WORKERS_END;
    while !reader.is_last() {
        if Instant::now() >= deadline {
            return tracing::warn!(%disk, "the failed disk's files are still open; stop the node to unmount it");
        }
        std::thread::sleep(PAUSE);
    }
    drop(reader);
    tracing::info!(%disk, "the failed disk is closed, and can be unmounted");
}
