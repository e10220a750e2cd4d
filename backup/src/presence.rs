//! Markers that show which commands are running, so that a prune does not undo their work.
//!
//! They only save work: no guarantee depends on them. Their age is measured by the store's clock, unless the store
//! is too full for a marker.

use crate::bucket::Bucket;
use crate::error::{Result, unless_full};
use crate::format::{Folder, RunId, RunName, random};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::AbortHandle;

/// How often a marker is rewritten.
const HEARTBEAT: Duration = Duration::from_mins(1);

/// This command's marker. If it is dropped, the marker stays and ages.
pub struct Presence {
    bucket: Arc<Bucket>,
    name: RunName,
    heartbeat: AbortHandle,
}

/// The other commands, as their markers show them.
#[derive(Default)]
pub struct Activity {
    /// The runs that are alive, and the interrupted backups that one of them may be resuming.
    pub runs: BTreeSet<RunId>,
    /// The subjects of the runs that are alive.
    pub subjects: BTreeSet<u64>,
    /// The other markers.
    pub abandoned: Vec<RunName>,
    /// What is older than this, by the store's clock, is abandoned.
    pub horizon_ms: i64,
}

impl Presence {
    /// Without a subject, the run is its own, and goes on even if the store has no room for its marker.
    pub async fn begin(bucket: &Arc<Bucket>, subject: Option<u64>) -> Result<Self> {
        let run = u64::from_le_bytes(random());
        let name = RunName { run: RunId(run), subject: subject.unwrap_or(run) };
        let marked = bucket.mark(Folder::Running, &[name]).await;
        if subject.is_some() {
            marked?;
        } else {
            unless_full(marked)?;
        }
        let beating = Arc::clone(bucket);
        let heartbeat = tokio::spawn(async move {
            loop {
                tokio::time::sleep(HEARTBEAT).await;
                if let Err(error) = beating.mark(Folder::Running, &[name]).await {
                    tracing::debug!(%error, "cannot refresh the marker of a running command");
                }
            }
        });
        Ok(Self { bucket: Arc::clone(bucket), name, heartbeat: heartbeat.abort_handle() })
    }

    pub fn run(&self) -> RunId {
        self.name.run
    }

    /// The markers of this subject that exist now, including this run's.
    pub async fn of_subject(&self) -> Result<Vec<RunName>> {
        let markers = self.bucket.list::<RunName>(Folder::Running).await?;
        Ok(markers.into_iter().map(|(name, _)| name).filter(|name| name.subject == self.name.subject).collect())
    }

    pub async fn others(&self, abandon_after: Duration) -> Result<Activity> {
        let mut markers = self.bucket.list::<RunName>(Folder::Running).await?;
        let host_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        let own = markers.iter().find(|(name, _)| *name == self.name);
        let now_ms = own.map_or_else(host_ms, |(_, own)| own.modified_ms);
        markers.retain(|(name, _)| *name != self.name);
        let patience_ms = i64::try_from(abandon_after.as_millis()).unwrap_or(i64::MAX);
        // A marker from the future is as doubtful as an old one.
        let is_alive = |modified_ms: i64| modified_ms.abs_diff(now_ms) < patience_ms.unsigned_abs();
        let alive = markers.iter().filter(|(_, marker)| is_alive(marker.modified_ms));
        let subjects = alive.map(|(name, _)| name.subject).collect();
        let mut activity = Activity { subjects, horizon_ms: now_ms.saturating_sub(patience_ms), ..Activity::default() };
        for (name, _) in markers {
            if activity.subjects.contains(&name.subject) {
                activity.runs.insert(name.run);
            } else {
                activity.abandoned.push(name);
            }
        }
        Ok(activity)
    }

    /// Deletes the marker, and those of runs that this one has superseded. A run that is alive writes its own again.
    pub async fn end(self, mut superseded: Vec<RunName>) {
        self.heartbeat.abort();
        superseded.retain(|name| *name != self.name);
        superseded.push(self.name);
        if let Err(error) = self.bucket.delete(Folder::Running, &superseded).await {
            tracing::debug!(%error, "cannot delete the marker of a finished command");
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.heartbeat.abort();
    }
}
