//! Works out which earlier states a new backup continues: by its volume's history, and by comparing their files.
//!
//! The backup records the result, so it outlives the backups that were compared, and a standby needs only to list.
//!
//! Invariant: in doubt, a state counts as lost. That costs the operator a decision, and no data.

use crate::bucket::{Bucket, Listing};
use crate::cursor::scan;
use crate::error::{Error, Result};
use crate::format::{BRANCH_LABEL, Backup, Manifest, Origin, PAST_LABEL, Record};
use crate::kinship::RESTORED_LABEL;
use crate::outline::Outline;
use crate::reader::Reader;
use crate::scratch::Map;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::branches::{Branch, Branches, Cause, DESCENT_LABEL, Descent, FIRST_BRANCH, Moment, Position};
use holdfast_wire::volume::Labels;
use std::sync::Arc;

/// The labels that place a snapshot's backup in the history of the volume with the labels `volume`.
pub fn of_snapshot(volume: &Labels, origin: &Origin) -> Labels {
    let branches = Branches::of(volume);
    let (own, later) = branches.split_at(origin.order());
    let mut labels = branch_labels(own.last());
    if let Some(since) = later.iter().find(|branch| branch.cause == Cause::DataLoss).or(later.first()) {
        labels.insert(PAST_LABEL.into(), since.cause.to_string());
    }
    // The volume knows only the source of its last promotion.
    let is_promoted_since = later.iter().any(|branch| branch.cause == Cause::Promotion);
    let promoted = if is_promoted_since { Descent::default() } else { Descent::of(volume) };
    let mut descent = promoted.ancestors_only();
    let mut bound: Option<Moment> = None;
    for branch in own.iter().rev() {
        let Some(until) = branch.intact_until else { break };
        let moment = *bound.insert(bound.map_or(until, |bound| bound.earliest(until)));
        descent.add(Position { moment, ..origin.position(branch.parent) });
        if branch.cause == Cause::Promotion {
            descent.add_all(&promoted);
        }
    }
    descent.write(&mut labels);
    if own.iter().all(|branch| branch.cause != Cause::Replacement) {
        labels.extend(restoration(volume));
    }
    labels
}

/// The label of a restored volume, which its backups inherit until a follower replaces its files.
pub fn restoration(volume: &Labels) -> Labels {
    volume.get(RESTORED_LABEL).map(|value| (RESTORED_LABEL.into(), value.clone())).into_iter().collect()
}

/// The labels of a backup on a branch. `None` is the first branch.
pub fn branch_labels(branch: Option<&Branch>) -> Labels {
    Labels::from([(BRANCH_LABEL.into(), branch.map_or_else(|| FIRST_BRANCH.to_string(), Branch::to_string))])
}

/// The labels of the snapshot that is a standby's point. A promotion passes their descent on to the volume.
pub fn of_point(backup: &Backup, position: Position) -> Labels {
    let mut labels = if backup.has_history() { branch_labels(backup.branch().as_ref()) } else { Labels::new() };
    let mut descent = Descent::of(&backup.labels);
    descent.add(position);
    descent.write(&mut labels);
    labels
}

/// Adds to a new backup's descent what the repository shows. All its blobs must be stored.
pub async fn complete(bucket: &Bucket, reader: &Arc<Reader>, listing: &Listing, new: &mut Manifest) -> Result<()> {
    let Some(branch) = new.backup.branch() else { return Ok(()) };
    let origin = &new.backup.origin;
    let history = listing.history(origin.key());
    let mut descent = Descent::of(&new.backup.labels);
    let tips = history.other_tips(&new.backup);
    // The restore may not have learned of a later loss from the storage nodes. Its zeros are still in the files.
    if branch.cause == Cause::MetadataRestore
        && tips.iter().any(|tip| history.has_loss_since(tip.origin.taken) && descent.continues(history.position(tip)))
    {
        descent = descent.ancestors_only();
    }
    let inherit = |descent: &mut Descent| {
        for old in history.backups().rev() {
            let is_earlier = old.branch() == Some(branch) && old.origin.order() <= origin.order();
            if is_earlier || descent.continues(history.position(old)) {
                descent.add_all(&Descent::of(&old.labels));
            }
        }
    };
    inherit(&mut descent);
    for tip in tips.into_iter().rev() {
        let position = history.position(tip);
        let vouched_for = history.vouched_for(tip);
        if new.backup.is_partial() || descent.continues(position) || descent.continues(vouched_for) {
            continue;
        }
        // A metadata restore does not take back the bytes of the files that it keeps. So if it is the only break in
        // between, and has found no file lost, then a file that was written since had all the old backup's data.
        let is_only_break =
            |fork: Moment| position.branch == origin.position(branch.parent).branch || tip.origin.taken > fork.time;
        let keeps_bytes = branch.cause == Cause::MetadataRestore
            && branch.intact_until.is_some_and(is_only_break)
            && !history.has_loss_since(tip.origin.taken);
        // What was written after a move is in another family, which the restore may have dropped.
        let written_since = (keeps_bytes && tip.origin.family == origin.family).then_some(branch.began.time);
        match async { contains(reader, new, &bucket.manifest(tip.id).await?, written_since).await }.await {
            Ok(true) => {
                descent.add(vouched_for);
                inherit(&mut descent);
            }
            Ok(false) | Err(Error::NoBackup(_) | Error::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    new.backup.labels.remove(DESCENT_LABEL);
    descent.write(&mut new.backup.labels);
    Ok(())
}

/// Whether `new` has each name of `old`, with the same data and attributes other than times. The data of an inode that
/// was modified after `written_since` may differ.
async fn contains(
    reader: &Arc<Reader>,
    new: &Manifest,
    old: &Manifest,
    written_since: Option<Timestamp>,
) -> Result<bool> {
    let known = Map::<16>::default();
    let mut note = |outline: &Outline, record: Record| {
        let Facts { name, data } = Facts::of(outline, &record);
        for fact in name.into_iter().chain(data) {
            known.insert(&fact, 0);
        }
        if let Record::Entry(entry) = record
            && written_since.is_some_and(|since| entry.mtime > since)
        {
            known.insert(&rewritten(outline, entry.inode), 0);
        }
    };
    scan(reader, new, &mut note).await?;
    let mut has_all = true;
    let mut is_rewritten = false;
    let mut check = |outline: &Outline, record: Record| {
        if let Record::Entry(entry) = &record {
            is_rewritten = known.get(&rewritten(outline, entry.inode)).is_some();
        }
        let Facts { name, data } = Facts::of(outline, &record);
        has_all &= name.into_iter().chain(data.filter(|_| !is_rewritten)).all(|fact| known.get(&fact).is_some());
    };
    scan(reader, old, &mut check).await?;
    Ok(has_all)
}

/// The hash of a statement about a path.
type Fact = [u8; 16];

/// What a record says about its name and attributes, and about its file's data.
struct Facts {
    name: Option<Fact>,
    data: Option<Fact>,
}

impl Facts {
    fn of(outline: &Outline, record: &Record) -> Self {
        match record {
            Record::Entry(entry) => Self {
                name: Some(fact(outline, "entry", &(&entry.node, entry.mode, entry.uid, entry.gid, entry.open))),
                data: Some(fact(outline, "size", &entry.size)),
            },
            Record::Segment(segment) => Self {
                name: None,
                data: Some(fact(outline, "segment", &(segment.index, segment.blocks, segment.content))),
            },
            Record::Xattr { name, value } => Self { name: Some(fact(outline, "xattr", &(name, value))), data: None },
            Record::Link { inode, .. } => Self { name: Some(fact(outline, "link", inode)), data: None },
            Record::Leave => Self { name: None, data: None },
        }
    }
}

fn rewritten(outline: &Outline, inode: InodeId) -> Fact {
    fact(outline, "rewritten", &inode)
}

fn fact(outline: &Outline, kind: &str, value: &impl serde::Serialize) -> Fact {
    let bytes = postcard::to_vec(&(outline.trail().hash(), kind, value)).expect("records can be encoded");
    *blake3::hash(&bytes).as_bytes().first_chunk().expect("a hash has 32 bytes")
}
