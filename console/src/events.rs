//! A copy of the cluster's events, so that a poll fetches only the new ones.

use anyhow::Result;
use holdfast_admin::events::{EventReader, EventReport};
use holdfast_client::Cluster;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// As many as the cluster keeps.
pub const EVENTS_MAX: usize = 4096;
/// The copy is read anew after this time, because a restore of the metadata replaces the list.
const COPY_LIFE: Duration = Duration::from_mins(1);

/// The copy. Clones share it.
#[derive(Clone, Default)]
pub struct EventCopy(Arc<Mutex<Option<Read>>>);

struct Read {
    begun: Instant,
    reader: EventReader,
    events: Vec<EventReport>,
}

impl EventCopy {
    /// Updates the copy and returns its last `count` events, oldest first.
    pub async fn last(self, cluster: Cluster, count: usize) -> Result<Vec<EventReport>> {
        let mut copy = self.0.lock().await;
        copy.take_if(|read| read.begun.elapsed() > COPY_LIFE);
        let new = || Read { begun: Instant::now(), reader: EventReader::default(), events: Vec::new() };
        let Read { reader, events, .. } = copy.get_or_insert_with(new);
        events.extend(reader.next(&cluster).await?);
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        Ok(events[events.len().saturating_sub(count)..].to_vec())
    }
}
