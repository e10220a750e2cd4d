//! Checks each directory's counts of the names that attached mounts hold below it.

use super::check::{At, Check};
use crate::error::Applied;
use crate::tables::entry::EntryRow;
use crate::tables::held::{self, BelowRow, MakerRow};
use crate::tables::inode::InodeRow;
use crate::tables::session::{self, Phase, SessionRow};
use holdfast_store::KeyRange;
use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};

type Counts = BTreeMap<SessionId, u64>;

/// What the check has counted.
#[derive(Default)]
pub(super) struct HeldNames {
    /// The makers that are attached. The counts of any other mean nothing.
    makers: BTreeMap<VolumeId, BTreeSet<SessionId>>,
    /// For the directory whose entries are being read, and for later ones with removals on record.
    counted: BTreeMap<At, Counts>,
}

impl HeldNames {
    pub(super) fn new(check: &mut Check<'_>) -> Applied<Self> {
        let mut this = Self::default();
        let view = check.view;
        for pair in view.range(KeyRange::prefix(held::makers())) {
            let (key, value) = pair?;
            let Some(MakerRow { session: Some(id), .. }) = check.row(&key, &value) else { continue };
            let session_key = session::key(id);
            let row = view.get(&session_key)?.and_then(|value| check.row::<SessionRow>(&session_key, &value));
            if row.is_none_or(|row| row.phase != Phase::Attached) {
                continue;
            }
            let (volume, maker) = held::maker_in(&key);
            this.makers.entry(volume).or_default().insert(maker);
            for pair in view.range(KeyRange::prefix(held::removals(maker))) {
                this.count((volume, held::removal_in(&pair?.0).1), maker);
            }
        }
        Ok(this)
    }

    /// Counts an entry of the directory `at`.
    pub(super) fn named(&mut self, check: &mut Check<'_>, at: At, entry: &EntryRow) -> Applied<()> {
        if let Some(maker) = entry.maker.filter(|maker| self.is_attached(at.0, *maker)) {
            self.count(at, maker);
        }
        if entry.kind == FileKind::Directory {
            for maker in self.stored(check, (at.0, entry.inode))?.into_keys() {
                self.count(at, maker);
            }
        }
        Ok(())
    }

    /// Compares a directory's counts, once all its entries are counted.
    pub(super) fn look_at(&mut self, check: &mut Check<'_>, at: At, directory: &InodeRow) -> Applied<()> {
        let (volume, number) = at;
        let has_counts = number != InodeId::ROOT && directory.links > 0;
        let counted = self.counted.remove(&at).filter(|_| has_counts).unwrap_or_default();
        let stored = self.stored(check, at)?;
        if stored != counted && !check.stopped {
            check.found(format!("{volume}/{number}: the held names are counted as {stored:?}, found {counted:?}"));
        }
        Ok(())
    }

    fn is_attached(&self, volume: VolumeId, maker: SessionId) -> bool {
        self.makers.get(&volume).is_some_and(|makers| makers.contains(&maker))
    }

    fn count(&mut self, at: At, maker: SessionId) {
        *self.counted.entry(at).or_default().entry(maker).or_default() += 1;
    }

    fn stored(&self, check: &mut Check<'_>, (volume, directory): At) -> Applied<Counts> {
        if !self.makers.contains_key(&volume) {
            return Ok(Counts::new());
        }
        let key = held::below(volume, directory);
        let BelowRow(counts) = check.view.get(&key)?.and_then(|value| check.row(&key, &value)).unwrap_or_default();
        Ok(counts.into_iter().filter(|(maker, _)| self.is_attached(volume, *maker)).collect())
    }
}
