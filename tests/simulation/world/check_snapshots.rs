//! Checks the snapshots of the clients' volume. Each has one instant: the commit of its entry in shard 1's log.
//!
//! * That instant lies between the request and its answer.
//! * The names, attributes and sizes are the model's at that entry.
//! * The bytes are what a read at that instant would return. `check_data` and `check_appends` judge those reads.
//!
//! The operator itself checks that no member changes afterwards.

use super::Sim;
use super::check_names::Timeline;
use super::record::Moment;
use super::snapshots::image::Image;
use holdfast_metadata_core::LogEntry;
use holdfast_metadata_core::inspect::{VolumesEntry, entry_about};
use holdfast_types::VolumeId;

impl Sim {
    /// Decodes an entry of shard 1, without what concerns only the operator's mounts.
    pub(super) fn clients_entry(&self, entry: &LogEntry) -> Option<VolumesEntry> {
        // The other kinds change Raft's members.
        let data: &[u8] = if entry.kind == 0 { &entry.data } else { &[] };
        let (Some(operator), Some(volume)) = (&self.operator, self.record.volume) else {
            return holdfast_metadata_core::inspect::volumes_entry(data);
        };
        Some(match entry_about(data, volume)? {
            VolumesEntry::Mutate { session, .. }
            | VolumesEntry::Abort { session, .. }
            | VolumesEntry::Attach { session, .. }
            | VolumesEntry::Resume { session, .. }
                if operator.sessions.contains(&session) =>
            {
                VolumesEntry::Other
            }
            entry => entry,
        })
    }

    /// The snapshots of the clients' volume that the operator has read.
    pub(super) fn snapshots_read(&self) -> Vec<(VolumeId, Moment, Image)> {
        let Some(operator) = &self.operator else { return Vec::new() };
        let album = operator.album.borrow();
        let read = album
            .taken
            .iter()
            .filter_map(|taken| Some((taken.id, *self.record.snapshots.get(&taken.id)?, taken.content.get()?.clone())));
        read.collect()
    }

    pub(super) fn check_snapshots(&self, timeline: &Timeline) -> Result<(), String> {
        let Some(operator) = &self.operator else { return Ok(()) };
        for taken in &operator.album.borrow().taken {
            let id = taken.id;
            let (Some(moment), Some(model)) = (self.record.snapshots.get(&id), timeline.snapshots.get(&id)) else {
                return Err(format!("snapshot {id} was answered but never committed"));
            };
            if !(taken.between.0..taken.between.1).contains(&moment.orders.0) {
                return Err(format!("snapshot {id} was committed at {}, outside its request", moment.at));
            }
            if let Some(image) = taken.content.get() {
                image.check_facts(model).map_err(|what| format!("snapshot {id} of {}: {what}", moment.at))?;
            }
        }
        Ok(())
    }
}
