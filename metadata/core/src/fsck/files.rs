//! What the check of chunks needs to know about files. It reads stored rows, whose keys name a family as chunk keys do.

use super::check::get;
use crate::error::Applied;
use crate::logical::uncommitted;
use crate::replica::describe;
use crate::tables::inode::{self, InodeRow};
use crate::tables::versions::{self, FamilyRow};
use crate::tables::volume::{self, DroppedRow};
use crate::tables::{Key, mark, number_at, purge};
use crate::txn::decode;
use bytes::Bytes;
use holdfast_store::{KeyRange, View};
use holdfast_types::{Generation, InodeId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::admin::{InodeFacts, InodeVersions, WholeFile};
use holdfast_wire::family::{Family, Readers};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// What is looked up once for all inodes of a volume. A range scan costs several times a point read once the table has
/// outgrown its caches, so each inode gets only the scans that can find something.
struct VolumeFacts {
    id: VolumeId,
    /// Its chunks are being removed.
    is_gone: bool,
    /// Only the rows of a family have versions.
    has_versions: bool,
    has_purges: bool,
}

impl VolumeFacts {
    fn load(view: &dyn View, id: VolumeId, family: Option<&FamilyRow>) -> Applied<Self> {
        let dropped: Option<DroppedRow> = get(view, &volume::dropped(id))?;
        let is_in_sweep = family.is_some_and(|row| row.chunks_swept < row.family.releases());
        let purges = KeyRange::prefix(Key::of(purge::PURGE).number(id.0).done());
        Ok(Self {
            id,
            is_gone: dropped.is_some_and(|row| row != DroppedRow::Done) || is_in_sweep,
            has_versions: family.is_some(),
            has_purges: view.range(purges).next().transpose()?.is_some(),
        })
    }

    fn rows(&self, table: u8, number: InodeId) -> KeyRange {
        KeyRange::prefix(Key::of(table).number(self.id.0).number(number.0).done())
    }

    /// The generations of an inode that are queued for removal.
    fn purges(&self, view: &dyn View, number: InodeId) -> Applied<Vec<Generation>> {
        if !self.has_purges {
            return Ok(Vec::new());
        }
        view.range(self.rows(purge::PURGE, number)).map(|pair| Ok(purge::purge_of(&pair?.0).generation)).collect()
    }

    fn versions(&self, view: &dyn View, number: InodeId) -> Applied<BTreeMap<Layer, Option<InodeRow>>> {
        if !self.has_versions {
            return Ok(BTreeMap::from([(Layer(0), get(view, &inode::key(self.id, number))?)]));
        }
        let mut rows = BTreeMap::from([(Layer(0), None)]);
        for pair in view.range(self.rows(inode::INODE, number)) {
            let (key, value) = pair?;
            rows.extend([version(&key, &value)?]);
        }
        Ok(rows)
    }
}

/// The facts that a chunk check needs about the given inodes, in layer 0.
///
/// # Errors
/// A message if the table cannot be read.
pub fn inodes(view: &dyn View, wanted: &[(VolumeId, InodeId)]) -> Result<Vec<InodeFacts>, String> {
    let all = inode_versions(view, wanted)?.inodes;
    Ok(all.into_iter().filter_map(|versions| Some(versions.into_iter().next()?.1)).collect())
}

/// The facts about every version of the given inodes, and their families.
///
/// # Errors
/// A message if the table cannot be read.
pub fn inode_versions(view: &dyn View, wanted: &[(VolumeId, InodeId)]) -> Result<InodeVersions, String> {
    let run = || -> Applied<_> {
        let mut found = InodeVersions::default();
        let mut staged = BTreeSet::new();
        for pair in view.range(KeyRange::prefix(vec![mark::STAGED])) {
            staged.insert(mark::staged_content(&pair?.0));
        }
        let mut volumes = BTreeMap::new();
        for volume in wanted.iter().map(|(volume, _)| *volume).collect::<BTreeSet<_>>() {
            let family = get::<FamilyRow>(view, &versions::family(volume))?;
            volumes.insert(volume, VolumeFacts::load(view, volume, family.as_ref())?);
            found.families.extend(family.map(|row| row.family));
        }
        for &(volume, number) in wanted {
            let of_volume = &volumes[&volume];
            // Staged content is purged unless its session commits it.
            let content = |generation| purge::Content { family: volume, inode: number, generation };
            let of_file = staged.range(content(Generation(0))..=content(Generation(u64::MAX)));
            let mut purging: Vec<Generation> = of_file.map(|content| content.generation).collect();
            purging.extend(of_volume.purges(view, number)?);
            let facts = |row: Option<InodeRow>| InodeFacts {
                content: row.as_ref().map(|row| (row.generation, row.extent())),
                purging: purging.clone(),
                volume_gone: of_volume.is_gone,
                whole: row.as_ref().map_or(0, whole),
            };
            let rows = of_volume.versions(view, number)?;
            found.inodes.push(rows.into_iter().map(|(layer, row)| (layer, facts(row))).collect());
        }
        Ok(found)
    };
    run().map_err(|fail| describe(&fail))
}

/// The files without holes among about `limit` further inodes, and the position to resume from.
///
/// # Errors
/// A message if the table cannot be read.
#[allow(clippy::type_complexity, reason = "a single reply, destructured immediately")]
pub fn files(
    view: &dyn View,
    (volume, after): (VolumeId, InodeId),
    limit: u32,
) -> Result<(Vec<WholeFile>, Option<(VolumeId, InodeId)>), String> {
    let run = || -> Applied<_> {
        // Every layer begins with a 0.
        let start = Bound::Included(Key::of(inode::INODE).number(volume.0).number(after.0).name(&[1]).done().into());
        let mut rows = Vec::<((VolumeId, InodeId), Layer, _)>::new();
        let mut next = None;
        for pair in view.range(KeyRange { start, end: KeyRange::prefix(vec![inode::INODE]).end }) {
            let (key, value) = pair?;
            let file = (VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1)));
            next = rows.last().map(|last| last.0).filter(|last| *last != file && rows.len() >= limit as usize);
            if next.is_some() {
                break;
            }
            let (layer, row) = version(&key, &value)?;
            rows.push((file, layer, row.map(|row| (row.generation, whole(&row))).filter(|(_, size)| *size > 0)));
        }
        let mut files = Vec::new();
        for of_volume in rows.chunk_by(|a, b| a.0.0 == b.0.0) {
            let Some(readers) = readers(view, of_volume[0].0.0)? else { continue };
            for stored in of_volume.chunk_by(|a, b| a.0 == b.0) {
                let (volume, inode) = stored[0].0;
                let layers = stored.iter().map(|row| row.1).collect::<Vec<_>>();
                let read = readers.of(&layers).filter_map(|(_, _, layer)| stored[layers.binary_search(&layer).ok()?].2);
                let read: BTreeSet<_> = read.collect();
                files.extend(read.into_iter().map(|(generation, size)| WholeFile { volume, inode, generation, size }));
            }
        }
        Ok((files, next))
    };
    run().map_err(|fail| describe(&fail))
}

fn family(view: &dyn View, volume: VolumeId) -> Applied<Option<Family>> {
    Ok(get::<FamilyRow>(view, &versions::family(volume))?.map(|row| row.family))
}

/// Who reads the rows that have this volume in their keys. `None` for a volume that is being removed.
fn readers(view: &dyn View, volume: VolumeId) -> Applied<Option<Readers>> {
    let is_dropped = get::<DroppedRow>(view, &volume::dropped(volume))?.is_some();
    let Some(mut family) = family(view, volume)?.or_else(|| (!is_dropped).then(|| Family::of(volume))) else {
        return Ok(None);
    };
    for snapshot in uncommitted(view, &family)? {
        family.remove(snapshot);
    }
    Ok(Some(Readers::new(family)))
}

/// The layer of a stored inode, and its row unless it is a tombstone.
fn version(key: &[u8], stored: &Bytes) -> Applied<(Layer, Option<InodeRow>)> {
    let layer = versions::split(key).1;
    Ok((layer, versions::value_of(layer, stored).map(|value| decode(key, &value)).transpose()?))
}

/// The size of a file without holes, or 0 for any other inode. A file that is marked as lost is reported by that mark.
fn whole(row: &InodeRow) -> u64 {
    if row.kind == FileKind::File && !row.sparse && row.lost_from().is_none() { row.size } else { 0 }
}
