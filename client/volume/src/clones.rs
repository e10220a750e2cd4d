//! Creates volumes from snapshots, and from other volumes through a temporary snapshot.
//!
//! Invariants:
//! * A clone has none of its source's labels but its former places, and appears with its contents and labels in one step.
//! * Each attempt takes a temporary snapshot of its own, so it never clones what an abandoned attempt left.
//! * Any process may delete a temporary snapshot at any time. The attempt that took it then takes another.

use crate::cluster::{Cluster, Refusal};
use crate::error::VolumeError;
use crate::ledger::{DRIVER, Ledger};
use crate::lifecycle::Volumes;
use crate::snapshots::{Snapshots, TEMPORARY, snapshot_size, taker};
use crate::spec::{Source, VolumeSpec, volume_name};
use holdfast_types::{SetId, VolumeId};
use holdfast_wire::places::FormerPlaces;
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::volume::{Limits, VolumeFacts};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

/// Creates an orchestrator's clones.
#[derive(Debug)]
pub struct Clones<'a, C> {
    volumes: &'a Volumes<C>,
    /// See [`Clones::shrinking`].
    shrinks: bool,
}

impl<'a, C: Cluster> Clones<'a, C> {
    /// The clones of the orchestrator of `volumes`. None may be smaller than its source.
    pub fn of(volumes: &'a Volumes<C>) -> Self {
        Self { volumes, shrinks: false }
    }

    /// Lets a clone be smaller than its source, if the files fit.
    #[must_use]
    pub fn shrinking(self) -> Self {
        Self { shrinks: true, ..self }
    }

    /// Creates a volume with the contents of `source`, or returns the one that was created for the same request, even
    /// if the source is gone by now. Without a size in `spec`, the clone gets its source's.
    ///
    /// # Errors
    /// [`VolumeError::Different`], [`VolumeError::NoSnapshot`], [`VolumeError::NoVolume`], [`VolumeError::OutOfRange`],
    /// [`VolumeError::NotTaken`].
    pub async fn create(&self, spec: &VolumeSpec, source: &Source) -> Result<VolumeFacts, VolumeError> {
        let name = volume_name(&spec.name)?;
        let _lock = self.volumes.lock_volume(&name).await?;
        loop {
            if let Some(facts) = self.volumes.existing(&name, spec, Some(source)).await? {
                if let Source::Volume(volume) = source {
                    self.drop_temporary(volume, Some(&name)).await?;
                }
                return Ok(facts);
            }
            let snapshot = match source {
                Source::Snapshot(id) => Snapshots::of(self.volumes).get(id).await?,
                Source::Volume(volume) => self.take_temporary(volume, &name, spec).await?,
            };
            if let Err(error) = self.clone_from(&snapshot, &name, spec, source).await {
                // After any other error, the orchestrator may never call again.
                if matches!(source, Source::Volume(_)) && !matches!(error, VolumeError::Unavailable { .. }) {
                    self.drop_one(&snapshot).await?;
                }
                return Err(error);
            }
        }
    }

    /// One attempt. The next lookup shows whether the volume exists, and whether it is ours.
    async fn clone_from(
        &self,
        snapshot: &Snapshot,
        name: &str,
        spec: &VolumeSpec,
        source: &Source,
    ) -> Result<(), VolumeError> {
        let least = if self.shrinks { snapshot.bytes } else { snapshot_size(snapshot) };
        let bytes = spec.capacity.chosen_for(least)?.or(snapshot.limits.bytes.map(|_| snapshot_size(snapshot)));
        if let Some(inodes) = spec.inodes.filter(|inodes| *inodes < snapshot.inodes) {
            let reason = format!("the source has {} inodes; raise the limit of {inodes}", snapshot.inodes);
            return Err(VolumeError::Invalid { reason });
        }
        let former = FormerPlaces::of(&snapshot.labels);
        self.check_placement(SetId::of(snapshot.family), &former, spec).await?;
        let mut labels = Ledger::new(name, self.volumes.driver(), spec).with_source(source).into_labels();
        former.write(&mut labels);
        let limits = Limits { bytes, inodes: spec.inodes };
        match self.volumes.cluster().clone_volume(snapshot.id, name, limits, spec.open, labels).await {
            Ok(()) | Err(Refusal::Exists | Refusal::NoSnapshot) => Ok(()),
            Err(refusal) => Err(refusal.about(name)),
        }
    }

    /// Refuses another pool or number of replicas than the source has, or had before a move.
    async fn check_placement(
        &self,
        source: SetId,
        former: &FormerPlaces,
        spec: &VolumeSpec,
    ) -> Result<(), VolumeError> {
        if let Some(wanted) = spec.placement.replicas.filter(|wanted| !former.has_replicas(*wanted)) {
            let has = source.replicas().unwrap_or(self.volumes.usual_replicas(&spec.name).await?);
            if has != wanted {
                let reason =
                    format!("a clone has its source's number of replicas ({has}); ask for that number, or for none");
                return Err(VolumeError::Invalid { reason });
            }
        }
        let Some(wanted) = spec.placement.pool.as_ref().filter(|wanted| !former.has_pool(wanted)) else {
            return Ok(());
        };
        let pools = self.volumes.cluster().pools().await.map_err(|refusal| refusal.about(&spec.name))?;
        if !pools.is_name_of(wanted, source.pool()) {
            let has = pools.name_of(source.pool()).unwrap_or("unknown");
            let reason = format!("a clone is in its source's pool ({has}); ask for that pool, or for none");
            return Err(VolumeError::Invalid { reason });
        }
        Ok(())
    }

    async fn take_temporary(&self, volume: &str, clone: &str, spec: &VolumeSpec) -> Result<Snapshot, VolumeError> {
        let limit = self.volumes.get(volume).await?.record.bytes_max;
        // Before the writers are paused for a request that cannot succeed.
        spec.capacity.chosen_for(limit.filter(|_| !self.shrinks).unwrap_or(0))?;
        // No name of an orchestrator's other snapshots begins with a dot.
        let name = format!(".clone-{:016x}", RandomState::new().hash_one(clone));
        let labels = [(DRIVER.into(), self.volumes.driver().into()), (TEMPORARY.into(), clone.into())].into();
        Snapshots::of(self.volumes).create(volume, &name, labels).await.map_err(|refusal| refusal.about(volume))
    }

    /// Deletes the temporary snapshots of a volume: those for one clone, or all.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn drop_temporary(&self, volume: &str, clone: Option<&str>) -> Result<(), VolumeError> {
        for snapshot in self.temporary(Some(volume)).await? {
            if clone.is_none_or(|clone| snapshot.labels[TEMPORARY] == clone) {
                self.drop_one(&snapshot).await?;
            }
        }
        Ok(())
    }

    /// Deletes the temporary snapshots that the previous sweep has `seen`, and returns the others. They are left by
    /// requests that were interrupted and never repeated.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn sweep(&self, seen: &BTreeSet<VolumeId>) -> Result<BTreeSet<VolumeId>, VolumeError> {
        let mut new = BTreeSet::new();
        for snapshot in self.temporary(None).await? {
            if seen.contains(&snapshot.id) {
                self.drop_one(&snapshot).await?;
            } else {
                new.insert(snapshot.id);
            }
        }
        Ok(new)
    }

    async fn temporary(&self, volume: Option<&str>) -> Result<Vec<Snapshot>, VolumeError> {
        let mut all = Snapshots::of(self.volumes).all(volume, None).await?;
        all.retain(|snapshot| {
            taker(snapshot) == Some(self.volumes.driver()) && snapshot.labels.contains_key(TEMPORARY)
        });
        Ok(all)
    }

    async fn drop_one(&self, snapshot: &Snapshot) -> Result<(), VolumeError> {
        match self.volumes.cluster().delete_snapshot(snapshot.id).await {
            // An administrator has mounted it. A later sweep deletes it.
            Err(Refusal::Busy { .. }) => Ok(()),
            done => done.map_err(|refusal| refusal.about(&snapshot.volume)),
        }
    }
}

#[cfg(test)]
mod tests;
