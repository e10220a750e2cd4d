//! Records which mount holds a name, and what other mounts have done to it. Feature level 6.
//!
//! A name that was made exclusively may be a lock. Another host breaks such a lock without any lease of its maker, so
//! these rows are kept on every volume, and `volumes/makers.rs` acts on them.
//!
//! ```text
//! held ──its maker removes or renames it──▶ no record
//!   └──another mount does──▶ removed ──the leader hears the maker──▶ no record
//!                               └──another mount gives the name to an inode──▶ the maker's row has a `Replacement`
//! ```
//! A rename over a name takes both steps at once. The inode may be the same as before, as in `ln token lock`.
//!
//! Invariants:
//! * Programs reach a lock by its path. So for other mounts' changes, a maker also holds the name of each directory
//!   above its names.
//! * A removal stays on record for as long as its maker is silent, however many there are.

use super::Op;
use super::rename::DEPTH_MAX;
use crate::error::Applied;
use crate::tables::absence::NumberRow;
use crate::tables::entry::EntryRow;
use crate::tables::held::{self, BelowRow, MakerRow, RemovedRow, Replacement};
use crate::txn::Txn;
use holdfast_store::KeyRange;
use holdfast_types::{FileName, InodeId, LogIndex, SessionId};
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::FileKind;
use std::ops::Bound;

/// The id under which a session's mount holds names.
pub(crate) fn maker_of(txn: &Txn<'_>, session: SessionId) -> Applied<SessionId> {
    Ok(txn.get(&held::resumed_as(session))?.map_or(session, |NumberRow(maker)| SessionId(maker)))
}

impl Op<'_, '_> {
    /// Records that a name is given to the inode of `entry`. Returns the entry with its maker, if the name `is_held`.
    pub(super) fn note_given_name(
        &mut self,
        parent: InodeId,
        name: &FileName,
        entry: EntryRow,
        is_held: bool,
    ) -> Applied<EntryRow> {
        if !self.txn.level()?.has(Feature::HeldNames) {
            return Ok(entry);
        }
        let own = maker_of(self.txn, self.session)?;
        if self.has_company()? {
            let RemovedRow(removals) = self.removed(parent, name.as_bytes())?;
            for (maker, removed_at) in removals.into_iter().filter(|(maker, _)| *maker != own) {
                self.mark(maker, Replacement { removed_at, parent, by: self.session })?;
            }
        }
        if is_held && self.maker(own)?.is_none() {
            let row = MakerRow { session: Some(self.session), heard: self.index, oldest_removal: None, replaced: None };
            self.txn.put(held::maker(self.volume, own), &row);
        }
        let entry = EntryRow { maker: is_held.then_some(own), ..entry };
        for maker in self.holders_of(&entry)? {
            self.count_up(maker, parent)?;
        }
        Ok(entry)
    }

    /// Records that a name has lost the inode of `entry`.
    pub(super) fn note_lost_name(&mut self, parent: InodeId, name: &FileName, entry: &EntryRow) -> Applied<()> {
        if !self.txn.level()?.has(Feature::HeldNames) {
            return Ok(());
        }
        let own = maker_of(self.txn, self.session)?;
        for maker in self.holders_of(entry)? {
            // A new removal takes over the name's count.
            let keeps_count = maker != own && self.record_removal(maker, parent, name)?;
            if !keeps_count {
                self.count_down(maker, parent)?;
            }
        }
        Ok(())
    }

    /// Whether this mount holds an entry's name. It still does after it has renamed a new file over it, as a program does
    /// that refreshes its lock.
    pub(super) fn holds_name(&self, entry: &EntryRow) -> Applied<bool> {
        Ok(entry.maker == Some(maker_of(self.txn, self.session)?))
    }

    /// Forgets the counts of a directory that has lost its name.
    pub(super) fn forget_names_below(&mut self, directory: InodeId) -> Applied<()> {
        let key = held::below(self.volume, directory);
        if self.txn.level()?.has(Feature::HeldNames) && self.txn.get_raw(&key)?.is_some() {
            self.txn.remove(key);
        }
        Ok(())
    }

    /// Forgets up to `limit` of a maker's removals from before it was last heard, and stores its `row`. Returns how many.
    pub(crate) fn forget_removals(&mut self, maker: SessionId, mut row: MakerRow, limit: usize) -> Applied<usize> {
        let mut forgotten = 0;
        if let Some(oldest) = row.oldest_removal.take() {
            // From the oldest, so that the scan meets no dead rows.
            let start = Bound::Included(held::removals_from(maker, oldest).into());
            let range = KeyRange { start, end: KeyRange::prefix(held::removals(maker)).end };
            for (key, _) in self.txn.range(range, limit + 1)? {
                let (at, parent, name) = held::removal_in(&key);
                if forgotten == limit || (at > row.heard && row.session.is_some()) {
                    row.oldest_removal = Some(at);
                    break;
                }
                self.txn.remove(key.to_vec());
                let RemovedRow(mut removals) = self.removed(parent, name)?;
                removals.retain(|removal| *removal != (maker, at));
                match removals.is_empty() {
                    true => self.txn.remove(held::removed(self.volume, parent, name)),
                    false => self.txn.put(held::removed(self.volume, parent, name), &RemovedRow(removals)),
                }
                // The volume of a maker that is gone may have been rolled back or deleted.
                if row.session.is_some() {
                    self.count_down(maker, parent)?;
                }
                forgotten += 1;
            }
        }
        row.replaced = row.replaced_after(row.heard).filter(|_| row.session.is_some());
        match (row.session, row.oldest_removal) {
            (None, None) => self.txn.remove(held::maker(self.volume, maker)),
            _ => self.txn.put(held::maker(self.volume, maker), &row),
        }
        Ok(forgotten)
    }

    /// The row of a maker that is attached to this volume, or may return to it.
    fn maker(&self, maker: SessionId) -> Applied<Option<MakerRow>> {
        let row: Option<MakerRow> = self.txn.get(&held::maker(self.volume, maker))?;
        Ok(row.filter(|row| row.session.is_some()))
    }

    fn removed(&self, parent: InodeId, name: &[u8]) -> Applied<RemovedRow> {
        Ok(self.txn.get(&held::removed(self.volume, parent, name))?.unwrap_or_default())
    }

    fn below(&self, directory: InodeId) -> Applied<BelowRow> {
        Ok(self.txn.get(&held::below(self.volume, directory))?.unwrap_or_default())
    }

    /// The makers that hold an entry, once for each count that it has in its directory.
    fn holders_of(&self, entry: &EntryRow) -> Applied<Vec<SessionId>> {
        let BelowRow(below) =
            if entry.kind == FileKind::Directory { self.below(entry.inode)? } else { BelowRow::default() };
        let mut holders = Vec::new();
        for maker in entry.maker.into_iter().chain(below.into_iter().map(|(maker, _)| maker)) {
            holders.extend(self.maker(maker)?.map(|_| maker));
        }
        Ok(holders)
    }

    /// Returns false if this command has recorded that removal already.
    fn record_removal(&mut self, maker: SessionId, parent: InodeId, name: &FileName) -> Applied<bool> {
        let at = self.index;
        let RemovedRow(mut removals) = self.removed(parent, name.as_bytes())?;
        let Some(row) = self.maker(maker)?.filter(|_| !removals.contains(&(maker, at))) else { return Ok(false) };
        removals.retain(|(other, _)| *other != maker);
        removals.push((maker, at));
        self.txn.put(held::removed(self.volume, parent, name.as_bytes()), &RemovedRow(removals));
        self.txn.put_raw(held::removal(maker, at, parent, name), bytes::Bytes::new());
        if row.oldest_removal.is_none() {
            self.txn.put(held::maker(self.volume, maker), &MakerRow { oldest_removal: Some(at), ..row });
        }
        Ok(true)
    }

    fn mark(&mut self, maker: SessionId, replacement: Replacement) -> Applied<()> {
        let Some(row) = self.maker(maker)? else { return Ok(()) };
        let known = row.replaced.map_or(LogIndex(0), |replaced| replaced.removed_at);
        if replacement.removed_at > known.max(row.heard) {
            self.txn.put(held::maker(self.volume, maker), &MakerRow { replaced: Some(replacement), ..row });
        }
        Ok(())
    }

    /// Adds one to a maker's count in a directory. Its first one there also counts in the directory above.
    fn count_up(&mut self, maker: SessionId, mut directory: InodeId) -> Applied<()> {
        for _ in 0..DEPTH_MAX {
            // No rename moves the root, so it needs no count.
            if directory == InodeId::ROOT {
                break;
            }
            let key = held::below(self.volume, directory);
            let BelowRow(mut counts) = self.below(directory)?;
            if let Some((_, count)) = counts.iter_mut().find(|(of, _)| *of == maker) {
                *count += 1;
                self.txn.put(key, &BelowRow(counts));
                break;
            }
            let mut kept = vec![(maker, 1)];
            for (other, count) in counts {
                kept.extend(self.maker(other)?.map(|_| (other, count)));
            }
            self.txn.put(key, &BelowRow(kept));
            directory = self.inode(directory)?.parent;
        }
        Ok(())
    }

    /// The inverse of [`Self::count_up`]. A directory that was removed has no counts.
    fn count_down(&mut self, maker: SessionId, mut directory: InodeId) -> Applied<()> {
        for _ in 0..DEPTH_MAX {
            let key = held::below(self.volume, directory);
            let BelowRow(mut counts) = self.below(directory)?;
            let Some(position) = counts.iter().position(|(of, _)| *of == maker) else { break };
            if counts[position].1 > 1 {
                counts[position].1 -= 1;
                self.txn.put(key, &BelowRow(counts));
                break;
            }
            counts.remove(position);
            match counts.is_empty() {
                true => self.txn.remove(key),
                false => self.txn.put(key, &BelowRow(counts)),
            }
            directory = self.inode(directory)?.parent;
        }
        Ok(())
    }
}
