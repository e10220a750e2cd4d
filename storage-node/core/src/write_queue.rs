//! Decides which of the changes that wait for a disk form its writer's next batch.
//!
//! Usually all do, in the order of their arrival. Beside another volume's small writes, the core marks a flood's changes
//! as [`Priority::Bulk`]. Those are stored in *quanta* of a few milliseconds:
//!
//! ```text
//! ── write a quantum's data ── sync ──┬── journal, sync ──▶ the next quantum
//!          prompt changes join here ──┘
//! ```
//! * A group's changes keep their order. A prompt change therefore takes its group's earlier ones along.
//! * Apart from those, which the windows bound, it waits for at most one quantum.
//! * At most one batch lies between two quanta, so bulk changes do not starve.

use holdfast_types::GroupId;
use std::collections::VecDeque;
use std::time::Duration;

/// Most changes and bytes that are taken at once. A batch of this size takes a few milliseconds.
const BATCH_OPS_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 16 << 20;
/// How long a quantum may hold prompt changes up. The aim is 5 ms, and the rest is for the variation of the disk.
const QUANTUM: Duration = Duration::from_micros(4200);
/// The same in syncs, if that is longer. A prompt change then takes three times as long as on a quiet disk.
const QUANTUM_SYNCS: u32 = 2;
/// A batch of up to so many bytes takes about the time of its sync.
const LIGHT_BYTES: usize = 64 << 10;
/// The size of a quantum until the disk is measured. A disk of 150 MB/s writes it in time.
pub(crate) const FIRST_QUANTUM_BYTES: usize = 512 << 10;

/// When a disk stores a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// With the next journal sync.
    Prompt,
    /// In a quantum. Prompt changes of other groups may overtake it.
    Bulk,
}

#[derive(Debug)]
struct Queued<T> {
    group: GroupId,
    bytes: usize,
    change: T,
}

/// The batch that was taken last.
#[derive(Clone, Copy, Debug, Default)]
struct Taken {
    bytes: usize,
    is_quantum: bool,
    /// A longer quantum would have been used.
    was_limited: bool,
}

/// The changes that wait for one disk.
#[derive(Debug)]
pub struct WriteQueue<T> {
    /// Within a group, these are older than all in `bulk`.
    prompt: VecDeque<Queued<T>>,
    bulk: VecDeque<Queued<T>>,
    taken: Taken,
    quantum_bytes: usize,
    /// What the core takes `quantum_bytes` to be.
    announced_bytes: usize,
    /// The time of a journal sync, once one is measured.
    sync: Option<Duration>,
}

impl<T> Default for WriteQueue<T> {
    fn default() -> Self {
        Self {
            prompt: VecDeque::new(),
            bulk: VecDeque::new(),
            taken: Taken::default(),
            quantum_bytes: FIRST_QUANTUM_BYTES,
            announced_bytes: FIRST_QUANTUM_BYTES,
            sync: None,
        }
    }
}

impl<T> WriteQueue<T> {
    /// Queues a change that takes `bytes` on the disk.
    pub fn push(&mut self, group: GroupId, priority: Priority, bytes: usize, change: T) {
        let queued = Queued { group, bytes, change };
        match priority {
            Priority::Bulk => self.bulk.push_back(queued),
            Priority::Prompt => {
                while let Some(at) = self.bulk.iter().position(|earlier| earlier.group == group) {
                    self.prompt.extend(self.bulk.remove(at));
                }
                self.prompt.push_back(queued);
            }
        }
    }

    /// Whether no change waits.
    pub fn is_empty(&self) -> bool {
        self.prompt.is_empty() && self.bulk.is_empty()
    }

    /// Takes the next batch. Call [`Self::on_stored`] once it is durable.
    pub fn next_batch(&mut self) -> Vec<T> {
        // These have missed the last quantum's journal sync, and must not wait for a second quantum.
        let has_overdue = self.taken.is_quantum && !self.prompt.is_empty();
        let (mut batch, mut bytes) = self.take_prompt();
        let mut is_quantum = false;
        while !has_overdue
            && let Some(next) = self.bulk.front()
            && (!is_quantum || bytes + next.bytes <= self.quantum_bytes)
            && self.prompt.iter().all(|earlier| earlier.group != next.group)
        {
            is_quantum = true;
            bytes += next.bytes;
            batch.extend(self.bulk.pop_front().map(|queued| queued.change));
        }
        self.taken = Taken { bytes, is_quantum, was_limited: !self.bulk.is_empty() };
        batch
    }

    /// Whether the last batch is a quantum, which [`Self::latecomers`] may join.
    pub fn is_quantum(&self) -> bool {
        self.taken.is_quantum
    }

    /// Takes the prompt changes that have arrived while the quantum's data was written.
    pub fn latecomers(&mut self) -> Vec<T> {
        self.take_prompt().0
    }

    fn take_prompt(&mut self) -> (Vec<T>, usize) {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_OPS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(queued) = self.prompt.pop_front()
        {
            bytes += queued.bytes;
            batch.push(queued.change);
        }
        (batch, bytes)
    }

    /// Learns from the time that the last batch took. `joined_after` is the part before latecomers could join, if they
    /// could. Returns the size of a quantum if it is news for the core: see [`crate::Input::Quantum`].
    pub fn on_stored(&mut self, took: Duration, joined_after: Option<Duration>) -> Option<usize> {
        match joined_after {
            Some(before) => self.measure_sync(took.saturating_sub(before)),
            None if self.taken.bytes <= LIGHT_BYTES => self.measure_sync(took),
            None => {}
        }
        if self.taken.is_quantum {
            self.measure_quantum(joined_after.unwrap_or(took));
        }
        if self.quantum_bytes.abs_diff(self.announced_bytes) <= self.announced_bytes / 4 {
            return None;
        }
        self.announced_bytes = self.quantum_bytes;
        Some(self.quantum_bytes)
    }

    /// The estimate rises slowly, because a sync that a flood has slowed must not earn it longer quanta.
    fn measure_sync(&mut self, took: Duration) {
        let sync = self.sync.unwrap_or(took);
        self.sync = Some(if took < sync { (sync * 7 + took) / 8 } else { took.min(sync + sync / 64) });
    }

    /// Moves the size of a quantum towards what would have fitted. `held` includes one sync.
    fn measure_quantum(&mut self, held: Duration) {
        let sync = self.sync.unwrap_or_default();
        let allowed = QUANTUM.max(sync * QUANTUM_SYNCS);
        if held <= allowed && !self.taken.was_limited {
            return;
        }
        let for_data = allowed.saturating_sub(sync);
        let spent = held.saturating_sub(sync).max(for_data / 4);
        let fitting = (self.taken.bytes as u128 * for_data.as_nanos() / spent.as_nanos()) as usize;
        self.quantum_bytes = ((3 * self.quantum_bytes + fitting) / 4).clamp(LIGHT_BYTES, BATCH_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn each_groups_changes_leave_once_and_in_order() {
        let mut prng = Prng::new(1);
        let mut queue = WriteQueue::default();
        let mut pushed = [0; 8];
        let mut stored = [0; 8];
        for round in 0..4000 {
            for _ in 0..if round < 2000 { prng.below(8) } else { 0 } {
                let group = prng.below(8) as usize;
                let priority = *prng.pick(&[Priority::Prompt, Priority::Bulk, Priority::Bulk]);
                queue.push(GroupId(group as u32), priority, 1 << prng.between(12, 24), (group, pushed[group]));
                pushed[group] += 1;
            }
            for (group, number) in if prng.chance(1, 3) { queue.latecomers() } else { queue.next_batch() } {
                assert_eq!(number, stored[group]);
                stored[group] += 1;
            }
        }
        assert_eq!(stored, pushed);
    }

    #[test]
    fn endless_prompt_changes_leave_every_second_batch_to_bulk_ones() {
        let mut queue = WriteQueue::default();
        for _ in 0..3 {
            queue.push(GroupId(0), Priority::Bulk, 1 << 20, "bulk");
        }
        for expected in [&["prompt", "bulk"][..], &["prompt"], &["prompt", "bulk"], &["prompt"]] {
            queue.push(GroupId(1), Priority::Prompt, 4096, "prompt");
            assert_eq!(queue.next_batch(), expected);
        }
    }
}
