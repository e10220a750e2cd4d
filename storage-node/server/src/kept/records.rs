//! The task that writes the scrub records and the lists of damaged blocks.

use super::damage::DamageFile;
use super::scrub::ScrubFile;
use crate::chunk_store::ChunkStore;
use crate::config::Config;
use crate::medium::Medium;
use holdfast_types::DiskId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often new scrub records and damaged blocks are written to disk.
const SCRUBS_KEPT: Duration = Duration::from_secs(2);

/// Opens the list of each open disk.
pub(crate) fn damage_files(
    config: &Config,
    stores: &[(DiskId, ChunkStore<Medium>)],
) -> Arc<BTreeMap<DiskId, DamageFile<Medium>>> {
    let open = |(id, store): &(DiskId, ChunkStore<Medium>)| {
        let disk = config.disks.iter().find(|disk| disk.disk_id() == *id)?;
        Some((*id, DamageFile::open(disk.store(), store.reader())))
    };
    Arc::new(stores.iter().filter_map(open).collect())
}

/// Periodically flushes the scrub records and the lists of damaged blocks.
pub(crate) async fn keep_records(scrubs: Arc<ScrubFile>, damage: Arc<BTreeMap<DiskId, DamageFile<Medium>>>) {
    let mut ticks = tokio::time::interval(SCRUBS_KEPT);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !scrubs.has_changed() && !damage.values().any(DamageFile::has_changed) {
            continue;
        }
        let scrubs = Arc::clone(&scrubs);
        let damage = Arc::clone(&damage);
        let flush = move || {
            scrubs.flush();
            for file in damage.values() {
                file.flush();
            }
        };
        // A hung disk must not block the runtime. A panic is already logged.
        let _ = tokio::task::spawn_blocking(flush).await;
    }
}
