//! A volume's history: the branches that it has been on, and the states that it descends from.
//!
//! ```text
//! first branch ──●──●──●──●       backups
//!                   └──────────●──●      a branch that began with the restore of a metadata backup
//! ```
//! Both are labels, which moves carry along and which every release stores. Repositories hold these texts and
//! hashes too, so they never change.
//!
//! Invariant: snapshot ids rise along a volume's own branches. They say nothing about the order of any other two.

use crate::volume::Labels;
use holdfast_types::prng::mix;
use holdfast_types::{ClusterId, LogIndex, SetId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The label with a volume's [`Branches`].
pub const BRANCHES_LABEL: &str = "holdfast.io/branches";
/// The label with the [`Descent`] of a backup, of a standby's point, or of a volume at its last promotion.
pub const DESCENT_LABEL: &str = "holdfast.io/descent";
/// The id of the branch on which each volume starts.
pub const FIRST_BRANCH: u64 = 0;
/// The most entries of each list, which keeps both labels under 3 KiB. What is forgotten counts as unrelated, so at
/// worst the operator is asked.
const ENTRIES_MAX: usize = 16;

/// Why a branch began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum Cause {
    /// The cluster's metadata was restored from a backup.
    MetadataRestore,
    /// The volume was a standby, and was promoted.
    Promotion,
    /// The operator gave up chunks in the volume's groups.
    DataLoss,
    /// A follower began to replace the volume's files.
    Replacement,
}

/// A moment on a branch, by both of its measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// The serial number of a snapshot.
    pub serial: VolumeId,
    /// The cluster's wall clock.
    pub time: Timestamp,
}

impl Moment {
    /// The latest moment that is after neither of the two.
    #[must_use]
    pub fn earliest(self, other: Self) -> Self {
        Self { serial: self.serial.min(other.serial), time: self.time.min(other.time) }
    }

    fn parse(text: &str) -> Option<Self> {
        let (serial, nanos) = text.split_once('-')?;
        Some(Self { serial: VolumeId(serial.parse().ok()?), time: Timestamp::from_nanos(nanos.parse().ok()?) })
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.serial.0, self.time.as_nanos())
    }
}

/// A branch other than the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Branch {
    /// Unique in its volume. It has no order.
    pub id: u64,
    /// The branch that it left.
    pub parent: u64,
    /// Why it began.
    pub cause: Cause,
    /// Its snapshots are later than this.
    pub began: Moment,
    /// Up to here, it has lost nothing of its parent. `None` if older data may be lost too.
    pub intact_until: Option<Moment>,
}

impl Branch {
    /// Reads what `Display` has written.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(',');
        Some(Self {
            id: hexadecimal(fields.next()?)?,
            parent: hexadecimal(fields.next()?)?,
            cause: fields.next()?.parse().ok()?,
            began: Moment::parse(fields.next()?)?,
            intact_until: fields.next().and_then(Moment::parse),
        })
    }
}

impl fmt::Display for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x},{:x},{},{}", self.id, self.parent, self.cause, self.began)?;
        self.intact_until.map_or(Ok(()), |moment| write!(f, ",{moment}"))
    }
}

/// The branches that lead to a volume's present state, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Branches(pub Vec<Branch>);

impl Branches {
    /// Those of the volume with these labels.
    pub fn of(labels: &Labels) -> Self {
        Self(words(labels, BRANCHES_LABEL).filter_map(Branch::parse).collect())
    }

    /// Starts a branch in a volume's labels, at this index of shard 0's log.
    pub fn start(labels: &mut Labels, index: LogIndex, cause: Cause, began: Moment, intact_until: Option<Moment>) {
        let Self(mut all) = Self::of(labels);
        // Two restores can reach the same index, but not in the same nanosecond.
        let id = mix(mix(index.0) ^ began.time.as_nanos() as u64).max(FIRST_BRANCH + 1);
        let parent = all.last().map_or(FIRST_BRANCH, |last| last.id);
        all.push(Branch { id, parent, cause, began, intact_until });
        let texts: Vec<String> = all[all.len().saturating_sub(ENTRIES_MAX)..].iter().map(Branch::to_string).collect();
        labels.insert(BRANCHES_LABEL.into(), texts.join(" "));
    }

    /// The branches that lead to one of the volume's snapshots, and those that began later.
    pub fn split_at(&self, serial: VolumeId) -> (&[Branch], &[Branch]) {
        self.0.split_at(self.0.partition_point(|branch| branch.began.serial < serial))
    }
}

/// The last breaks in a cluster's history, each at its index of shard 0's log. Feature level 4.
///
/// A metadata restore takes the volumes' labels back, but not their data. So the map carries this record to the storage
/// nodes, where a restore finds the breaks that its backup does not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Breaks {
    /// The sets of groups in which the operator has given up chunks.
    pub given_up: BTreeMap<SetId, LogIndex>,
    /// The volumes whose files a follower has replaced, or in which a metadata restore has lost data.
    pub replaced: BTreeMap<VolumeId, LogIndex>,
    /// When the metadata was last restored.
    pub restored: Option<Timestamp>,
}

impl Breaks {
    /// Whether it records no break.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Tells a branch of one volume from all others. It is a hash, because the names of a repository's objects hold it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BranchKey(u64);

impl BranchKey {
    /// `volume` is the id before any move.
    pub fn new(cluster: ClusterId, volume: VolumeId, branch: u64) -> Self {
        let parts = [(cluster.0 >> 64) as u64, cluster.0 as u64, volume.0, branch];
        Self(parts.into_iter().fold(0, |hash, part| mix(hash ^ part)))
    }
}

/// A state of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Its volume and branch.
    pub branch: BranchKey,
    /// When the volume was in it.
    pub moment: Moment,
}

impl Position {
    /// Whether `other` is this state, or by both measures an earlier one of its branch.
    pub fn covers(self, other: Self) -> bool {
        self.branch == other.branch && self.moment.earliest(other.moment) == other.moment
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.branch.0, self.moment)
    }
}

impl FromStr for Position {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (branch, moment) = text.split_once('-').ok_or(())?;
        Ok(Self { branch: BranchKey(hexadecimal(branch).ok_or(())?), moment: Moment::parse(moment).ok_or(())? })
    }
}

/// What a state descends from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Descent {
    /// The first branches of the volumes that it was promoted from, directly or not. Nearest first.
    ancestors: Vec<BranchKey>,
    /// The states of which no break has lost anything on the way here. Newest first.
    continued: Vec<Position>,
}

impl Descent {
    /// The one in these labels. It is empty if they have none.
    pub fn of(labels: &Labels) -> Self {
        Self {
            ancestors: words(labels, DESCENT_LABEL).filter_map(hexadecimal).map(BranchKey).collect(),
            continued: words(labels, DESCENT_LABEL).filter_map(|word| word.parse().ok()).collect(),
        }
    }

    /// Stores it in labels, unless it is empty.
    pub fn write(&self, labels: &mut Labels) {
        let ancestors = self.ancestors.iter().map(|key| format!("{:016x}", key.0));
        let words: Vec<String> = ancestors.chain(self.continued.iter().map(Position::to_string)).collect();
        if !words.is_empty() {
            labels.insert(DESCENT_LABEL.into(), words.join(" "));
        }
    }

    /// The descent after a break that may have lost anything.
    #[must_use]
    pub fn ancestors_only(&self) -> Self {
        Self { ancestors: self.ancestors.clone(), continued: Vec::new() }
    }

    /// Whether promotions lead here from a volume.
    pub fn has_ancestor(&self, cluster: ClusterId, volume: VolumeId) -> bool {
        self.ancestors.contains(&BranchKey::new(cluster, volume, FIRST_BRANCH))
    }

    /// Records the nearest such volume.
    pub fn add_ancestor(&mut self, cluster: ClusterId, volume: VolumeId) {
        let key = BranchKey::new(cluster, volume, FIRST_BRANCH);
        self.ancestors.retain(|other| *other != key);
        self.ancestors.insert(0, key);
        self.ancestors.truncate(ENTRIES_MAX);
    }

    /// Whether no break has lost anything of a state.
    pub fn continues(&self, position: Position) -> bool {
        self.continued.iter().any(|known| known.covers(position))
    }

    /// Records that no break has lost anything of a state.
    pub fn add(&mut self, position: Position) {
        if !self.continues(position) {
            self.continued.retain(|known| !position.covers(*known));
            self.continued.push(position);
            self.continued.sort_by_key(|known| Reverse(known.moment.time));
            self.continued.truncate(ENTRIES_MAX);
        }
    }

    /// Records all states that another descent continues.
    pub fn add_all(&mut self, other: &Self) {
        for position in &other.continued {
            self.add(*position);
        }
    }
}

fn words<'a>(labels: &'a Labels, label: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    labels.get(label).into_iter().flat_map(|text| text.split(' '))
}

fn hexadecimal(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}
