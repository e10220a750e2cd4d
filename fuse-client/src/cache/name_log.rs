//! Keeps the names that the kernel caches under directory leases in the recovery journal, so that the next worker can
//! expire them. Without them it would have to stall every path, or every other host, until they have timed out.
//!
//! The records of one second form a group, which is removed as a whole when its names have timed out.

use super::invalidate::{Name, TIMEOUT_MARGIN};
use crate::journal::Store;
use bytes::Bytes;
use holdfast_client::RecoveryJournal;
use holdfast_client::recovery_journal::{Change, Key, Kind};
use holdfast_types::InodeId;
use holdfast_types::limits::LEASE_TTL;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a group takes new records.
const GROUP_TIME: Duration = Duration::from_secs(1);
/// Limit on the bytes of a group. Six live groups fill less than half of the journal's 64 MiB for records.
const GROUP_BYTES_MAX: usize = 5 << 20;
/// An estimate of a record's size without the name.
const RECORD_BYTES: usize = 24;

struct Group {
    number: u64,
    begun: Instant,
    /// The bytes recorded so far, which also serve as the key of the next record.
    bytes: usize,
}

/// The group that has a name's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recorded(u64);

/// The journal's records of names. It records nothing until it is opened.
#[derive(Default)]
pub struct NameLog {
    store: Option<Arc<Store>>,
    groups: VecDeque<Group>,
    /// The number of the newest group. No number returns, so a [`Recorded`] never matches a later group.
    newest: Option<u64>,
}

/// The names that a journal holds, each with the number of its group.
pub fn recorded(store: &Store) -> Vec<(u64, Name)> {
    let memory = store.memory();
    let records = memory.of(Kind::Mount).filter(|(key, _)| key.1 >= Key::CACHED_NAMES.1);
    let names = records.filter_map(|(key, value)| Some((key.1, value.read::<(InodeId, Bytes)>().ok()?)));
    names.map(|(group, (parent, name))| (group, (parent, Box::from(&*name)))).collect()
}

impl NameLog {
    /// Starts recording. Returns the previous worker's names, whose records stay as if they were made now.
    pub fn open(&mut self, store: Arc<Store>, now: Instant) -> Vec<Name> {
        let (mut numbers, names): (Vec<u64>, Vec<Name>) = recorded(&store).into_iter().unzip();
        numbers.dedup();
        self.newest = numbers.last().copied();
        self.groups = numbers.into_iter().map(|number| Group { number, begun: now, bytes: 0 }).collect();
        self.store = Some(store);
        self.begin_group(now);
        names
    }

    fn begin_group(&mut self, now: Instant) {
        let number = self.newest.map_or(Key::CACHED_NAMES.1, |newest| newest + 1);
        self.newest = Some(number);
        self.groups.push_back(Group { number, begun: now, bytes: 0 });
    }

    /// Records a name that is cached for at most a lease period, unless its `earlier` record lasts as long. Returns
    /// `None` if there is no room.
    pub fn add(&mut self, parent: InodeId, name: &[u8], earlier: Option<Recorded>, now: Instant) -> Option<Recorded> {
        if self.store.is_some() && self.groups.back().is_none_or(|group| now >= group.begun + GROUP_TIME) {
            self.begin_group(now);
        }
        let (Some(store), Some(group)) = (&self.store, self.groups.back_mut()) else { return Some(Recorded(0)) };
        if earlier != Some(Recorded(group.number)) {
            group.bytes += RECORD_BYTES + name.len();
            if group.bytes > GROUP_BYTES_MAX {
                return None;
            }
            store.put(Key(Kind::Mount, group.number, group.bytes as u64), &(parent, name));
        }
        Some(Recorded(group.number))
    }

    /// Removes the groups whose names have timed out.
    pub fn sweep(&mut self, now: Instant) {
        let Some(store) = &self.store else { return };
        let is_over = |group: &&Group| now >= group.begun + GROUP_TIME + LEASE_TTL + TIMEOUT_MARGIN;
        while let Some(group) = self.groups.front().filter(is_over) {
            store.remember(vec![Change::Forget(Kind::Mount, group.number)]);
            self.groups.pop_front();
        }
    }
}
