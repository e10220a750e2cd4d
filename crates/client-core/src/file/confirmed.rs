//! The views in which a file can be read from one in-sync member alone.
//!
//! An evicted member may not know it, and lacks the changes of newer epochs: other sessions' writes, and the service's
//! trims. So the first read of a file has the other members confirm the view. While a lease then keeps other writers
//! out, every in-sync member has everything that was acknowledged, and a read is one round trip. `rpc/routing.rs` guards
//! the mount's own writes in newer epochs. A confirmation ends with:
//! * the lease or cache epoch, because other hosts may write between two;
//! * any newer attributes, because a trim may have happened after the confirmation.
//!
//! A confirmation says something about the group, whichever file's read has brought it. So among the files that are
//! fetched before they are opened, it covers all whose lease and attributes the mount had when it sent that read.

use holdfast_types::{Epoch, Generation, GroupId};
use holdfast_wire::namespace::Attributes;
use std::collections::BTreeMap;

/// With more groups than this, a file starts over. By eye: a file of 16 GiB.
const GROUPS_MAX: usize = 4096;

/// What a confirmation rests on. A later basis compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Basis {
    /// Of the file's attributes.
    pub version: u64,
    pub cache_epoch: u64,
    /// Names the lease on the file's data.
    pub lease: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Confirmed {
    basis: Basis,
    views: BTreeMap<GroupId, Epoch>,
}

impl Confirmed {
    pub fn covers(&self, basis: Basis, group: GroupId, epoch: Epoch) -> bool {
        self.basis == basis && self.views.get(&group) == Some(&epoch)
    }

    pub fn add(&mut self, basis: Basis, group: GroupId, epoch: Epoch) {
        if basis < self.basis {
            return;
        }
        if self.basis != basis || (self.views.len() >= GROUPS_MAX && !self.views.contains_key(&group)) {
            *self = Self { basis, views: BTreeMap::new() };
        }
        self.views.insert(group, epoch);
    }
}

/// The confirmations that fetches of unopened files have brought: for each group, the epoch, and the name cache's newest
/// version when the fetch was sent.
#[derive(Debug, Default)]
pub(crate) struct ConfirmedGroups(BTreeMap<GroupId, (Epoch, u64)>);

impl ConfirmedGroups {
    /// Whether a confirmation covers a file that has this version in the name cache.
    pub fn covers(&self, version: u64, group: GroupId, epoch: Epoch) -> bool {
        self.0.get(&group).is_some_and(|(confirmed, newest)| *confirmed == epoch && version <= *newest)
    }

    pub fn add(&mut self, newest_version: u64, group: GroupId, epoch: Epoch) {
        let known = self.0.entry(group).or_default();
        *known = (epoch, newest_version).max(*known);
    }
}

/// The content that a read or a search without a lease began with.
#[derive(Clone, Copy)]
pub(super) struct Seen {
    generation: Generation,
    cuts: u64,
    /// A short read ended at this size, which must not have changed.
    end: Option<u64>,
}

impl Seen {
    pub fn new(base: &Attributes, end: Option<u64>) -> Self {
        Self { generation: base.generation, cuts: base.cuts, end }
    }

    /// Whether no truncate has happened since.
    pub fn holds(&self, now: &Attributes) -> bool {
        (self.generation, self.cuts) == (now.generation, now.cuts) && self.end.is_none_or(|end| end == now.size)
    }
}
