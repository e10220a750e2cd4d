//! Chooses the entries to evict from a sample of the cache: a segmented LRU.
//!
//! An entry that has answered a read is *protected*, and goes only after all others. A scan fills entries and never reads
//! them, so it evicts only what earlier scans have left. Two bounds let a new working set displace an old one.

use std::cmp::Reverse;
use std::time::Duration;

/// Protected entries take at most this share of the cache, in percent. In the rest, new entries wait for their first hit.
const PROTECTED_PERCENT_MAX: u64 = 80;
/// The protection ends this long after the last hit. It outlasts the pause of a daily job.
const PROTECTED_FOR: Duration = Duration::from_secs(36 * 3600);

/// A hit is noted in its entry at most this often.
pub const NOTE_HIT_EVERY: Duration = Duration::from_secs(60);

/// What is known of an entry.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Its space on the disk.
    pub bytes: u64,
    /// The time since its last fill or hit.
    pub idle: Duration,
    /// It has answered a read since its last fill.
    pub was_hit: bool,
}

/// The positions of the entries to evict so that `bytes` become free, or of all if they have less.
pub fn victims(sample: &[Usage], bytes: u64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..sample.len()).collect();
    order.sort_by_key(|at| sample[*at].idle);
    let protected_max = sample.iter().map(|entry| entry.bytes).sum::<u64>() / 100 * PROTECTED_PERCENT_MAX;
    let mut protected_bytes = 0;
    let mut is_protected = vec![false; sample.len()];
    for at in order.iter().copied().filter(|at| sample[*at].was_hit && sample[*at].idle < PROTECTED_FOR) {
        protected_bytes += sample[at].bytes;
        is_protected[at] = protected_bytes <= protected_max;
    }
    order.sort_by_key(|at| (is_protected[*at], Reverse(sample[*at].idle)));
    let mut freed = 0;
    let mut victims = Vec::new();
    for at in order {
        if freed >= bytes {
            break;
        }
        freed += sample[at].bytes;
        victims.push(at);
    }
    victims
}
