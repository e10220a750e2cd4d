//! Families: a volume, its snapshots, their clones, and the tree of layers in which they share data. Feature level 2.
//!
//! ```text
//! branch 0:  0.0 ── 0.1 ── 0.2     the snapshots end at 0.0 and 0.1; the first volume writes to 0.2
//!                     └─── 1.0     a clone of the second snapshot writes to 1.0
//! ```
//! Rows and chunks have at most one *version* in each layer. A member reads the version in the nearest layer on its path
//! to the root. `docs/design/snapshots.md` explains the design.
//!
//! Invariants:
//! * A layer's number is greater than those of its ancestors, and its first byte is 0.
//! * A new member starts with the versions of an existing one. So no member will ever read a version that none reads now.

use holdfast_types::{MapVersion, SnapshotNumber as Layer, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most volumes and snapshots in a family. Each change of a family is sent to every storage node.
pub const MEMBERS_MAX: usize = 4096;
/// The most branches between a member and the root: one for each clone or rollback in its history.
pub const DEPTH_MAX: usize = 1024;
/// The bits of a branch's number, and of a layer's position on its branch.
const BITS: u32 = 28;
const POSITION_MAX: u64 = (1 << BITS) - 1;

/// The branch that a layer lies on.
pub fn branch(layer: Layer) -> u64 {
    layer.0 >> BITS
}

/// The layers that a member reads: the last one of each branch on its path, nearest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestry(Vec<Layer>);

impl Ancestry {
    /// The member's own layer.
    pub fn tip(&self) -> Layer {
        self.0.first().copied().unwrap_or_default()
    }

    /// The number of branches on the path.
    pub fn depth(&self) -> usize {
        self.0.len()
    }

    /// Whether a layer lies on the path.
    pub fn contains(&self, layer: Layer) -> bool {
        self.0
            .iter()
            .find(|last| branch(**last) <= branch(layer))
            .is_some_and(|last| branch(*last) == branch(layer) && layer <= *last)
    }

    /// The version that the member reads, among ascending `versions`.
    pub fn resolve(&self, versions: &[Layer]) -> Option<Layer> {
        self.0.iter().find_map(|last| {
            let nearest = versions[..versions.partition_point(|version| version <= last)].last();
            nearest.copied().filter(|version| branch(*version) == branch(*last))
        })
    }
}

/// Why a family cannot grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FamilyFull {
    /// [`MEMBERS_MAX`]
    #[error(
        "a volume, its snapshots and their clones number at most {MEMBERS_MAX}; delete some, and purge deleted clones"
    )]
    Members,
    /// [`DEPTH_MAX`], or the layer numbers are used up.
    #[error("the volume's history of clones and rollbacks is too long; copy its files to a new volume")]
    History,
}

/// The volumes and snapshots that share data. A volume that never had a snapshot is in no family, and uses layer 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Family {
    /// The id of its first volume, which stands in the keys of all its rows and chunks.
    pub id: VolumeId,
    /// The map version of its last change.
    pub version: MapVersion,
    /// The layer that each volume writes to.
    volumes: BTreeMap<VolumeId, Layer>,
    /// The last layer of each snapshot.
    snapshots: BTreeMap<VolumeId, Layer>,
    /// The layer from which each branch in use starts.
    parents: BTreeMap<u64, Layer>,
    branch_next: u64,
    /// How often a member has let go of layers.
    releases: u64,
}

impl Family {
    /// The family of a volume that has no snapshot yet.
    pub fn of(id: VolumeId) -> Self {
        Self {
            id,
            version: MapVersion(0),
            volumes: BTreeMap::from([(id, Layer(0))]),
            snapshots: BTreeMap::new(),
            parents: BTreeMap::new(),
            branch_next: 1,
            releases: 0,
        }
    }

    /// The volumes, each with the layer that it writes to.
    pub fn volumes(&self) -> &BTreeMap<VolumeId, Layer> {
        &self.volumes
    }

    /// The snapshots, each with its last layer.
    pub fn snapshots(&self) -> &BTreeMap<VolumeId, Layer> {
        &self.snapshots
    }

    /// The volumes and the snapshots, each with its layer.
    pub fn members(&self) -> impl Iterator<Item = (VolumeId, Layer)> + '_ {
        self.volumes.iter().chain(&self.snapshots).map(|(member, layer)| (*member, *layer))
    }

    /// A member's layer.
    pub fn layer(&self, member: VolumeId) -> Option<Layer> {
        self.volumes.get(&member).or_else(|| self.snapshots.get(&member)).copied()
    }

    /// The volume that writes to the branch of a layer.
    pub fn writer(&self, layer: Layer) -> Option<VolumeId> {
        self.volumes.iter().find(|(_, own)| branch(**own) == branch(layer)).map(|(volume, _)| *volume)
    }

    /// Whether it has no member left.
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.snapshots.is_empty()
    }

    /// A count that rises whenever versions may have lost their last reader.
    pub fn releases(&self) -> u64 {
        self.releases
    }

    /// The layer from which the branch of a layer starts.
    pub fn parent(&self, layer: Layer) -> Option<Layer> {
        self.parents.get(&branch(layer)).copied()
    }

    /// The path from a layer to the root.
    pub fn ancestry(&self, layer: Layer) -> Ancestry {
        Ancestry(std::iter::successors(Some(layer), |layer| self.parent(*layer)).collect())
    }

    /// Each volume, its layer, and the first layer of its branch that no other member reads.
    pub fn private_layers(&self) -> impl Iterator<Item = (VolumeId, Layer, Layer)> + '_ {
        let shared: BTreeSet<Layer> = self.snapshots.values().chain(self.parents.values()).copied().collect();
        self.volumes.iter().map(move |(volume, layer)| {
            let first = Layer(branch(*layer) << BITS);
            (*volume, *layer, shared.range(first..*layer).next_back().map_or(first, |last| last.next()))
        })
    }

    /// The family after its last member has left.
    #[must_use]
    pub fn emptied(&self, version: MapVersion) -> Self {
        Self { version, volumes: BTreeMap::new(), releases: self.releases + 1, ..Self::of(self.id) }
    }

    /// Keeps a volume's layer as a snapshot, and moves the volume to the next layer. Returns the snapshot's layer.
    ///
    /// # Errors
    /// [`FamilyFull`]; nothing has changed.
    ///
    /// # Panics
    /// If the volume is not a member.
    pub fn seal(&mut self, volume: VolumeId, snapshot: VolumeId) -> Result<Layer, FamilyFull> {
        let layer = self.volumes[&volume];
        self.require_room()?;
        if layer.0 & POSITION_MAX == POSITION_MAX {
            return Err(FamilyFull::History);
        }
        self.snapshots.insert(snapshot, layer);
        self.volumes.insert(volume, layer.next());
        Ok(layer)
    }

    /// Starts a volume on a new branch from a snapshot: a clone, or a member that is rolled back.
    ///
    /// # Errors
    /// [`FamilyFull`]; nothing has changed.
    ///
    /// # Panics
    /// If the snapshot is not a member.
    pub fn branch_from(&mut self, snapshot: VolumeId, volume: VolumeId) -> Result<(), FamilyFull> {
        let parent = self.snapshots[&snapshot];
        if !self.volumes.contains_key(&volume) {
            self.require_room()?;
        }
        if self.branch_next > POSITION_MAX || self.ancestry(parent).0.len() >= DEPTH_MAX {
            return Err(FamilyFull::History);
        }
        self.parents.insert(self.branch_next, parent);
        if self.volumes.insert(volume, Layer(self.branch_next << BITS)).is_some() {
            self.release();
        }
        self.branch_next += 1;
        Ok(())
    }

    /// Removes a volume or a snapshot.
    pub fn remove(&mut self, member: VolumeId) {
        if self.volumes.remove(&member).or_else(|| self.snapshots.remove(&member)).is_some() {
            self.release();
        }
    }

    /// Moves each volume to where it is in a later state of the family, and so follows its rollbacks.
    pub fn follow_volumes(&mut self, later: &Self) {
        for (volume, layer) in &mut self.volumes {
            match later.volumes.get(volume) {
                Some(now) if branch(*now) == branch(*layer) => *layer = (*layer).max(*now),
                Some(now) => *layer = *now,
                None => {}
            }
        }
        self.parents.extend(&later.parents);
        self.branch_next = self.branch_next.max(later.branch_next);
    }

    /// The member whose present rows a volume starts from when it moves to `path`: a snapshot, or the volume itself if
    /// the path leads through its layer. `None` if the path starts from a state that no member has.
    pub fn origin(&self, volume: VolumeId, path: &Ancestry) -> Option<VolumeId> {
        if self.volumes.get(&volume).is_some_and(|own| path.contains(*own)) {
            return Some(volume);
        }
        let known = path.0.iter().skip(1).find(|last| branch(**last) < self.branch_next)?;
        self.snapshots.iter().find(|(_, layer)| *layer == known).map(|(snapshot, _)| *snapshot)
    }

    /// Skips the layers and branches that may have been used since a metadata backup. Each volume then reads what was
    /// written to its branch meanwhile.
    pub fn leap(&mut self, by: u64) {
        for layer in self.volumes.values_mut() {
            layer.0 = layer.0.saturating_add(by).min(layer.0 | POSITION_MAX);
        }
        self.branch_next = self.branch_next.saturating_add(by);
        self.release();
    }

    fn require_room(&self) -> Result<(), FamilyFull> {
        if self.volumes.len() + self.snapshots.len() < MEMBERS_MAX { Ok(()) } else { Err(FamilyFull::Members) }
    }

    /// Forgets the branches that no member descends from.
    fn release(&mut self) {
        let mut used = BTreeSet::new();
        for (_, layer) in self.members() {
            let mut at = Some(layer);
            while let Some(layer) = at.filter(|layer| used.insert(branch(*layer))) {
                at = self.parent(layer);
            }
        }
        self.parents.retain(|number, _| used.contains(number));
        self.releases += 1;
    }
}

/// What each member of a family reads.
#[derive(Clone, Debug)]
pub struct Readers {
    family: Family,
    paths: BTreeMap<VolumeId, Ancestry>,
}

impl Readers {
    /// Works out the path of each member.
    pub fn new(family: Family) -> Self {
        Self { paths: family.members().map(|(member, layer)| (member, family.ancestry(layer))).collect(), family }
    }

    pub fn family(&self) -> &Family {
        &self.family
    }

    /// A member's path.
    pub fn path(&self, member: VolumeId) -> Option<&Ancestry> {
        self.paths.get(&member)
    }

    /// The members that read one of the ascending `versions` of a row or chunk, each with its path and that version.
    pub fn of<'a>(&'a self, versions: &'a [Layer]) -> impl Iterator<Item = (VolumeId, &'a Ancestry, Layer)> + 'a {
        self.paths.iter().filter_map(|(member, path)| Some((*member, path, path.resolve(versions)?)))
    }

    /// Whether one of the ascending `versions` would show if `version` were removed.
    pub fn hides_another(&self, versions: &[Layer], version: Layer) -> bool {
        let older = &versions[..versions.partition_point(|other| *other < version)];
        !older.is_empty() && self.family.ancestry(version).resolve(older).is_some()
    }

    /// The versions that can be removed in any order: those that no member reads, and the tombstones that hide nothing.
    /// Removing them can turn further tombstones into garbage.
    pub fn garbage(&self, versions: &[Layer], is_tombstone: impl Fn(Layer) -> bool) -> Vec<Layer> {
        let mut unread: BTreeSet<Layer> = versions.iter().copied().collect();
        for (_, _, version) in self.of(versions) {
            if unread.remove(&version) && unread.is_empty() {
                break;
            }
        }
        let is_idle = |version: Layer| is_tombstone(version) && !self.hides_another(versions, version);
        versions.iter().copied().filter(|version| unread.contains(version) || is_idle(*version)).collect()
    }
}

/// The bytes that removing a member would free, before replication. A member that is not listed holds none.
pub type Held = BTreeMap<VolumeId, u64>;

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::mix;

    /// One value under random writes, snapshots, clones, rollbacks and removals, against a full copy for each member.
    #[test]
    fn members_keep_their_values_while_garbage_is_removed() {
        for seed in 0..200u64 {
            let mut family = Family::of(VolumeId(1));
            let mut copies: BTreeMap<VolumeId, Option<u64>> = BTreeMap::from([(VolumeId(1), None)]);
            let mut stored: BTreeMap<Layer, Option<u64>> = BTreeMap::new();
            for step in 2..80u64 {
                let draw = |salt: u64| mix(seed << 16 | step << 4 | salt);
                let pick = |of: &BTreeMap<VolumeId, Layer>, salt| {
                    of.keys().nth(draw(salt) as usize % of.len().max(1)).copied()
                };
                let new = VolumeId(step);
                match (draw(0) % 8, pick(family.volumes(), 1), pick(family.snapshots(), 2)) {
                    (0..=2, Some(volume), _) => {
                        let value = (draw(3) % 3 > 0).then_some(step);
                        stored.insert(family.volumes()[&volume], value);
                        copies.insert(volume, value);
                    }
                    (3 | 4, Some(volume), _) => {
                        family.seal(volume, new).unwrap();
                        copies.insert(new, copies[&volume]);
                    }
                    (5, volume, Some(snapshot)) => {
                        let target = volume.filter(|_| draw(3) % 2 == 0).unwrap_or(new);
                        family.branch_from(snapshot, target).unwrap();
                        copies.insert(target, copies[&snapshot]);
                    }
                    (6, _, Some(member)) | (7, Some(member), Some(_)) => {
                        family.remove(member);
                        copies.remove(&member);
                    }
                    _ => {}
                }
                let readers = Readers::new(family.clone());
                let versions: Vec<Layer> = stored.keys().copied().collect();
                for version in readers.garbage(&versions, |version| stored[&version].is_none()) {
                    stored.remove(&version);
                }
                let versions: Vec<Layer> = stored.keys().copied().collect();
                assert!(versions.len() <= copies.len(), "seed {seed}: garbage is left");
                for (member, value) in &copies {
                    let path = readers.path(*member).unwrap();
                    let found = path.resolve(&versions);
                    assert_eq!(found, versions.iter().copied().rfind(|version| path.contains(*version)));
                    assert_eq!(found.and_then(|version| stored[&version]), *value, "seed {seed}, step {step}");
                }
            }
        }
    }

    #[test]
    fn a_family_refuses_to_outgrow_its_limits() {
        let (volume, mut family) = (VolumeId(1), Family::of(VolumeId(1)));
        (2..=MEMBERS_MAX as u64).for_each(|id| _ = family.seal(volume, VolumeId(id)).unwrap());
        assert_eq!(family.seal(volume, VolumeId(9999)), Err(FamilyFull::Members));
        assert_eq!(family.branch_from(VolumeId(2), VolumeId(9999)), Err(FamilyFull::Members));
        assert_eq!(family.branch_from(VolumeId(2), volume), Ok(()));
        family.remove(VolumeId(3));
        family.leap(u64::MAX);
        assert_eq!(family.seal(volume, VolumeId(9999)), Err(FamilyFull::History));
        assert_eq!(family.branch_from(VolumeId(2), VolumeId(9999)), Err(FamilyFull::History));
    }
}
