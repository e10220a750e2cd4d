//! A merge sort of pairs by their first part.

use super::log::Log;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::ops::Range;

/// The pairs that are sorted in memory.
const RUN: usize = 8192;

pub struct Sorter<K, V> {
    pending: Vec<(K, V)>,
    log: Log<(K, V)>,
    runs: Vec<Range<u64>>,
}

/// The pairs of a [`Sorter`], ascending.
pub enum Sorted<K, V> {
    Few(std::vec::IntoIter<(K, V)>),
    /// The next pair of each run, by its key and the run's end, with the position of the pair after it.
    Many(Box<Log<(K, V)>>, BTreeMap<(K, u64), (V, u64)>),
}

impl<K: Ord + Serialize + DeserializeOwned, V: Serialize + DeserializeOwned> Sorter<K, V> {
    pub fn new() -> Self {
        Self { pending: Vec::new(), log: Log::default(), runs: Vec::new() }
    }

    pub fn push(&mut self, key: K, value: V) {
        if self.pending.len() == RUN {
            self.end_run();
        }
        self.pending.push((key, value));
    }

    fn end_run(&mut self) {
        let start = self.log.end();
        self.pending.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        for pair in self.pending.drain(..) {
            self.log.push(&pair);
        }
        self.runs.push(start..self.log.end());
    }

    pub fn finish(mut self) -> Sorted<K, V> {
        if self.runs.is_empty() {
            self.pending.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            return Sorted::Few(self.pending.into_iter());
        }
        self.end_run();
        let heads = self.runs.into_iter().filter_map(|run| head(&self.log, run)).collect();
        Sorted::Many(Box::new(self.log), heads)
    }
}

fn head<K, V>(log: &Log<(K, V)>, mut run: Range<u64>) -> Option<((K, u64), (V, u64))>
where
    (K, V): Serialize + DeserializeOwned,
{
    let (key, value) = if run.is_empty() { None } else { log.next(&mut run.start) }?;
    Some(((key, run.end), (value, run.start)))
}

impl<K: Ord + Serialize + DeserializeOwned, V: Serialize + DeserializeOwned> Iterator for Sorted<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        match self {
            Self::Few(pairs) => pairs.next(),
            Self::Many(log, heads) => {
                let ((key, end), (value, next)) = heads.pop_first()?;
                heads.extend(head(log, next..end));
                Some((key, value))
            }
        }
    }
}
