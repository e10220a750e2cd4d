//! What the passes of a check share: its progress, its findings, and reading rows in key order.

use crate::error::{Applied, Fail};
use crate::logical::being_purged;
use crate::replica::describe;
use crate::tables::volume;
use crate::tables::{Row, number_at};
use crate::txn::decode;
use bytes::Bytes;
use holdfast_store::{KeyRange, Pair, Pairs, View};
use holdfast_types::{InodeId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Rows between two cancellation checks.
const ROWS_BETWEEN: u64 = 1024;

/// Receives a check's progress and findings.
pub trait Watch {
    /// Reports the inodes and entries checked since the last call. Returning false cancels the check.
    fn looked_at(&mut self, inodes: u64, entries: u64) -> bool;
    /// Reports a finding.
    fn found(&mut self, what: String);
}

pub(super) fn get<R: Row>(view: &dyn View, key: &[u8]) -> Applied<Option<R>> {
    view.get(key)?.map(|bytes| decode(key, &bytes)).transpose()
}

/// Which inode a row of the namespace belongs to.
pub(super) type At = (VolumeId, InodeId);

/// Counts of checked rows.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    pub(super) inodes: u64,
    pub(super) entries: u64,
}

/// A running check.
pub(super) struct Check<'a> {
    pub(super) view: &'a dyn View,
    pub(super) watch: &'a mut dyn Watch,
    /// Volumes being deleted, whose rows are removed in any order.
    pub(super) dropped: BTreeSet<VolumeId>,
    pub(super) volumes: BTreeMap<VolumeId, volume::VolumeRow>,
    pub(super) looked_at: Progress,
    /// The number of findings about lost files.
    pub(super) lost_reported: usize,
    pub(super) stopped: bool,
}

impl<'a> Check<'a> {
    pub(super) fn new(view: &'a dyn View, watch: &'a mut dyn Watch) -> Applied<Self> {
        let dropped = being_purged(view)?;
        let mut check = Self {
            view,
            watch,
            dropped,
            volumes: BTreeMap::new(),
            looked_at: Progress::default(),
            lost_reported: 0,
            stopped: false,
        };
        for pair in view.range(KeyRange::prefix(vec![volume::VOLUME])) {
            let (key, value) = pair?;
            let id = VolumeId(number_at(&key, 0));
            if let Some(row) = check.row(&key, &value)
                && !check.dropped.contains(&id)
            {
                check.volumes.insert(id, row);
            }
        }
        Ok(check)
    }

    pub(super) fn found(&mut self, what: String) {
        self.watch.found(what);
    }

    /// Decodes a row, or reports a finding.
    pub(super) fn row<R: Row>(&mut self, key: &[u8], value: &Bytes) -> Option<R> {
        match decode(key, value) {
            Ok(row) => Some(row),
            Err(Fail::Broken(what)) => {
                self.found(what);
                None
            }
            Err(other) => {
                self.found(describe(&other));
                None
            }
        }
    }

    /// Records progress. Returns false once the check is cancelled.
    pub(super) fn goes_on(&mut self, inodes: u64, entries: u64) -> bool {
        self.looked_at.inodes += inodes;
        self.looked_at.entries += entries;
        if self.looked_at.inodes + self.looked_at.entries >= ROWS_BETWEEN {
            let Progress { inodes, entries } = std::mem::take(&mut self.looked_at);
            self.stopped |= !self.watch.looked_at(inodes, entries);
        }
        !self.stopped
    }
}

/// Rows of one table whose keys begin with volume and inode, taken inode by inode.
pub(super) struct Cursor {
    pairs: Pairs,
    next: Option<Pair>,
}

impl Cursor {
    pub(super) fn new(view: &dyn View, table: u8) -> Applied<Self> {
        let mut pairs = view.range(KeyRange::prefix(vec![table]));
        let next = pairs.next().transpose()?;
        Ok(Self { pairs, next })
    }

    /// The inode of the next row.
    pub(super) fn at(&self) -> Option<At> {
        self.next.as_ref().map(|(key, _)| (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1))))
    }

    /// The next row, if it is of this inode.
    pub(super) fn take(&mut self, at: At) -> Applied<Option<Pair>> {
        if self.at() != Some(at) {
            return Ok(None);
        }
        let taken = self.next.take();
        self.next = self.pairs.next().transpose()?;
        Ok(taken)
    }
}
