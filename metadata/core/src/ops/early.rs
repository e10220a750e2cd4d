//! Early changes, which their session has answered already, and the numbers of inodes that it makes them with. See [`holdfast_wire::early`].
//!
//! * A session that has its volume alone may send them, and nobody else.
//! * Room for what they make was found when the numbers were given.

use super::Op;
use crate::error::{Applied, Fail};
use holdfast_types::InodeId;
use holdfast_wire::early::{EARLY_CHANGES_MAX, EarlyChange, NUMBERS_MARGIN, NUMBERS_MAX};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{NamespaceError, Outcome};

impl Op<'_, '_> {
    /// Makes them in their order. One that is refused leaves the others alone: whoever relied on it is refused likewise.
    pub(super) fn early(&mut self, changes: &[EarlyChange]) -> Applied<Outcome> {
        let level = self.txn.level()?;
        if !self.caching || changes.len() > EARLY_CHANGES_MAX || !changes.iter().all(|change| change.is_possible(level))
        {
            return Err(NamespaceError::Invalid.into());
        }
        let mut refused = Vec::new();
        for (place, change) in (0..).zip(changes) {
            self.txn.settle();
            let (volume, session, given) = (self.volume, self.session, Some(change.inode));
            let mut op = Op { txn: &mut *self.txn, volume, session, caching: true, stamp: change.stamp, given };
            match op.mutate(&change.mutation) {
                Ok(_) => {}
                Err(Fail::Refused(MetadataError::Namespace(error))) => {
                    self.txn.undo();
                    refused.push((place, error));
                }
                // A reservation meets a truncation. Early changes are never held.
                Err(Fail::Wait) => {
                    self.txn.undo();
                    refused.push((place, NamespaceError::Busy));
                }
                Err(other) => return Err(other),
            }
        }
        Ok(Outcome::Early { refused, limited: self.volume_row()?.record.bytes_max.is_some() })
    }

    /// Numbers that nobody else gets: none where so many inodes might not find room.
    pub(super) fn give_numbers(&mut self, count: u32) -> Applied<Outcome> {
        let mut row = self.volume_row()?;
        let room = match self.needs_room() {
            Ok(()) => row.record.inodes_max.is_none_or(|max| row.inodes_used + NUMBERS_MARGIN <= max),
            Err(Fail::Refused(_)) => false,
            Err(other) => return Err(other),
        };
        let count = if self.caching && room { count.min(NUMBERS_MAX) } else { 0 };
        let first = row.inode_next;
        if count > 0 {
            row.inode_next = InodeId(first.0 + u64::from(count));
            self.txn.put(crate::tables::volume::key(self.volume), &row);
        }
        Ok(Outcome::Numbers { first, count })
    }
}
