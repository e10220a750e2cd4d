//! One orchestrator's view of a cluster's snapshots: its own, and those that an administrator or a schedule took.
//!
//! Invariants:
//! * A [`snapshot_id`] never names a later snapshot.
//! * A repeated request never returns the snapshot of an earlier volume that had the same name.
//! * An orchestrator deletes only the snapshots that it took.

use crate::cluster::{Cluster, Refusal};
use crate::error::VolumeError;
use crate::ledger::{DRIVER, Ledger, digest};
use crate::lifecycle::Volumes;
use crate::locks::VolumeLock;
use crate::spec::volume_name;
use holdfast_types::VolumeId;
use holdfast_wire::deletion::NAME_LABEL;
use holdfast_wire::moves;
use holdfast_wire::snapshot::{Snapshot, split_name};
use holdfast_wire::volume::Labels;
use std::collections::BTreeMap;

pub(crate) use holdfast_wire::snapshot::CLONE_LABEL as TEMPORARY;

/// An orchestrator's id for a snapshot. The digest keeps an id from another cluster from matching. A move of the
/// snapshot's volume does not change it.
pub fn snapshot_id(snapshot: &Snapshot) -> String {
    format!("snap-{}-{}", snapshot.first_id().0, digest(&format!("{}/{}", snapshot.created.as_nanos(), snapshot.name)))
}

/// The size of a snapshot's volume: its limit at the time, or without one the space in use.
pub fn snapshot_size(snapshot: &Snapshot) -> u64 {
    snapshot.limits.bytes.unwrap_or(0).max(snapshot.bytes)
}

/// The orchestrator that took a snapshot.
pub(crate) fn taker(snapshot: &Snapshot) -> Option<&str> {
    snapshot.labels.get(DRIVER).map(String::as_str)
}

/// Whether a snapshot only serves a clone or a move that is in progress.
fn is_internal(snapshot: &Snapshot) -> bool {
    snapshot.labels.contains_key(TEMPORARY) || moves::attempt_of(snapshot).is_some()
}

/// The snapshots available to an orchestrator. Every method fails if the cluster does not answer.
#[derive(Debug)]
pub struct Snapshots<'a, C> {
    volumes: &'a Volumes<C>,
}

impl<'a, C: Cluster> Snapshots<'a, C> {
    /// The snapshots of the orchestrator of `volumes`.
    pub fn of(volumes: &'a Volumes<C>) -> Self {
        Self { volumes }
    }

    /// Takes a snapshot, or returns the one that was taken for the same request. `asked` is unique among the
    /// orchestrator's snapshots of all volumes.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::SnapshotExists`], [`VolumeError::NotTaken`].
    pub async fn take(&self, volume: &str, asked: &str) -> Result<Snapshot, VolumeError> {
        let name = volume_name(asked)?;
        let _lock = self.lock_name(&name).await?;
        let exists = |difference: String| VolumeError::SnapshotExists { name: asked.into(), difference };
        let mut taken = None::<VolumeId>;
        let mut was_refused = false;
        loop {
            let named = self.all(None, Some(&name)).await?;
            let source = self.volumes.usable(volume).await?.map(|facts| facts.first_id());
            if let Some(first) = named.iter().find(|snapshot| self.is_own(snapshot)) {
                let is_same = source.map_or(first.volume == volume, |source| source == first.first_source());
                if is_same && first.group().is_none() {
                    return Ok(first.clone());
                }
                // Another process has used the name for another volume at the same time.
                if let Some(surplus) = taken.filter(|taken| *taken != first.id) {
                    self.volumes.cluster().delete_snapshot(surplus).await.map_err(|refusal| refusal.about(volume))?;
                }
                if first.group().is_some() {
                    return Err(exists("is a group snapshot".into()));
                }
                let which = if first.volume == volume { "an earlier volume" } else { "volume" };
                return Err(exists(format!("was taken of {which} {:?}", first.volume)));
            }
            if source.is_none() {
                return Err(VolumeError::NoVolume { name: volume.into() });
            }
            if named.iter().any(|snapshot| snapshot.volume == volume) {
                return Err(exists(format!("was not taken by {}", self.volumes.driver())));
            }
            match self.create(volume, &name, self.labels(asked)).await {
                Ok(snapshot) => taken = Some(snapshot.id),
                Err(Refusal::Exists) if was_refused => {
                    let reason = format!("a volume has the name \"{volume}@{name}\"; choose another for the snapshot");
                    return Err(VolumeError::Invalid { reason });
                }
                // The next lookup shows whether it is ours.
                Err(Refusal::Exists) => was_refused = true,
                Err(refusal) => return Err(refusal.about(volume)),
            }
        }
    }

    /// Keeps this process's other requests from using a name for a snapshot or a group.
    pub(crate) async fn lock_name(&self, name: &str) -> Result<VolumeLock, VolumeError> {
        // No volume's name contains a slash.
        self.volumes.lock_volume(&format!("snapshot/{name}")).await
    }

    /// The labels of a snapshot that the orchestrator has asked for under this name.
    pub(crate) fn labels(&self, asked: &str) -> Labels {
        [(DRIVER.into(), self.volumes.driver().into()), (NAME_LABEL.into(), asked.into())].into()
    }

    /// Asks the cluster for a snapshot of the volume with this name.
    pub(crate) async fn create(&self, volume: &str, name: &str, labels: Labels) -> Result<Snapshot, Refusal> {
        match self.volumes.cluster().snapshot(volume, name, labels.clone()).await {
            // A move may have changed the volume's id during the request.
            Err(Refusal::NoVolume) => self.volumes.cluster().snapshot(volume, name, labels).await,
            done => done,
        }
    }

    /// Looks a snapshot up by its [`snapshot_id`], or as `VOLUME@NAME`.
    ///
    /// # Errors
    /// [`VolumeError::Foreign`].
    pub async fn find(&self, id: &str) -> Result<Option<Snapshot>, VolumeError> {
        let found = if let Some((volume, name)) = split_name(id) {
            self.page(Some(volume), Some(name), VolumeId(0)).await?.pop()
        } else if let Some(before) = number_in(id).and_then(|number| number.checked_sub(1)) {
            let is_meant = |snapshot: &Snapshot| snapshot_id(snapshot) == id;
            match self.page(None, None, VolumeId(before)).await?.into_iter().next().filter(is_meant) {
                // A move has given it another number, or it is gone.
                None => self.all(None, None).await?.into_iter().find(is_meant),
                found => found,
            }
        } else {
            None
        };
        let Some(snapshot) = found.filter(|snapshot| !snapshot.labels.contains_key(TEMPORARY)) else { return Ok(None) };
        match self.other_driver(&snapshot).await? {
            Some(driver) => Err(VolumeError::Foreign { name: snapshot.volume, driver }),
            None => Ok(Some(snapshot)),
        }
    }

    /// Like [`Self::find`], but the snapshot must exist.
    ///
    /// # Errors
    /// [`VolumeError::NoSnapshot`], [`VolumeError::Foreign`].
    pub async fn get(&self, id: &str) -> Result<Snapshot, VolumeError> {
        self.find(id).await?.ok_or_else(|| VolumeError::NoSnapshot { name: id.into() })
    }

    /// Deletes a snapshot. Succeeds if there is none. Its clones are unaffected.
    ///
    /// # Errors
    /// [`VolumeError::SnapshotKept`] if it is mounted or was not taken by this orchestrator.
    pub async fn delete(&self, id: &str) -> Result<(), VolumeError> {
        let mut found = self.find(id).await?;
        while let Some(snapshot) = found {
            self.delete_found(&snapshot).await?;
            // A move may have given it another number meanwhile.
            let named = self.page(Some(&snapshot.volume), Some(&snapshot.name), VolumeId(0)).await?.pop();
            found = named.filter(|now| now.first_id() == snapshot.first_id());
        }
        Ok(())
    }

    pub(crate) async fn delete_found(&self, snapshot: &Snapshot) -> Result<(), VolumeError> {
        let kept = |reason: String| Err(VolumeError::SnapshotKept { name: snapshot.full_name(), reason });
        if !self.is_own(snapshot) {
            return kept("an administrator or a schedule took it; use `holdfast snapshot delete`".into());
        }
        match self.volumes.cluster().delete_snapshot(snapshot.id).await {
            Err(busy @ Refusal::Busy { .. }) => {
                kept(format!("{busy}; `holdfast sessions` shows where. Unmount it first"))
            }
            done => done.map_err(|refusal| refusal.about(&snapshot.full_name())),
        }
    }

    /// Lists up to `count` snapshots (0: all), oldest first, whose numbers are above `after`. The second value says
    /// whether there are more. `volume` selects those of the volume with that name, or if there is none, of the deleted
    /// ones.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn list(
        &self,
        volume: Option<&str>,
        after: u64,
        count: usize,
    ) -> Result<(Vec<Snapshot>, bool), VolumeError> {
        let source = match volume {
            Some(name) => self.volumes.find(name).await?.map(|facts| facts.first_id()),
            None => None,
        };
        let mut found = Vec::new();
        let mut after = VolumeId(after);
        let mut foreign = BTreeMap::new();
        loop {
            let page = self.page(volume, None, after).await?;
            let Some(last) = page.last() else { return Ok((found, false)) };
            after = last.id;
            for snapshot in page {
                if is_internal(&snapshot) || source.is_some_and(|source| source != snapshot.first_source()) {
                    continue;
                }
                let key = (snapshot.source, taker(&snapshot).map(str::to_owned));
                let is_foreign = match foreign.get(&key).copied() {
                    Some(known) => known,
                    None => self.other_driver(&snapshot).await?.is_some(),
                };
                foreign.insert(key, is_foreign);
                if is_foreign {
                    continue;
                }
                if count > 0 && found.len() == count {
                    return Ok((found, true));
                }
                found.push(snapshot);
            }
        }
    }

    /// All snapshots with these names, including those of other tools, oldest first.
    pub(crate) async fn all(&self, volume: Option<&str>, name: Option<&str>) -> Result<Vec<Snapshot>, VolumeError> {
        let mut all: Vec<Snapshot> = Vec::new();
        loop {
            let after = all.last().map_or(VolumeId(0), |last| last.id);
            let page = self.page(volume, name, after).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    async fn page(
        &self,
        volume: Option<&str>,
        name: Option<&str>,
        after: VolumeId,
    ) -> Result<Vec<Snapshot>, VolumeError> {
        let page = self.volumes.cluster().snapshots(volume, name, after).await;
        page.map_err(|refusal| refusal.about(volume.unwrap_or_default()))
    }

    pub(crate) fn is_own(&self, snapshot: &Snapshot) -> bool {
        taker(snapshot) == Some(self.volumes.driver())
    }

    /// The orchestrator that took a snapshot or manages its volume, if it is another one.
    pub(crate) async fn other_driver(&self, snapshot: &Snapshot) -> Result<Option<String>, VolumeError> {
        let driver = match taker(snapshot) {
            Some(driver) => Some(driver.to_owned()),
            None => {
                let source = self.volumes.find(&snapshot.volume).await?;
                let source = source.filter(|facts| facts.first_id() == snapshot.first_source());
                source.and_then(|facts| Ledger::of(&facts).driver().map(str::to_owned))
            }
        };
        Ok(driver.filter(|driver| driver != self.volumes.driver()))
    }
}

/// The snapshot's number in a [`snapshot_id`].
fn number_in(id: &str) -> Option<u64> {
    id.strip_prefix("snap-")?.split_once('-')?.0.parse().ok()
}

#[cfg(test)]
mod tests;
