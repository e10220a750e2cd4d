//! One run of a standby's follower: applies the backup that its `course` gives, or another if that one fails.
//!
//! A follower with read access cannot keep a prune from removing its backup. It then keeps what it has written, and goes
//! on with the newest backup in the same attempt. Only the difference is left, so each pass is shorter.

use crate::bucket::Bucket;
use crate::cluster::{Attempt, course_of, keep_contents};
use crate::control::{Control, Phase, Progress};
use crate::course::Obstacle;
use crate::error::{Error, Result};
use crate::format::BackupId;
use crate::kinship::Newer;
use crate::presence::Presence;
use crate::reader::Reader;
use crate::{descent, markers};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_wire::scheduler::StandbyStatus;
use holdfast_wire::volume::Labels;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The passes in a row that may lose their backup without getting nearer to its end. One or two may be bad luck.
const STALLS_MAX: u32 = 3;

/// What a run of the follower has found.
#[derive(Clone, Debug)]
pub struct Followed {
    /// Why the standby still lacks its source's newest data, if that is known.
    pub obstacle: Option<Obstacle>,
    /// It has reached a new point.
    pub has_advanced: bool,
    /// A backup of another volume that is newer than the source's last.
    pub newer: Option<Newer>,
}

pub struct Follower<'a> {
    bucket: &'a Arc<Bucket>,
    file: &'a ClusterFile,
    cluster: &'a Cluster,
    status: &'a StandbyStatus,
    /// The point has blocks that no replica can read.
    is_damaged: bool,
    control: Control,
    /// The fewest bytes that any pass had left.
    bytes_left: Arc<AtomicU64>,
    attempt: Option<Attempt<'a>>,
}

impl<'a> Follower<'a> {
    pub fn new(
        bucket: &'a Arc<Bucket>,
        file: &'a ClusterFile,
        cluster: &'a Cluster,
        status: &'a StandbyStatus,
        is_damaged: bool,
        control: &Control,
    ) -> Self {
        let bytes_left = Arc::new(AtomicU64::new(u64::MAX));
        let noted = Arc::clone(&bytes_left);
        let outer = control.clone();
        let report = move |progress: Progress| {
            if progress.phase == Phase::Restore {
                noted.fetch_min(progress.total.saturating_sub(progress.done), Relaxed);
            }
            outer.report(progress);
        };
        let control = Control { progress: Some(Arc::new(report)), ..control.clone() };
        Self { bucket, file, cluster, status, is_damaged, control, bytes_left, attempt: None }
    }

    pub async fn run(mut self) -> Result<Followed> {
        let mut course = course_of(self.file, self.cluster, self.status).await?;
        course.may_lack_data |= self.is_damaged;
        let mut has_own_contents = self.status.standby.attempt == 0;
        let mut damaged = Vec::new();
        let mut damage = None;
        let mut stalls = 0;
        loop {
            let mut listing = markers::listing(self.bucket).await?;
            listing.backups.retain(|backup| !damaged.contains(&backup.id));
            let chosen = course.next(&listing);
            if let Some(damage) = damage.take_if(|_| !matches!(chosen, Ok((Some(_), _)))) {
                return Err(damage);
            }
            let (next, obstacle) = chosen?;
            let newer = course.newer(&listing, next);
            let Some(backup) = next else { return Ok(Followed { obstacle, has_advanced: false, newer }) };
            if std::mem::take(&mut has_own_contents) {
                keep_contents(self.cluster, self.status).await?;
            }
            let id = backup.id;
            let labels = descent::of_point(backup, listing.history(backup.origin.key()).position(backup));
            let bytes_left = self.bytes_left.load(Relaxed);
            match self.apply(id, labels).await {
                Ok(()) => {
                    let obstacle = damage.map(|damage| Obstacle::Other(damage.to_string())).or(obstacle);
                    return Ok(Followed { obstacle, has_advanced: true, newer });
                }
                Err(Error::NoBackup(_) | Error::Damaged(_)) if !self.bucket.is_complete(id).await? => {
                    tracing::info!(volume = self.status.name, backup = %id, "the standby's backup was pruned meanwhile");
                    stalls = if self.bytes_left.load(Relaxed) < bytes_left { 0 } else { stalls + 1 };
                    if stalls == STALLS_MAX {
                        return Err(Error::Outrun);
                    }
                    // Before the next backup is chosen, because this may take longer than that is kept.
                    if let Some(attempt) = &mut self.attempt {
                        attempt.survey(self.bucket.keys(), &self.control).await?;
                    }
                }
                // An older backup may still be newer than the point. A new attempt starts from that.
                Err(Error::Damaged(why)) => {
                    self.attempt = None;
                    damaged.push(id);
                    damage.get_or_insert(Error::Damaged(format!("cannot apply backup {id}: {why}")));
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn apply(&mut self, id: BackupId, labels: Labels) -> Result<()> {
        // It keeps a prune from removing the backup meanwhile. The credentials may be read-only.
        let presence = Presence::begin(self.bucket, Some(id.0)).await.ok();
        let applied = async {
            let manifest = self.bucket.manifest(id).await?;
            let reader = Reader::open(self.bucket).await?;
            let attempt = match self.attempt.take() {
                Some(attempt) => attempt,
                None => Attempt::begin(self.file, self.cluster, self.status, self.is_damaged).await?,
            };
            self.attempt.insert(attempt).reach(&reader, &manifest, labels, &self.control).await
        };
        let applied = applied.await;
        if let Some(presence) = presence {
            presence.end(Vec::new()).await;
        }
        applied
    }
}
