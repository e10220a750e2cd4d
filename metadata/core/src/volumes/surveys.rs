//! Surveys of a family's chunks, which remove garbage and find the space that each member alone holds.
//!
//! ```text
//! each group, page by page:  Survey ──it has garbage──▶ Collect ──▶ Survey again
//!                            List ──▶ the leftovers, which are committed with the result
//! ```
//! A survey lists the chunks only after the family has lost a member.

use crate::error::Applied;
use crate::leftovers::{self, Leftover};
use crate::tables::purge::Content;
use crate::tables::versions::{self, FamilyRow};
use crate::txn::Txn;
use holdfast_types::{GroupId, InjectedBug, InjectedBugs, Instant, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp};
use holdfast_wire::family::{Held, Readers};
use holdfast_wire::group::KeyRange;
use holdfast_wire::inventory::Listing;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The leftovers that one survey commits, which bounds its command to about 200 KiB. With more, another survey follows.
const LEFTOVERS_MAX: usize = 4096;

/// A survey in progress.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    /// The family's releases when it began. `None` once garbage has outlasted a collection.
    releases: Option<u64>,
    began: Instant,
    held: Held,
    /// The groups whose present page has been collected.
    collected: BTreeSet<GroupId>,
    /// With the end of each.
    leftovers: BTreeMap<(Content, Layer), u64>,
}

impl Survey {
    /// A new survey, and its first requests to each group.
    pub(super) fn begin(row: &FamilyRow, began: Instant, bugs: InjectedBugs) -> (Self, Vec<ChunkOp>) {
        let volume = row.family.id;
        let releases = row.family.releases();
        let range = KeyRange::volume(volume);
        let sweeps = !bugs.has(InjectedBug::LeftoversKept);
        let ops = if row.family.is_empty() {
            vec![ChunkOp::DeleteVolume { volume }]
        } else if sweeps && row.chunks_swept < releases {
            vec![ChunkOp::Survey { range }, ChunkOp::List { range }]
        } else {
            vec![ChunkOp::Survey { range }]
        };
        let (held, collected, leftovers) = Default::default();
        (Self { releases: Some(releases), began, held, collected, leftovers }, ops)
    }

    /// What it has found left over.
    pub(super) fn leftovers(&self) -> impl Iterator<Item = Leftover> + '_ {
        self.leftovers.iter().map(|(&(content, layer), &end)| Leftover { content, layer, end })
    }

    /// Takes a group's answer, and returns the requests that follow it.
    pub(super) fn on_answer(
        &mut self,
        txn: &Txn<'_>,
        group: GroupId,
        op: &ChunkOp,
        answer: ChunkAnswer,
    ) -> Vec<ChunkOp> {
        if let (&ChunkOp::List { range }, ChunkAnswer::Listed(listing)) = (op, &answer) {
            // A table that cannot be read halts the replica at its next command.
            if self.on_listed(txn, range.first.volume, listing).is_err() {
                self.releases = None;
            }
            return range.after(listing.through).map(|range| ChunkOp::List { range }).into_iter().collect();
        }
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

    fn on_listed(&mut self, txn: &Txn<'_>, family: VolumeId, listing: &Listing) -> Applied<()> {
        let Some(row) = txn.get::<FamilyRow>(&versions::family(family))? else { return Ok(()) };
        for Leftover { content, layer, end } in leftovers::find(txn, &Readers::new(row.family), &listing.versions)? {
            if self.leftovers.len() < LEFTOVERS_MAX || self.leftovers.contains_key(&(content, layer)) {
                let known = self.leftovers.entry((content, layer)).or_default();
                *known = end.max(*known);
            } else {
                self.releases = None;
            }
        }
        Ok(())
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
