//! The names that programs here have changed, until the feed has shown those changes.

use holdfast_types::{FileName, InodeId};
use holdfast_wire::changes::Name;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A change that the feed has not shown by then has failed, or was lost in a gap.
const LIFETIME: Duration = Duration::from_secs(10);
/// A change usually takes this long to reach the feed.
const IN_FLIGHT: Duration = Duration::from_millis(100);
/// The most names: as many as the leader's backlog.
const NAMES_MAX: usize = 1 << 16;

/// Each name with the number of its changes, and the time of the last. `None` while the mount follows no feed.
#[derive(Default)]
pub(super) struct LocalChanges(Mutex<Option<HashMap<Name, (u32, Instant)>>>);

impl LocalChanges {
    pub fn start(&self) {
        self.0.lock().get_or_insert_default();
    }

    pub fn stop(&self) {
        *self.0.lock() = None;
    }

    pub fn add(&self, parent: InodeId, name: &[u8]) {
        if let Some(names) = self.0.lock().as_mut().filter(|names| names.len() < NAMES_MAX)
            && let Ok(name) = FileName::new(name)
        {
            let entry = names.entry(Name { parent, name }).or_insert((0, Instant::now()));
            *entry = (entry.0.saturating_add(1), Instant::now());
        }
    }

    pub fn contains(&self, name: &Name) -> bool {
        self.0.lock().as_ref().is_some_and(|names| names.contains_key(name))
    }

    pub fn remove_one(&self, name: &Name) {
        let mut names = self.0.lock();
        let Some(names) = names.as_mut() else { return };
        match names.get_mut(name) {
            Some((count, _)) if *count > 1 => *count -= 1,
            _ => _ = names.remove(name),
        }
    }

    pub fn expire(&self) {
        self.forget_older_than(LIFETIME);
    }

    /// The feed's changes so far will not be shown.
    pub fn skip(&self) {
        self.forget_older_than(IN_FLIGHT);
    }

    fn forget_older_than(&self, age: Duration) {
        if let Some(names) = self.0.lock().as_mut() {
            names.retain(|_, (_, changed)| changed.elapsed() < age);
        }
    }
}
