//! One orchestrator's view of group snapshots. A group is the set of [`Snapshots`] that carry its id.
//!
//! Invariants:
//! * A name belongs to one snapshot or one group of the orchestrator, never to both.
//! * A repeated request returns its group only if that has all its members, and they are of the same volumes.

use crate::cluster::{Cluster, Refusal};
use crate::error::VolumeError;
use crate::lifecycle::Volumes;
use crate::snapshots::{Snapshots, snapshot_id};
use crate::spec::volume_name;
use holdfast_types::VolumeId;
use holdfast_wire::snapshot::{Snapshot, check_members};

/// A group snapshot that has at least one member left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotGroup {
    /// Its id, which is never reused.
    pub id: String,
    /// The members that exist, by their volumes' names.
    pub members: Vec<Snapshot>,
    /// The number of members that it was taken with.
    size: usize,
}

impl SnapshotGroup {
    /// The group `id`, if any of these snapshots is a member.
    fn among(snapshots: &[Snapshot], id: &str) -> Option<Self> {
        let is_member = |snapshot: &&Snapshot| snapshot.group().is_some_and(|group| group.id == id);
        let mut members: Vec<Snapshot> = snapshots.iter().filter(is_member).cloned().collect();
        members.sort_by(|one, other| one.volume.cmp(&other.volume));
        let size = members.first()?.group()?.size;
        Some(Self { id: id.into(), members, size })
    }

    /// Whether no member was deleted.
    pub fn is_complete(&self) -> bool {
        self.members.len() == self.size
    }

    /// Whether it has a snapshot of each of these volumes, and no other. A deleted volume has only its name.
    fn is_of(&self, sources: &[(&String, Option<VolumeId>)]) -> bool {
        let is_taken = |(name, id): &(&String, Option<VolumeId>)| {
            self.members.iter().any(|member| id.map_or(member.volume == **name, |id| id == member.first_source()))
        };
        sources.len() == self.size && sources.iter().all(is_taken)
    }

    /// Checks the caller's list of members, if it has one. That also names those that are deleted by now.
    fn require_listed(&self, listed: &[String]) -> Result<(), VolumeError> {
        let is_listed =
            |member: &Snapshot| listed.contains(&snapshot_id(member)) || listed.contains(&member.full_name());
        if listed.is_empty() || (listed.len() == self.size && self.members.iter().all(is_listed)) {
            return Ok(());
        }
        let names: Vec<String> = self.members.iter().map(Snapshot::full_name).collect();
        let Self { id, size, .. } = self;
        let reason =
            format!("group snapshot {id} was taken with {size} snapshots and has {names:?}; list exactly those");
        Err(VolumeError::Invalid { reason })
    }
}

/// The group snapshots available to an orchestrator. Every method fails if the cluster does not answer.
#[derive(Debug)]
pub struct SnapshotGroups<'a, C> {
    volumes: &'a Volumes<C>,
    snapshots: Snapshots<'a, C>,
}

impl<'a, C: Cluster> SnapshotGroups<'a, C> {
    /// The groups of the orchestrator of `volumes`.
    pub fn of(volumes: &'a Volumes<C>) -> Self {
        Self { volumes, snapshots: Snapshots::of(volumes) }
    }

    /// Takes a group, or returns the one that was taken for the same request. The order of the volumes does not matter.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`], [`VolumeError::NoVolume`], [`VolumeError::Foreign`], [`VolumeError::SnapshotExists`],
    /// [`VolumeError::NotTaken`].
    pub async fn take(&self, volumes: &[String], asked: &str) -> Result<SnapshotGroup, VolumeError> {
        check_members(volumes).map_err(|reason| VolumeError::Invalid { reason })?;
        let name = volume_name(asked)?;
        let _lock = self.snapshots.lock_name(&name).await?;
        let exists = |difference: String| VolumeError::SnapshotExists { name: asked.into(), difference };
        let mut taken: Vec<Snapshot> = Vec::new();
        let mut was_refused = false;
        loop {
            let named = self.snapshots.all(None, Some(&name)).await?;
            let mut sources = Vec::new();
            for volume in volumes {
                sources.push((volume, self.volumes.usable(volume).await?.map(|facts| facts.first_id())));
            }
            if let Some(first) = named.iter().find(|snapshot| self.snapshots.is_own(snapshot)) {
                let difference = match first.group().and_then(|group| SnapshotGroup::among(&named, group.id)) {
                    Some(group) if group.is_of(&sources) => return Ok(group),
                    Some(group) if group.is_complete() => "is a group of other volumes",
                    Some(_) => "is a group that has lost a member",
                    None => "is no group snapshot",
                };
                // Another process has used the name for other volumes at the same time.
                for surplus in taken.iter().filter(|member| member.group() != first.group()) {
                    self.snapshots.delete_found(surplus).await?;
                }
                return Err(exists(difference.into()));
            }
            if let Some((missing, _)) = sources.iter().find(|(_, id)| id.is_none()) {
                return Err(VolumeError::NoVolume { name: (*missing).clone() });
            }
            if let Some(other) = named.iter().find(|snapshot| volumes.contains(&snapshot.volume)) {
                return Err(exists(format!(
                    "was taken of volume {:?}, but not by {}",
                    other.volume,
                    self.volumes.driver()
                )));
            }
            match self.volumes.cluster().snapshot_group(volumes, &name, self.snapshots.labels(asked)).await {
                Ok(members) => taken = members,
                // The next lookup shows whether the name is ours, and whether a volume is gone or has only moved.
                Err(Refusal::Exists | Refusal::NoVolume) if !was_refused => was_refused = true,
                Err(Refusal::Exists) => {
                    let reason = format!("a volume has the name \"VOLUME@{name}\"; choose another for the group");
                    return Err(VolumeError::Invalid { reason });
                }
                Err(refusal) => return Err(refusal.about(&volumes.join(", "))),
            }
        }
    }

    /// Looks a group up by its id. `listed` is empty, or names all its members, by their ids or as `VOLUME@NAME`.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`] if it has other members, [`VolumeError::Foreign`].
    pub async fn find(&self, id: &str, listed: &[String]) -> Result<Option<SnapshotGroup>, VolumeError> {
        let Some(group) = SnapshotGroup::among(&self.snapshots.all(None, None).await?, id) else { return Ok(None) };
        for member in &group.members {
            if let Some(driver) = self.snapshots.other_driver(member).await? {
                return Err(VolumeError::Foreign { name: member.volume.clone(), driver });
            }
        }
        group.require_listed(listed)?;
        Ok(Some(group))
    }

    /// Deletes a group's members one by one. Succeeds if there are none. Their clones are unaffected.
    ///
    /// # Errors
    /// As [`Self::find`] and [`Snapshots::delete`]. A later call deletes the rest.
    pub async fn delete(&self, id: &str, listed: &[String]) -> Result<(), VolumeError> {
        // A move may give a member another number meanwhile.
        while let Some(group) = self.find(id, listed).await? {
            for member in &group.members {
                self.snapshots.delete_found(member).await?;
            }
        }
        Ok(())
    }
}
