//! Finds and queues *leftovers*: chunks that a member of a family reads although it lacks their file.
//!
//! A snapshot leaves out files that are open without a name, but its layer holds their chunks, and a clone or a rollback
//! inherits them. After a metadata restore, the files that were made since the backup are leftovers too.
//!
//! Invariants:
//! * A leftover is purged in a layer only if no member whose path contains the layer has the file at that generation.
//! * That stays true. Its inode number and generation were issued on that path, so no descendant issues them again.

use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::inode::{self, InodeRow};
use crate::tables::purge::{self, Content, PurgeRow};
use crate::tables::versions::{self, FamilyRow, MemberRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{Key, mark};
use crate::txn::{Txn, decode};
use holdfast_store::KeyRange;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{Generation, InodeId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::family::{Ancestry, Family, Readers};
use holdfast_wire::inventory::StoredVersion;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// One generation of a family's file, to be purged in a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leftover {
    pub(crate) content: Content,
    pub(crate) layer: Layer,
    /// No chunk lies at or above it.
    pub(crate) end: u64,
}

/// All stored versions of an inode's row.
pub(crate) struct InodeVersions {
    layers: Vec<Layer>,
    /// `None` for a tombstone.
    rows: Vec<Option<InodeRow>>,
}

impl InodeVersions {
    /// Reads them as the earlier commands have left them.
    pub(crate) fn read(txn: &Txn<'_>, family: VolumeId, inode: InodeId) -> Applied<Self> {
        let mut layers = Vec::new();
        let mut rows = Vec::new();
        let range = KeyRange::prefix(Key::of(inode::INODE).number(family.0).number(inode.0).done());
        for (key, value) in txn.stored_range(range, usize::MAX)? {
            let layer = versions::split(&key).1;
            layers.push(layer);
            rows.push(versions::value_of(layer, &value).map(|value| decode(&key, &value)).transpose()?);
        }
        Ok(Self { layers, rows })
    }

    /// The row that a path reads.
    pub(crate) fn on(&self, path: &Ancestry) -> Option<&InodeRow> {
        self.rows[self.layers.binary_search(&path.resolve(&self.layers)?).ok()?].as_ref()
    }

    fn has(&self, path: &Ancestry, generation: Generation) -> bool {
        self.on(path).is_some_and(|row| row.generation == generation)
    }
}

/// Splits a listing into the versions of each chunk.
pub(crate) fn by_chunk(listed: &[StoredVersion]) -> impl Iterator<Item = &[StoredVersion]> {
    listed.chunk_by(|a, b| a.chunk.at(Layer(0)) == b.chunk.at(Layer(0)))
}

/// The version that a path reads, among those of one chunk.
pub(crate) fn resolve<'a>(path: &Ancestry, versions: &'a [StoredVersion]) -> Option<&'a StoredVersion> {
    versions.iter().rfind(|version| path.contains(version.chunk.born))
}

/// The leftovers in a listing of a family's chunks that no queued purge will remove.
pub(crate) fn find(txn: &Txn<'_>, readers: &Readers, listed: &[StoredVersion]) -> Applied<Vec<Leftover>> {
    let family = readers.family().id;
    let mut found = Vec::new();
    let mut paths: Vec<&Ancestry> = readers.family().members().filter_map(|(member, _)| readers.path(member)).collect();
    paths.sort_by_key(|path| path.tip());
    for versions in listed.chunk_by(|a, b| (a.chunk.inode, a.chunk.generation) == (b.chunk.inode, b.chunk.generation)) {
        let first = versions[0].chunk;
        let last = versions[versions.len() - 1].chunk;
        let content = Content { family, inode: first.inode, generation: first.generation };
        let end = (last.index.0 + 1).saturating_mul(CHUNK_BYTES);
        let inode = InodeVersions::read(txn, family, first.inode)?;
        let (holders, others): (Vec<&Ancestry>, Vec<_>) =
            paths.iter().partition(|path| inode.has(path, first.generation));
        let reads = |path: &&Ancestry| {
            by_chunk(versions).any(|chunk| resolve(path, chunk).is_some_and(|version| !version.is_tombstone()))
        };
        let mut purged: Option<Vec<Layer>> = None;
        for path in others.into_iter().filter(reads) {
            let purged = match &mut purged {
                Some(purged) => purged,
                None => purged.insert(queued(txn, content, end)?),
            };
            let layer = path.tip();
            if !purged.iter().any(|at| path.contains(*at)) && !holders.iter().any(|holder| holder.contains(layer)) {
                purged.push(layer);
                found.push(Leftover { content, layer, end });
            }
        }
    }
    Ok(found)
}

/// The layers of the queued purges of a generation that reach up to its last chunk.
fn queued(txn: &Txn<'_>, content: Content, end: u64) -> Applied<Vec<Layer>> {
    let mut layers = Vec::new();
    for (key, value) in txn.prefix(purge::purge(content.family, content.inode, content.generation), usize::MAX)? {
        if decode::<PurgeRow>(&key, &value)?.end.div_ceil(CHUNK_BYTES) >= end / CHUNK_BYTES {
            layers.push(purge::layer_of(&key));
        }
    }
    Ok(layers)
}

/// Queues the purges of those that are still leftovers. They may have been found in an older state of the table.
pub(crate) fn reclaim(txn: &mut Txn<'_>, leftovers: &[Leftover]) -> Applied<()> {
    let staged = txn.prefix(vec![mark::STAGED], usize::MAX)?;
    let staged: BTreeSet<_> = staged.iter().map(|(key, _)| mark::staged_content(key)).collect();
    for of_family in leftovers.chunk_by(|a, b| a.content.family == b.content.family) {
        let id = of_family[0].content.family;
        let family = txn.get::<FamilyRow>(&versions::family(id))?.map_or_else(|| Family::of(id), |row| row.family);
        let readers = Readers::new(family);
        for leftover in of_family.iter().filter(|leftover| !staged.contains(&leftover.content)) {
            queue_unless_used(txn, &readers, leftover)?;
        }
    }
    Ok(())
}

fn queue_unless_used(txn: &mut Txn<'_>, readers: &Readers, leftover: &Leftover) -> Applied<()> {
    let Leftover { content, layer, end } = *leftover;
    let Content { inode, generation, .. } = content;
    for (member, _) in readers.family().members() {
        if readers.path(member).is_some_and(|path| path.contains(layer))
            && txn.get::<InodeRow>(&inode::key(member, inode))?.is_some_and(|row| row.generation == generation)
        {
            return Ok(());
        }
    }
    let key = purge::purge_in(content, layer);
    let end = txn.get::<PurgeRow>(&key)?.map_or(end, |queued| queued.end.max(end));
    txn.put(key, &PurgeRow { end });
    Ok(())
}

/// Purges an orphan that was just deleted from the snapshots that left it out, and from their clones. Feature level 3.
pub(crate) fn on_orphan_deleted(txn: &mut Txn<'_>, volume: VolumeId, inode: InodeId, row: &InodeRow) -> Applied<()> {
    let Some(member) = txn.get::<MemberRow>(&versions::member(volume))? else { return Ok(()) };
    if inode >= member.new_from || row.purge_end() == 0 || !Revision::LeftoverPurges.holds_at(txn.level()?) {
        return Ok(());
    }
    let Some(FamilyRow { family, .. }) = txn.get(&versions::family(member.family))? else { return Ok(()) };
    let earlier = family.snapshots().iter().filter(|(_, layer)| member.path.contains(**layer));
    let mut earlier: Vec<(Layer, VolumeId)> = earlier.map(|(snapshot, layer)| (*layer, *snapshot)).collect();
    earlier.sort_unstable();
    // A member with an older generation of the file would issue this one again.
    let mut holders = Vec::new();
    for (holder, tip) in family.members() {
        if txn.get_raw(&inode::key(holder, inode))?.is_some() {
            holders.push(family.ancestry(tip));
        }
    }
    let mut first = None;
    for (layer, snapshot) in earlier.into_iter().rev() {
        // A clone of a snapshot from before the file would give its number to another one.
        let is_issued = txn.get::<VolumeRow>(&volume::key(snapshot))?.is_some_and(|totals| inode < totals.inode_next);
        if !is_issued || holders.iter().any(|path| path.contains(layer)) {
            break;
        }
        first = Some(layer);
    }
    let Some(layer) = first else { return Ok(()) };
    let content = Content { family: family.id, inode, generation: row.generation };
    let leftover = Leftover { content, layer, end: row.purge_end() };
    queue_unless_used(txn, &Readers::new(family), &leftover)
}
