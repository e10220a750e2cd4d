//! The names that programs here have changed, until the feed has shown those changes.

use holdfast_types::{FileName, InodeId};
use holdfast_wire::changes::Name;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A change that the feed has not shown by then has failed, or was lost in a gap.
const LIFETIME: Duration = Duration::from_secs(10);
/// The most names: as many as the leader's backlog.
const NAMES_MAX: usize = 1 << 16;

/// Each name with the number of its changes, and the time of the last.
#[derive(Default)]
pub(super) struct LocalChanges(Mutex<HashMap<Name, (u32, Instant)>>);

impl LocalChanges {
    pub fn add(&self, parent: InodeId, name: &[u8]) {
        let mut names = self.0.lock();
        if let Some(name) = FileName::new(name).ok().filter(|_| names.len() < NAMES_MAX) {
            let entry = names.entry(Name { parent, name }).or_insert((0, Instant::now()));
            *entry = (entry.0.saturating_add(1), Instant::now());
        }
    }

    pub fn contains(&self, name: &Name) -> bool {
        self.0.lock().contains_key(name)
    }

    pub fn remove_one(&self, name: &Name) {
        let mut names = self.0.lock();
        match names.get_mut(name) {
            Some((count, _)) if *count > 1 => *count -= 1,
            _ => _ = names.remove(name),
        }
    }

    pub fn expire(&self) {
        self.0.lock().retain(|_, (_, changed)| changed.elapsed() < LIFETIME);
    }
}
