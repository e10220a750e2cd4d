//! Reports locally granted locks to the service before their lease is released, or for an administrator.
//!
//! A hand-over first unlocks and then locks, because one owner may now hold what another has released.

use holdfast_types::InodeId;
use holdfast_wire::lock::Lock;
use std::collections::{BTreeMap, VecDeque};

/// The most requests in flight, over all files.
const IN_FLIGHT_MAX: usize = 64;

#[derive(Default)]
struct HandOver {
    unsent: VecDeque<Lock>,
    in_flight: usize,
    /// The requests in flight are unlocks.
    is_unlocking: bool,
}

impl HandOver {
    fn next(&mut self) -> Option<Lock> {
        let is_unlock = self.unsent.front()?.kind.is_none();
        if !is_unlock && self.is_unlocking && self.in_flight > 0 {
            return None;
        }
        self.is_unlocking = is_unlock;
        self.in_flight += 1;
        self.unsent.pop_front()
    }
}

#[derive(Default)]
pub(crate) struct HandOvers {
    files: BTreeMap<InodeId, HandOver>,
    in_flight: usize,
}

impl HandOvers {
    pub fn contains(&self, inode: InodeId) -> bool {
        self.files.contains_key(&inode)
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn add(&mut self, inode: InodeId, lock: Lock) {
        let unsent = &mut self.files.entry(inode).or_default().unsent;
        if lock.kind.is_none() { unsent.push_front(lock) } else { unsent.push_back(lock) }
    }

    pub fn next_request(&mut self) -> Option<(InodeId, Lock)> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        self.files.iter_mut().find_map(|(inode, file)| Some((*inode, file.next()?))).inspect(|_| self.in_flight += 1)
    }

    pub(super) fn on_answer(&mut self, inode: InodeId) {
        self.in_flight -= 1;
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.in_flight -= 1;
        if file.in_flight == 0 && file.unsent.is_empty() {
            self.files.remove(&inode);
        }
    }
}
