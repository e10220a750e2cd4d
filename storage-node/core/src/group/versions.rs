//! Finds the versions that a queued change of a family's chunks applies to.
//!
//! ```text
//! Due ──▶ Listing ──▶ Listed ──▶ numbered: a fork and the change, or the deletions of one page ──more left──▶ Due
//! ```
//! * An operation *reshapes* a chunk if it may create or delete a version. A chunk is planned only from a listing that
//!   no such operation overlapped, so every decision rests on committed versions.
//! * After a volume's first write to a chunk, its later ones need no listing.
//! * A deleted volume loses one page for each request, so that no operation's cost grows with its data.

use crate::group::base::{Base, Tag};
use crate::group::pipeline::Pipeline;
use crate::local::{Change, KeyRange, LocalCommand, Version};
use crate::node_state::Ctx;
use crate::plan;
use holdfast_types::{ChunkKey, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::chunk::Refusal;
use holdfast_wire::family::Readers;
use std::collections::BTreeMap;

/// The versions in one listing, which bounds the operations of one step. By eye: a quarter of the window.
const LISTED_MAX: u32 = 128;
/// The chunks that a group remembers as writable. With 256 groups, they cover 512 GiB.
const WRITABLE_MAX: usize = 512;

/// What a request wants done to a family's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Change one chunk of the volume that writes to this layer.
    Change(Layer),
    /// Remove a range from the members whose path contains the layer.
    Erase { layer: Layer, keeps_contenders: bool },
    /// Delete garbage.
    Collect,
}

/// A request's change, and what it means for the family.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Goal<'a> {
    /// The request that its listings name.
    pub(crate) request: Option<u64>,
    pub(crate) intent: Intent,
    pub(crate) change: &'a Change,
    pub(crate) keys: KeyRange,
}

/// One request's progress.
#[derive(Debug, Default)]
pub(crate) struct Planning {
    /// The keys before this one are done.
    cursor: Option<ChunkKey>,
    stage: Stage,
    /// What was reshaped while the listing was made, or since.
    disturbed: Vec<KeyRange>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Due,
    Listing(u64),
    Listed(Vec<Version>, ChunkKey),
}

/// The operations to number for a request.
#[derive(Debug)]
pub(crate) struct Step {
    /// They come first, and belong to no request.
    pub(crate) leading: Vec<Change>,
    /// It answers the request. Without it, the request stays in the queue.
    pub(crate) last: Option<Change>,
    pub(crate) reshapes: bool,
}

impl Planning {
    /// Whether this request waits for the listing with this number.
    pub(crate) fn awaits(&self, number: u64) -> bool {
        matches!(self.stage, Stage::Listing(own) if own == number)
    }

    pub(crate) fn on_listed(&mut self, versions: Vec<Version>, through: ChunkKey) {
        self.stage = Stage::Listed(versions, through);
    }

    /// Notes an operation that reshapes these keys of the request's range.
    pub(crate) fn disturb(&mut self, keys: KeyRange) {
        if !matches!(self.stage, Stage::Due) {
            self.disturbed.push(keys);
        }
    }
}

/// The primary's part of all plannings.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// For a chunk in a volume's layer: the layer of the version that only this volume reads.
    writable: BTreeMap<ChunkKey, Layer>,
    listings: u64,
}

impl Versions {
    /// Forgets what it knows, because an operation that was numbered may not have been applied.
    pub(crate) fn forget(&mut self) {
        self.writable.clear();
    }

    /// Advances a request. Returns `None` while it waits for the disk or for commits.
    pub(crate) fn step(
        &mut self,
        pipeline: &Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        readers: &Readers,
        goal: Goal<'_>,
        planning: &mut Planning,
    ) -> Option<Step> {
        let Goal { request, intent, change, keys } = goal;
        if let (Intent::Change(head), Change::Write { chunk, .. } | Change::Patch { chunk, .. }) = (intent, change)
            && let Some(born) = self.writable.get(&chunk.at(head))
        {
            return Some(Step { leading: Vec::new(), last: Some(change.in_layer(*born)), reshapes: false });
        }
        let rest = KeyRange { first: planning.cursor.unwrap_or(keys.first), ..keys };
        if matches!(planning.stage, Stage::Due) {
            self.list(pipeline, base, ctx, request, rest, planning);
        }
        if !matches!(planning.stage, Stage::Listed(..)) {
            return None;
        }
        let Stage::Listed(listed, through) = std::mem::take(&mut planning.stage) else { return None };
        let disturbed = std::mem::take(&mut planning.disturbed);
        let (leading, last) = match intent {
            Intent::Change(_) if !disturbed.is_empty() => (Vec::new(), None),
            Intent::Change(head) => {
                let (born, fork) = plan::writable(readers, head, &listed);
                (fork.into_iter().collect(), Some(change.in_layer(born)))
            }
            Intent::Erase { .. } | Intent::Collect => {
                let (mut changes, again) = page(readers, intent, &listed, &disturbed);
                let again = again.map(|key| key.max(rest.first)).filter(|key| *key <= through);
                planning.cursor = again.or(rest.after(through).map(|after| after.first));
                let last = planning.cursor.is_none().then(|| changes.pop().unwrap_or(Change::Mark));
                (changes, last)
            }
        };
        for keys in leading.iter().chain(&last).filter_map(Change::keys).map(KeyRange::with_all_versions) {
            while let Some(key) = self.writable.range(keys.first..=keys.last).next().map(|(key, _)| *key) {
                self.writable.remove(&key);
            }
        }
        if let (Intent::Change(head), Some(Change::Write { chunk, .. } | Change::Patch { chunk, .. })) = (intent, &last)
        {
            if self.writable.len() >= WRITABLE_MAX {
                self.writable.pop_first();
            }
            self.writable.insert(chunk.at(head), chunk.born);
        }
        Some(Step { leading, last, reshapes: true })
    }

    /// Advances a volume's deletion. Returns `None` while it waits for the disk or for commits.
    ///
    /// If more than a page is left, the request is refused once that page is gone, and the leader repeats it. The leader
    /// sends a group one request at a time, so truncations would wait for a request that went on to the end.
    pub(crate) fn delete_volume(
        &mut self,
        pipeline: &Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        volume: VolumeId,
        planning: &mut Planning,
    ) -> Result<Option<Step>, Refusal> {
        let range = KeyRange::volume(volume);
        let rest = Step { leading: Vec::new(), last: Some(Change::DeleteVolume { volume }), reshapes: true };
        let limit = ctx.config.limits.deleted_chunks;
        match &planning.stage {
            Stage::Due if pipeline.reshaped_keys().any(|keys| keys.overlaps(&range)) => Ok(None),
            Stage::Due if planning.cursor.is_some() => Err(Refusal::unfinished()),
            Stage::Due => {
                let command = LocalCommand::Versions { group: base.group, range, limit, measures: false };
                base.local(ctx, command, self.begin_listing(planning));
                Ok(None)
            }
            Stage::Listing(_) => Ok(None),
            Stage::Listed(listed, through) => {
                let Some(after) = range.after(*through) else { return Ok(Some(rest)) };
                let leading = listed.iter().map(|version| Change::DeleteChunk { chunk: version.chunk }).collect();
                *planning = Planning { cursor: Some(after.first), ..Planning::default() };
                Ok(Some(Step { leading, last: None, reshapes: true }))
            }
        }
    }

    /// Makes a request wait for a new listing, and returns that listing's tag.
    fn begin_listing(&mut self, planning: &mut Planning) -> Tag {
        self.listings += 1;
        planning.stage = Stage::Listing(self.listings);
        Tag::Versions(self.listings)
    }

    /// Starts a listing, unless its first chunk is being reshaped.
    fn list(
        &mut self,
        pipeline: &Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        request: Option<u64>,
        range: KeyRange,
        planning: &mut Planning,
    ) {
        let disturbed: Vec<KeyRange> = pipeline.reshaped_keys().filter(|keys| keys.overlaps(&range)).collect();
        if disturbed.iter().any(|keys| keys.contains(range.first)) {
            return;
        }
        planning.disturbed = disturbed;
        let command = LocalCommand::Versions { group: base.group, range, limit: LISTED_MAX, measures: false };
        base.local_for(ctx, request, command, self.begin_listing(planning));
    }
}

/// The changes for one listing of a range, and the first key that must be listed again.
fn page(
    readers: &Readers,
    intent: Intent,
    listed: &[Version],
    disturbed: &[KeyRange],
) -> (Vec<Change>, Option<ChunkKey>) {
    // An erasure must also remove a chunk whose creation is in flight.
    let mut again = disturbed.iter().map(|keys| keys.first).min().filter(|_| intent != Intent::Collect);
    let mut all = Vec::new();
    for versions in plan::by_chunk(listed) {
        let key = plan::first_key(versions);
        let changes = match intent {
            Intent::Erase { layer, keeps_contenders } => plan::erase(readers, layer, keeps_contenders, versions),
            Intent::Change(_) | Intent::Collect => plan::collect(readers, versions),
        };
        let is_disturbed = disturbed.iter().any(|keys| keys.contains(key));
        let collects = matches!(intent, Intent::Collect | Intent::Erase { keeps_contenders: false, .. });
        let uncovers = collects && versions.len() > 1 && versions.iter().any(Version::is_tombstone);
        if !changes.is_empty() && (is_disturbed || uncovers) {
            again = Some(again.map_or(key, |again| again.min(key)));
        }
        all.extend(changes.into_iter().filter(|_| !is_disturbed));
    }
    (all, again)
}
