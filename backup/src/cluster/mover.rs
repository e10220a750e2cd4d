//! One attempt of a move. [`holdfast_wire::moves`] has the states.
//!
//! ```text
//!    ┌─▶ copy the snapshots that the copy lacks ──▶ is the volume unmounted, and as in the copy? ──▶ switch
//!    │                                                     │ no
//!    └── wait a while, or for the last unmount ◀── a *pass*: take a snapshot, copy it, delete it
//! ```
//! Invariant: the volume is only read, so an attempt may end anywhere. The next one compares the copy with it again.

use super::copier::Copier;
use super::pulse::Pulse;
use super::reading::delete_snapshot;
use super::session::{LEADER_TIMEOUT, describe};
use crate::control::Control;
use crate::error::{Error, Result};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use holdfast_client::{Cluster, ClusterFile, Moves, RequestError, Snapshots};
use holdfast_types::VolumeId;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::moves::{ATTEMPT_LABEL, Activity, Move, ORIGINAL_LABEL, RENEWAL, is_temporary, original_of};
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::volume::{Labels, VolumeRecord};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// After a pass of at most this time, the last one will be short enough.
const PASS_SHORT: Duration = Duration::from_secs(3);
/// While the mover waits, each pass pauses the writers for a moment. So passes take at most a fifth of the time, and
/// are at least this far apart.
const PASSES_APART: Duration = Duration::from_secs(15);
/// The time between two looks for the last unmount.
const POLL: Duration = Duration::from_millis(100);

/// What a move begins to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveStep {
    /// Copies the snapshot with this full name.
    Snapshot(String),
    /// Copies the volume's present contents.
    Pass,
    /// Waits until these sessions on the volume and its snapshots have ended.
    AwaitUnmount(u32),
    /// Cannot go on, for this reason, and tries again later.
    Blocked(String),
}

/// Carries an attempt out, and returns the moved volume. It waits for as long as the volume is mounted.
///
/// # Errors
/// If a file cannot be copied, the cluster does not answer, or the attempt is over. The volume is then as it was,
/// unless the answer to the last request was lost.
pub fn finish_move<'a>(
    file: &'a ClusterFile,
    cluster: &'a Cluster,
    own: &'a Move,
    announce: &'a (dyn Fn(MoveStep) + Sync),
    control: &'a Control,
) -> BoxFuture<'a, Result<VolumeRecord>> {
    async move {
        let (activity, activities) = watch::channel(Activity::Copying);
        let copier = Copier::new(file, cluster, own);
        let pulse = &Pulse::start();
        let control = &pulse.watching(control);
        let mut mover = Mover { cluster, own, copier, activity, pulse, announce, control, passes: 0 };
        let moves = mover.moves();
        let attempt = async {
            tokio::select! {
                moved = mover.run() => moved,
                error = renew(moves, own, activities, pulse, announce) => Err(error),
            }
        };
        let error = match control.guard(attempt).await {
            Ok(record) => return Ok(record),
            Err(error) => error,
        };
        // This opens the volume and fences the mover's sessions. Otherwise the mover's silence opens it.
        if let Err(RequestError::Refused(_)) = Moves::of(cluster, RENEWAL).renew(own, Activity::Stopped).await
            && let Ok(now) = describe(cluster, &own.volume.name).await
            && now.record.id == own.copy.id
        {
            // A switch that seemed to have failed has taken effect.
            return Ok(now.record);
        }
        Err(error)
    }
    .boxed()
}

/// Renews the attempt until the leader says that it is over, which also ends a mover that hangs. A missed renewal only
/// opens the volume.
async fn renew(
    moves: Moves<'_>,
    own: &Move,
    mut activities: watch::Receiver<Activity>,
    pulse: &Pulse,
    announce: &(dyn Fn(MoveStep) + Sync),
) -> Error {
    loop {
        let _ = tokio::time::timeout(RENEWAL, activities.changed()).await;
        let mut activity = *activities.borrow_and_update();
        if activity == Activity::Ready && pulse.is_stalled(Instant::now()) {
            activity = Activity::Copying;
            let reason = "the move makes no progress, so the volume takes mounts again; see `holdfast status`";
            announce(MoveStep::Blocked(reason.into()));
        }
        if let Err(error @ RequestError::Refused(MetadataError::Invalid { .. })) = moves.renew(own, activity).await {
            return error.into();
        }
    }
}

struct Mover<'a> {
    cluster: &'a Cluster,
    own: &'a Move,
    copier: Copier<'a>,
    activity: watch::Sender<Activity>,
    pulse: &'a Pulse,
    announce: &'a (dyn Fn(MoveStep) + Sync),
    control: &'a Control,
    passes: u64,
}

impl<'a> Mover<'a> {
    fn moves(&self) -> Moves<'a> {
        Moves::of(self.cluster, LEADER_TIMEOUT)
    }

    fn snapshots(&self) -> Snapshots<'a> {
        Snapshots::of(self.cluster, LEADER_TIMEOUT)
    }

    async fn run(&mut self) -> Result<VolumeRecord> {
        let mut last_pass = Duration::MAX;
        loop {
            self.copy_snapshots().await?;
            if let Some(record) = self.try_to_switch().await? {
                return Ok(record);
            }
            let started = Instant::now();
            let blocked = self.pass().await?;
            let took = started.elapsed();
            self.pulse.end_pass(took);
            let pause = PASSES_APART.max(took * 4);
            // Further passes would not become much shorter.
            let has_caught_up = took <= PASS_SHORT || took > last_pass / 2;
            last_pass = took;
            if let Some(reason) = blocked {
                self.activity.send_replace(Activity::Copying);
                (self.announce)(MoveStep::Blocked(reason));
                tokio::time::sleep(pause).await;
            } else if has_caught_up || *self.activity.borrow() == Activity::Ready {
                self.become_ready().await?;
                self.await_unmount(pause).await?;
            }
        }
    }

    /// The move, as long as this attempt lasts.
    async fn look(&self) -> Result<Move> {
        let now = self.moves().find(self.own.volume.id).await?.filter(|now| now.attempt == self.own.attempt);
        now.ok_or_else(|| Error::Invalid("the move was cancelled, or another command has taken it over".into()))
    }

    async fn become_ready(&self) -> Result<()> {
        if self.activity.send_replace(Activity::Ready) != Activity::Ready {
            self.moves().renew(self.own, Activity::Ready).await?;
        }
        Ok(())
    }

    async fn await_unmount(&self, patience: Duration) -> Result<()> {
        let until = Instant::now() + patience;
        let mut announced = 0;
        loop {
            let mounts = self.look().await?.mounts;
            self.pulse.beat();
            if mounts == 0 || Instant::now() >= until {
                return Ok(());
            }
            if std::mem::replace(&mut announced, mounts) != mounts {
                (self.announce)(MoveStep::AwaitUnmount(mounts));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Copies the volume's snapshots that have no copy yet, oldest first, and deletes the copies of deleted ones.
    async fn copy_snapshots(&mut self) -> Result<()> {
        // Those of a volume that was undeleted under another name keep the old one.
        let all = self.snapshots().list(None).await?;
        let is_wanted = |one: &&Snapshot| one.source == self.own.volume.id && !is_temporary(one);
        let wanted: Vec<&Snapshot> = all.iter().filter(is_wanted).collect();
        let mut lacking: BTreeSet<VolumeId> = wanted.iter().map(|one| one.id).collect();
        for copy in all.iter().filter(|one| one.source == self.own.copy.id) {
            if !original_of(copy).is_some_and(|original| lacking.remove(&original)) {
                self.snapshots().delete(copy.id).await?;
            }
        }
        for original in wanted.into_iter().filter(|one| lacking.contains(&one.id)) {
            (self.announce)(MoveStep::Snapshot(original.full_name()));
            if self.copier.copy(original, self.control).await? {
                let mut labels = self.labels();
                labels.insert(ORIGINAL_LABEL.into(), original.id.0.to_string());
                let name = format!("copy-{}-{}", self.own.attempt, original.id.0);
                self.snapshots().create(&self.own.copy.name, &name, labels).await?;
            }
        }
        Ok(())
    }

    fn labels(&self) -> Labels {
        Labels::from([(ATTEMPT_LABEL.into(), self.own.attempt.to_string())])
    }

    /// Returns why the copy may lack writes that it would otherwise have.
    async fn pass(&mut self) -> Result<Option<String>> {
        (self.announce)(MoveStep::Pass);
        self.passes += 1;
        let name = format!("move-{}-{}", self.own.attempt, self.passes);
        let snapshot = match self.snapshots().create(&self.own.volume.name, &name, self.labels()).await {
            Err(RequestError::Refused(MetadataError::SnapshotFailed { reason })) => return Ok(Some(reason)),
            taken => taken?,
        };
        self.copier.copy(&snapshot, self.control).await?;
        delete_snapshot(self.cluster, snapshot.id).await?;
        let reason =
            |mounts| format!("{mounts} may still resume with unflushed writes; `holdfast admin fence` ends that");
        Ok(snapshot.lacks_writes_of().map(reason))
    }

    /// `None` if the volume is mounted, or the copy lacks some of its contents.
    async fn try_to_switch(&mut self) -> Result<Option<VolumeRecord>> {
        loop {
            let now = self.look().await?;
            let Some(holds) = self.copier.holds().filter(|holds| now.mounts == 0 && now.is_current(*holds)) else {
                return Ok(None);
            };
            self.become_ready().await?;
            let facts = describe(self.cluster, &self.own.volume.name).await?;
            if let Some(record) = self.moves().switch(&now, &facts, holds).await? {
                return Ok(Some(record));
            }
            // Its labels have changed, or it has a new snapshot.
            tokio::time::sleep(POLL).await;
            self.copy_snapshots().await?;
        }
    }
}
