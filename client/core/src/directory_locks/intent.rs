//! Chooses whether an open asks for the token, which costs two commits, or gets a stand-in, which costs no message.
//!
//! Most opens only list or sync, and their flags or their thread's earlier opens show that. A handle that is closed
//! without either may have been refused a lock, so the next opens ask.

use super::events::Open;
use holdfast_types::InodeId;
use holdfast_types::prng::mix;
use std::collections::BTreeMap;

/// A thread that has listed or synced through this many handles in a row will do so again. More than a program opens
/// while it looks for its data directory, by eye.
const RUN: u8 = 8;
/// So many opens ask after one that may have been refused. A few listings in between then do not use them all up.
const SECOND_CHANCES: u8 = 4;
/// A directory is opened this often with a cached listing before the mount observes one such open in [`DRAWN_ONE_IN`].
const UNDRAWN_OPENS: u8 = 4;
const DRAWN_ONE_IN: u64 = 16;
/// The most entries in each table. Forgetting one costs a few commits, or one more refusal.
const ENTRIES_MAX: usize = 4096;

/// What an open is taken to be for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    Lock,
    /// It looks like a listing, and so did an earlier open of the directory that listed nothing.
    LockAgain,
    List,
}

/// What a closed handle has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It has listed or synced, or the kernel may have served it a listing.
    Used,
    /// It has done neither, and could lock.
    Unused,
    /// It has done neither, and a stand-in was in its way.
    Hindered,
}

#[derive(Default)]
pub(super) struct Intents {
    /// By thread and flags.
    runs: BTreeMap<(u32, u32), u8>,
    second_chances: BTreeMap<InodeId, u8>,
    cached_opens: BTreeMap<InodeId, u8>,
}

impl Intents {
    pub fn of(&self, directory: InodeId, open: &Open) -> Intent {
        if !open.is_nonblocking && self.runs.get(&(open.thread, open.flags)) != Some(&RUN) {
            Intent::Lock
        } else if self.second_chances.contains_key(&directory) {
            Intent::LockAgain
        } else {
            Intent::List
        }
    }

    /// Whether to observe an open that the kernel could serve a cached listing. It may be for a lock instead, and no fixed
    /// rhythm would find that in every job.
    pub fn draws(&mut self, directory: InodeId, open: &Open) -> bool {
        if !open.is_cached {
            return false;
        }
        let count = entry(&mut self.cached_opens, directory);
        *count = count.saturating_add(1);
        *count > UNDRAWN_OPENS && mix(open.handle).is_multiple_of(DRAWN_ONE_IN)
    }

    pub fn learn(&mut self, directory: InodeId, open: &Open, intent: Intent, outcome: Outcome, is_contended: bool) {
        if outcome != Outcome::Used {
            self.runs.remove(&(open.thread, open.flags));
        } else if !open.is_nonblocking {
            let run = entry(&mut self.runs, (open.thread, open.flags));
            // Beside another host, each further token would cost a hand-over.
            *run = if is_contended { RUN } else { RUN.min(*run + 1) };
        }
        match (intent, outcome) {
            (Intent::List, Outcome::Hindered) | (Intent::LockAgain, Outcome::Hindered | Outcome::Unused) => {
                *entry(&mut self.second_chances, directory) = SECOND_CHANCES;
            }
            (Intent::LockAgain, Outcome::Used) => match self.second_chances.get_mut(&directory) {
                Some(left) if *left > 1 => *left -= 1,
                _ => _ = self.second_chances.remove(&directory),
            },
            (Intent::Lock, _) | (Intent::List, Outcome::Used | Outcome::Unused) => {}
        }
    }
}

/// Makes room by forgetting the lowest key, which is usually the oldest thread or inode.
fn entry<K: Ord>(table: &mut BTreeMap<K, u8>, key: K) -> &mut u8 {
    if table.len() >= ENTRIES_MAX && !table.contains_key(&key) {
        table.pop_first();
    }
    table.entry(key).or_default()
}
