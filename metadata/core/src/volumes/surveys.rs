//! Surveys of a family's chunks, which remove garbage and find the space that each member alone holds.
//!
//! ```text
//! each group, page by page:  Survey ──it has garbage──▶ Collect ──▶ Survey again
//! ```

use crate::tables::versions::FamilyRow;
use holdfast_types::{GroupId, Instant, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp};
use holdfast_wire::family::Held;
use holdfast_wire::group::KeyRange;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A survey in progress.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    /// The family's releases when it began. `None` once garbage has outlasted a collection.
    releases: Option<u64>,
    began: Instant,
    held: Held,
    /// The groups whose present page has been collected.
    collected: BTreeSet<GroupId>,
}

impl Survey {
    /// A new survey, and its first request to each group.
    pub(super) fn begin(row: &FamilyRow, began: Instant) -> (Self, ChunkOp) {
        let volume = row.family.id;
        let op = match row.family.is_empty() {
            true => ChunkOp::DeleteVolume { volume },
            false => ChunkOp::Survey { range: KeyRange::volume(volume) },
        };
        (Self { releases: Some(row.family.releases()), began, held: Held::new(), collected: BTreeSet::new() }, op)
    }

    /// Takes a group's answer, and returns the requests that follow it.
    pub(super) fn on_answer(&mut self, group: GroupId, op: &ChunkOp, answer: ChunkAnswer) -> Vec<ChunkOp> {
        let (&ChunkOp::Survey { range }, ChunkAnswer::Surveyed { through, held, has_garbage }) = (op, answer) else {
            return Vec::new();
        };
        if !self.collected.remove(&group) && has_garbage {
            self.collected.insert(group);
            return vec![ChunkOp::Collect { range: KeyRange { last: through, ..range } }, op.clone()];
        }
        self.releases.take_if(|_| has_garbage);
        for (member, bytes) in held {
            self.held.entry(member).and_modify(|sum| *sum = sum.saturating_add(bytes)).or_insert(bytes);
        }
        range.after(through).map(|range| ChunkOp::Survey { range }).into_iter().collect()
    }
}

/// The surveys that were asked for, and the latest results. In the leader's memory only.
#[derive(Debug, Default)]
pub(super) struct Surveys {
    /// For each family, the time at or after which a survey should begin.
    wanted: BTreeMap<VolumeId, Instant>,
    results: BTreeMap<VolumeId, (Instant, Held)>,
}

impl Surveys {
    /// The result of a survey that began at most `age_max` ago. Without one, a survey becomes due.
    pub(super) fn ask(&mut self, family: VolumeId, now: Instant, age_max: Duration) -> Option<Held> {
        let found = self.results.get(&family).filter(|(began, _)| now.since(*began) <= age_max);
        if found.is_none() {
            self.wanted.entry(family).or_insert(now);
        }
        found.map(|(_, held)| held.clone())
    }

    pub(super) fn is_due(&self, row: &FamilyRow) -> bool {
        row.chunks_swept < row.family.releases() || self.wanted.contains_key(&row.family.id)
    }

    /// Keeps a survey's result. Returns the releases that have no garbage left, if that is known.
    pub(super) fn finish(
        &mut self,
        family: VolumeId,
        survey: Survey,
        exists: impl Fn(&VolumeId) -> bool,
    ) -> Option<u64> {
        self.wanted.retain(|other, since| exists(other) && (*other != family || *since > survey.began));
        self.results.insert(family, (survey.began, survey.held));
        self.results.retain(|other, _| exists(other));
        survey.releases
    }
}
