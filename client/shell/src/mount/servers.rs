//! Keeps the current metadata servers in the recovery journal. A mount may outlive every server in its cluster file, and
//! its next worker must still find the cluster. The sealing key is kept with them, for a worker that reaches no server.

use crate::options::RecoveryJournal;
use crate::transport::Transport;
use holdfast_client_core::recovery_journal::{Change, Key, Value};
use holdfast_client_core::{Config, JournalRecords};
use holdfast_types::{MapVersion, ServerId};
use holdfast_wire::codec::CodecError;
use holdfast_wire::map::ClusterMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The version of the map whose servers this worker has recorded.
#[derive(Default)]
pub(super) struct RecordedServers(Mutex<MapVersion>);

impl RecordedServers {
    /// Records a map's servers, unless those of a newer map are recorded.
    pub fn record(&self, map: &ClusterMap, journal: &dyn RecoveryJournal) {
        let mut recorded = self.0.lock();
        if map.version > *recorded && !map.servers.is_empty() {
            *recorded = map.version;
            journal.remember(vec![
                Change::Put(Key::METADATA_SERVERS, Value::of(&map.servers, Vec::new())),
                Change::Put(Key::SEALING_KEY, Value::of(&map.sealing_key(), Vec::new())),
            ]);
        }
    }
}

/// Puts the servers that the previous worker has recorded before those of the cluster file.
pub(super) fn restore(
    journaled: &JournalRecords,
    config: &mut Config,
    transport: &dyn Transport,
) -> Result<(), CodecError> {
    let Some(value) = journaled.get(Key::METADATA_SERVERS) else { return Ok(()) };
    let recorded: BTreeMap<ServerId, String> = value.read()?;
    transport.learn(&recorded);
    let others = config.servers.iter().filter(|server| !recorded.contains_key(server));
    config.servers = recorded.keys().chain(others).copied().collect();
    Ok(())
}
