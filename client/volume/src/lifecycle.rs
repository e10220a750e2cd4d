//! Creates, finds, changes and deletes volumes.

use crate::attachment::Attachment;
use crate::cluster::{Cluster, PAGE, Refusal};
use crate::condition::Conditions;
use crate::error::VolumeError;
use crate::ledger::Ledger;
use crate::locks::{VolumeLock, VolumeLocks};
use crate::rates::RateChange;
use crate::space;
use crate::spec::{Capacity, NODES_PREFIX, Source, VolumeSpec, volume_name};
use holdfast_wire::admin::SessionStatus;
use holdfast_wire::browsing;
use holdfast_wire::moves::COPY_LABEL;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::pools::Placement;
use holdfast_wire::rates::Rates;
use holdfast_wire::schedule::Schedule;
use holdfast_wire::volume::{Limits, VolumeFacts};
use std::collections::BTreeMap;

/// One orchestrator's view of a cluster's volumes. Cheap to clone; clones serialize their operations on a volume.
#[derive(Clone, Debug)]
pub struct Volumes<C> {
    cluster: C,
    driver: &'static str,
    /// See [`Volumes::own_only`].
    own_only: bool,
    /// See [`Volumes::publishing`].
    publishes: bool,
    locks: VolumeLocks,
}

/// The plugins' record of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Managed {
    /// The managing orchestrator; `None` if an administrator created the volume.
    pub driver: Option<String>,
    /// The orchestrator's name for the volume.
    pub name: String,
    /// The parameters that it was created with.
    pub parameters: BTreeMap<String, String>,
    /// For an inline volume, the node of its pod.
    pub ephemeral_on: Option<String>,
    /// For a clone that the orchestrator created, its source.
    pub source: Option<Source>,
}

impl<C: Cluster> Volumes<C> {
    /// The volumes available to the orchestrator `driver`: its own, and those that an administrator created. Other
    /// orchestrators' volumes are never touched.
    pub fn new(cluster: C, driver: &'static str) -> Self {
        Self { cluster, driver, own_only: false, publishes: false, locks: VolumeLocks::default() }
    }

    /// Protects an administrator's volumes from an orchestrator that may delete any volume that it lists. The
    /// orchestrator can then use them by name, but not delete them. They are listed only while attached, because the
    /// orchestrator reattaches volumes that are missing from the list.
    #[must_use]
    pub fn own_only(self) -> Self {
        Self { own_only: true, ..self }
    }

    /// Publishes each attachment to its node, for an orchestrator whose nodes may have credentials of their own.
    #[must_use]
    pub fn publishing(self) -> Self {
        Self { publishes: true, ..self }
    }

    pub(crate) fn publishes(&self) -> bool {
        self.publishes
    }

    /// The orchestrator.
    pub fn driver(&self) -> &'static str {
        self.driver
    }

    pub fn cluster(&self) -> &C {
        &self.cluster
    }

    pub(crate) async fn lock_volume(&self, name: &str) -> Result<VolumeLock, VolumeError> {
        self.locks.take(name).await
    }

    /// Looks a volume up by its name in the cluster, whichever orchestrator manages it.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<VolumeFacts>, VolumeError> {
        self.cluster.describe(name).await.map_err(|refusal| refusal.about(name))
    }

    /// Looks a volume up by its name in the cluster.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::Foreign`].
    pub async fn get(&self, name: &str) -> Result<VolumeFacts, VolumeError> {
        self.usable(name).await?.ok_or_else(|| VolumeError::NoVolume { name: name.into() })
    }

    /// A volume that this orchestrator may use, if there is one of that name.
    pub(crate) async fn usable(&self, name: &str) -> Result<Option<VolumeFacts>, VolumeError> {
        // The volumes of the node registry are internal.
        let found = self.find(name).await?.filter(|facts| !facts.record.name.starts_with(NODES_PREFIX));
        match found.as_ref().and_then(|facts| self.other_driver(facts)) {
            Some(driver) => Err(VolumeError::Foreign { name: name.into(), driver }),
            None => Ok(found),
        }
    }

    /// The orchestrator that manages a volume, if it is another one.
    fn other_driver(&self, facts: &VolumeFacts) -> Option<String> {
        Ledger::of(facts).driver().filter(|driver| *driver != self.driver).map(str::to_owned)
    }

    /// Whether a volume is an administrator's and this orchestrator may not delete it.
    fn is_spared(&self, facts: &VolumeFacts) -> bool {
        self.own_only && Ledger::of(facts).driver().is_none()
    }

    /// The plugins' record of a volume.
    ///
    /// # Errors
    /// [`VolumeError::Broken`] when its labels cannot be read.
    pub fn managed(&self, facts: &VolumeFacts) -> Result<Managed, VolumeError> {
        let ledger = Ledger::of(facts);
        Ok(Managed {
            driver: ledger.driver().map(str::to_owned),
            name: ledger.asked().to_owned(),
            parameters: ledger.parameters()?,
            ephemeral_on: ledger.ephemeral_on().map(str::to_owned),
            source: ledger.source()?,
        })
    }

    /// Replaces the labels if they are unchanged since `seen`. Returns whether it did.
    pub(crate) async fn relabel(&self, seen: &VolumeFacts, ledger: Ledger) -> Result<bool, VolumeError> {
        match self.cluster.label(seen, ledger.into_labels()).await {
            // The caller's next lookup finds that the volume is gone.
            Err(Refusal::NoVolume) => Ok(false),
            done => done.map_err(|refusal| refusal.about(&seen.record.name)),
        }
    }

    /// Creates a volume, or returns the one that was created for the same specification.
    ///
    /// # Errors
    /// [`VolumeError::Different`] if a volume of that name has other properties, [`VolumeError::Invalid`].
    pub async fn create(&self, spec: &VolumeSpec) -> Result<VolumeFacts, VolumeError> {
        let name = volume_name(&spec.name)?;
        let _lock = self.lock_volume(&name).await?;
        loop {
            if let Some(facts) = self.existing(&name, spec, None).await? {
                return Ok(facts);
            }
            let labels = Ledger::new(&name, self.driver, spec).into_labels();
            let placement = self.own_placement(spec).await?;
            if spec.placement.replicas == Some(1) {
                tracing::warn!(volume = name, "{}", holdfast_types::pool::ONE_REPLICA_WARNING);
            }
            let created = if placement == Placement::default() {
                self.cluster.create(&name, spec.limits(), spec.open, labels).await
            } else {
                self.cluster.create_placed(&name, spec.limits(), spec.open, labels, &placement).await
            };
            match created {
                // The next lookup shows whether it is ours.
                Ok(()) | Err(Refusal::Exists) => {}
                Err(refusal) => return Err(refusal.about(&name)),
            }
        }
    }

    /// The requested placement without what is the cluster's default, which servers of any release provide.
    async fn own_placement(&self, spec: &VolumeSpec) -> Result<Placement, VolumeError> {
        let replicas = match spec.placement.replicas {
            Some(replicas) => (replicas != self.usual_replicas(&spec.name).await?).then_some(replicas),
            None => None,
        };
        Ok(Placement { pool: spec.placement.named_pool().map(str::to_owned), replicas })
    }

    /// The cluster's number of replicas. An error is about `volume`.
    pub(crate) async fn usual_replicas(&self, volume: &str) -> Result<u32, VolumeError> {
        Ok(self.cluster.status().await.map_err(|refusal| refusal.about(volume))?.replicas)
    }

    /// The volume of that name, if there is one. It must have been created for the same specification and source.
    pub(crate) async fn existing(
        &self,
        name: &str,
        spec: &VolumeSpec,
        source: Option<&Source>,
    ) -> Result<Option<VolumeFacts>, VolumeError> {
        let Some(facts) = self.find(name).await? else { return Ok(None) };
        match self.difference(&facts, spec, source)? {
            None => Ok(Some(facts)),
            Some(difference) => Err(VolumeError::Different { name: spec.name.clone(), difference }),
        }
    }

    /// Describes how a volume differs from a specification.
    fn difference(
        &self,
        facts: &VolumeFacts,
        spec: &VolumeSpec,
        source: Option<&Source>,
    ) -> Result<Option<String>, VolumeError> {
        let managed = self.managed(facts)?;
        let by = |driver: &Option<String>| driver.clone().unwrap_or_else(|| "an administrator".into());
        if managed.driver.as_deref() != Some(self.driver) {
            return Ok(Some(format!("was made by {}, not by {}", by(&managed.driver), self.driver)));
        }
        if managed.name != spec.name {
            return Ok(Some(format!("was made for {:?}", managed.name)));
        }
        if managed.source.as_ref() != source {
            return Ok(Some(match managed.source {
                Some(Source::Snapshot(id)) => format!("was made from snapshot {id:?}"),
                Some(Source::Volume(name)) => format!("was made from volume {name:?}"),
                None => "was made empty".into(),
            }));
        }
        if managed.parameters != spec.parameters {
            let has = &managed.parameters;
            let wanted = &spec.parameters;
            return Ok(Some(format!("was made with the parameters {has:?}, not {wanted:?}")));
        }
        if managed.ephemeral_on != spec.ephemeral_on {
            return Ok(Some("belongs to another node, or only one of it and the request is inline".into()));
        }
        let bytes = facts.record.bytes_max;
        if !spec.capacity.admits(bytes) {
            let has = bytes.map_or_else(|| "has no size limit".into(), |bytes| format!("has {bytes} bytes"));
            let Capacity { required, limit } = spec.capacity;
            return Ok(Some(format!(
                "{has}, but the request requires {required} bytes and its limit is {limit} (0: none)"
            )));
        }
        Ok(None)
    }

    /// Atomically deletes a volume. Succeeds if there is none. An administrator can undelete it, unless it is inline or unretained.
    ///
    /// The attachments in `lost` belong to silent nodes, and do not block the deletion. A mount does, and so does a
    /// newer attachment.
    ///
    /// # Errors
    /// [`VolumeError::InUse`] while it is attached or mounted, [`VolumeError::Foreign`],
    /// [`VolumeError::Administrators`].
    pub async fn delete(&self, name: &str, lost: &[Attachment]) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        loop {
            let Some(facts) = self.usable(name).await? else { return Ok(()) };
            if self.is_spared(&facts) {
                return Err(VolumeError::Administrators { name: name.into() });
            }
            let attached = Ledger::of(&facts).attachments()?;
            let holds = |attached: &&Attachment| attached.ends_at.is_none() && !lost.contains(attached);
            if let Some(attached) = attached.iter().find(holds) {
                let by = format!("it is attached to node {:?}; detach it there first", attached.node_for(self.driver));
                return Err(VolumeError::InUse { name: name.into(), by });
            }
            if attached.iter().any(|attached| attached.ends_at.is_some()) {
                self.detach_all(name, |attached| attached.ends_at.is_some()).await?;
                continue;
            }
            // Conditional on the labels, so that a concurrent attachment keeps the volume.
            match self.cluster.delete(&facts).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(Refusal::NoVolume) => {
                    let has_moved = self.find(name).await?.is_some_and(|now| now.first_id() == facts.first_id());
                    if !has_moved {
                        return Ok(());
                    }
                }
                Err(refusal) => return Err(refusal.about(name)),
            }
        }
    }

    /// Grows a volume to the required size, immediately and online; it never shrinks. Returns its size, or `None` if it
    /// has no limit.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::OutOfRange`] if the volume already exceeds `capacity.limit`.
    pub async fn expand(&self, name: &str, capacity: Capacity) -> Result<Option<u64>, VolumeError> {
        let _lock = self.lock_volume(name).await?;
        let limits = self.get(name).await?.record.limits();
        if capacity.admits(limits.bytes) {
            return Ok(limits.bytes);
        }
        match limits.bytes {
            Some(bytes) if bytes < capacity.required => {
                let larger = Limits { bytes: Some(capacity.required), ..limits };
                self.cluster.limit(name, larger).await.map_err(|refusal| refusal.about(name))?;
                Ok(larger.bytes)
            }
            other => {
                let has = other.map_or_else(|| "no limit".into(), |bytes| format!("{bytes} bytes"));
                let reason = format!("volume {name:?} has {has}, more than {}; volumes cannot shrink", capacity.limit);
                Err(VolumeError::OutOfRange { reason })
            }
        }
    }

    /// Changes a volume's limits.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`].
    pub async fn set_limits(&self, name: &str, change: impl FnOnce(Limits) -> Limits) -> Result<Limits, VolumeError> {
        let _lock = self.lock_volume(name).await?;
        let before = self.get(name).await?.record.limits();
        let after = change(before);
        if after != before {
            self.cluster.limit(name, after).await.map_err(|refusal| refusal.about(name))?;
        }
        Ok(after)
    }

    /// Changes the default open policy of a volume's files.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`].
    pub async fn set_open(&self, name: &str, change: impl FnOnce(OpenPolicy) -> OpenPolicy) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        let before = self.get(name).await?.record.open;
        let after = change(before);
        if after != before {
            self.cluster.set_open(name, after).await.map_err(|refusal| refusal.about(name))?;
        }
        Ok(())
    }

    /// Changes a volume's schedule. The snapshots and backups that exist stay.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::Invalid`] if `change` fails.
    pub async fn set_schedule(
        &self,
        name: &str,
        change: impl Fn(&Schedule) -> Result<Schedule, String>,
    ) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        loop {
            let mut facts = self.get(name).await?;
            let before = Schedule::of(&facts.labels).unwrap_or_default();
            let after = change(&before).map_err(|reason| VolumeError::Invalid { reason })?;
            if after == before {
                return Ok(());
            }
            after.write(&mut facts.labels);
            if self.relabel(&facts, Ledger::of(&facts)).await? {
                return Ok(());
            }
        }
    }

    /// Changes a volume's rate limits.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`].
    pub async fn set_rates(&self, name: &str, change: &RateChange) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        loop {
            let mut facts = self.get(name).await?;
            let before = Rates::of(&facts.labels).unwrap_or_default();
            let after = change.after(before);
            if after == before {
                return Ok(());
            }
            after.write(&mut facts.labels);
            if self.relabel(&facts, Ledger::of(&facts)).await? {
                return Ok(());
            }
        }
    }

    /// Makes a volume's mounts show or hide its snapshots.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`].
    pub async fn set_browsing(&self, name: &str, is_on: bool) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        loop {
            let mut facts = self.get(name).await?;
            let was_on = browsing::is_on(&facts.labels);
            browsing::set(&mut facts.labels, is_on);
            if was_on == is_on || self.relabel(&facts, Ledger::of(&facts)).await? {
                return Ok(());
            }
        }
    }

    /// Lists up to `count` volumes (0: all) in name order, starting after `after`, without other orchestrators'
    /// volumes. If there are more, the second value is the name to continue after.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn list(&self, after: &str, count: usize) -> Result<(Vec<VolumeFacts>, Option<String>), VolumeError> {
        let mut found: Vec<VolumeFacts> = Vec::new();
        let mut after = after.to_owned();
        loop {
            let page = self.cluster.describe_after(&after, PAGE).await.map_err(|refusal| refusal.about(&after))?;
            let Some(last) = page.last() else { return Ok((found, None)) };
            last.record.name.clone_into(&mut after);
            for facts in page {
                let is_unused = || self.attachments_readable(&facts).0.is_empty();
                let is_others = self.other_driver(&facts).is_some() || (self.is_spared(&facts) && is_unused());
                let is_copy = facts.labels.contains_key(COPY_LABEL) && is_unused();
                if facts.record.name.starts_with(NODES_PREFIX) || is_copy || is_others {
                    continue;
                }
                if count > 0 && found.len() == count {
                    let last = found.last().map(|facts| facts.record.name.clone());
                    return Ok((found, last));
                }
                found.push(facts);
            }
        }
    }

    /// Bytes that new volumes with this placement could still hold.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn available_bytes(&self, placement: &Placement) -> Result<u64, VolumeError> {
        let status = self.cluster.status().await.map_err(|refusal| refusal.about(""))?;
        let pools = self.cluster.pools().await.map_err(|refusal| refusal.about(""))?;
        let replicas = placement.replicas.unwrap_or(status.replicas);
        Ok(space::available_bytes(&status.storage, &pools, placement.named_pool(), replicas))
    }

    /// The health of all volumes.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn conditions(&self) -> Result<Conditions, VolumeError> {
        let about = |refusal: Refusal| refusal.about("");
        let health = self.cluster.health().await.map_err(about)?;
        Ok(Conditions { health, pools: self.cluster.pools().await.map_err(about)? })
    }

    /// Whether writes to some of a volume's groups wait for storage nodes.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn writes_wait(&self, name: &str) -> Result<bool, VolumeError> {
        let about = |refusal: Refusal| refusal.about(name);
        Ok(self.cluster.status().await.map_err(about)?.groups_waiting > 0
            && self.cluster.health().await.map_err(about)?.blocks(Some(name)))
    }

    /// The mounts of a volume.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn sessions(&self, facts: &VolumeFacts) -> Result<Vec<SessionStatus>, VolumeError> {
        let status = self.cluster.status().await.map_err(|refusal| refusal.about(&facts.record.name))?;
        Ok(status.sessions.into_iter().filter(|session| session.volume == facts.record.id).collect())
    }
}

#[cfg(test)]
mod tests;
