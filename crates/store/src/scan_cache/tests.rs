use super::*;
use crate::table::{KEY_BYTES_MAX, Pair};
use crate::{MemoryTable, Table};
use holdfast_types::prng::Prng;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A cached table that never compacts, and counts the entries that an LSM tree's scans would step over.
struct Counted {
    table: MemoryTable,
    cache: ScanCache,
    work: Arc<Work>,
}

#[derive(Default)]
struct Work {
    /// How often each key was set or removed.
    versions: Mutex<BTreeMap<Bytes, u64>>,
    steps: AtomicU64,
}

struct CountedView(Arc<dyn View>, Arc<Work>);

/// A scan, and the part of its range that it has not passed.
struct CountedPairs(Pairs, KeyRange, Arc<Work>);

impl View for CountedView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(key)
    }

    fn range(&self, range: KeyRange) -> Pairs {
        Box::new(CountedPairs(self.0.range(range.clone()), range, Arc::clone(&self.1)))
    }
}

impl CountedPairs {
    fn charge(&self, passed: KeyRange) {
        if !passed.is_empty() {
            let steps = self.2.versions.lock().range(passed.into_bounds()).map(|(_, count)| count).sum();
            self.2.steps.fetch_add(steps, Ordering::Relaxed);
        }
    }
}

impl Iterator for CountedPairs {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let pair = self.0.next();
        let mut passed = self.1.clone();
        if let Some(Ok((key, _))) = &pair {
            passed.end = Bound::Included(key.clone());
            self.1.start = Bound::Excluded(key.clone());
        }
        self.charge(passed);
        pair
    }
}

impl DoubleEndedIterator for CountedPairs {
    fn next_back(&mut self) -> Option<Self::Item> {
        let pair = self.0.next_back();
        let mut passed = self.1.clone();
        if let Some(Ok((key, _))) = &pair {
            passed.start = Bound::Included(key.clone());
            self.1.end = Bound::Excluded(key.clone());
        }
        self.charge(passed);
        pair
    }
}

impl Counted {
    fn new(bytes_max: usize) -> Self {
        Self { table: MemoryTable::new(), cache: ScanCache::new(bytes_max, bytes_max), work: Arc::default() }
    }

    fn set(&self, key: Bytes, value: Option<u64>) {
        *self.work.versions.lock().entry(key.clone()).or_default() += 1;
        let mut batch = Batch::new();
        match value {
            Some(value) => batch.put(key, value.to_be_bytes().to_vec()),
            None => batch.remove(key),
        }
        self.cache.commit(&batch, || self.table.commit(batch.clone())).unwrap();
    }

    fn view(&self) -> Arc<dyn View> {
        self.cache.snapshot(|| Arc::new(CountedView(self.table.snapshot(), Arc::clone(&self.work))))
    }

    fn scan(&self, table: u8) -> Pairs {
        self.view().range(KeyRange::prefix(vec![table]))
    }

    fn segments(&self) -> usize {
        self.cache.state.at(self.cache.state.version(), |segments| segments.check()).expect("no commit in progress")
    }
}

fn key(table: u8, number: u64) -> Bytes {
    [&[table][..], &number.to_be_bytes()].concat().into()
}

/// One round of a workload.
type Round = fn(&Counted, u64);

const CHURN: [(&str, Round); 6] = [
    ("one lock", |table, round| {
        table.set(key(1, 0), Some(round));
        assert_eq!(table.scan(1).count(), 1);
        table.set(key(1, 0), None);
        assert_eq!(table.scan(1).count(), 0);
    }),
    ("a new owner for each lock", |table, round| {
        assert_eq!(table.scan(1).count(), 0);
        table.set(key(1, holdfast_types::prng::mix(round)), Some(round));
        table.set(key(1, holdfast_types::prng::mix(round)), None);
    }),
    ("the head of a queue that outgrows the cache", |table, round| {
        for number in 0..3 {
            table.set(key(1, 3 * round + number), Some(round));
        }
        let (head, _) = table.scan(1).next().unwrap().unwrap();
        assert_eq!(head, key(1, round));
        table.set(head, None);
    }),
    ("a directory with a few old entries", |table, round| {
        table.set(key(1, round), Some(round));
        assert_eq!(table.scan(1).count() as u64, round.min(10) + 1);
        if round >= 10 {
            table.set(key(1, round), None);
        }
    }),
    ("a window of replies", |table, round| {
        table.set(key(1, round + 8), Some(round));
        table.set(key(1, round), None);
        assert!(table.scan(1).count() <= 8);
    }),
    ("the last row, which is overwritten", |table, round| {
        table.set(key(1, 5), Some(round));
        assert_eq!(table.scan(1).next_back().unwrap().unwrap().1, round.to_be_bytes().to_vec());
    }),
];

#[test]
fn scans_of_churning_rows_cost_no_more_with_use() {
    for (name, round) in CHURN {
        let steps = |bytes_max, rounds| {
            let table = Counted::new(bytes_max);
            for number in 0..rounds {
                round(&table, number);
                // Scans that never repeat compete for the cache.
                assert_eq!(table.view().range(KeyRange::prefix(key(2, 2 * number))).count(), 0);
            }
            table.segments();
            table.work.steps.load(Ordering::Relaxed) / rounds
        };
        assert!(steps(0, 400) > 150, "{name}: without a cache, each scan steps over all earlier rounds");
        let cached = steps(32 << 10, 4000);
        assert!(cached <= 2, "{name}: {cached} steps in each round");
    }
}

/// The directory has more entries than the cache holds, and other scans turn the cache over between its listings.
#[test]
fn a_directory_that_is_filled_and_emptied_costs_no_more_with_use() {
    const ENTRIES: u64 = 500;
    for lists_when_full in [true, false] {
        let table = Counted::new(64 << 10);
        let cycle = |number: u64| {
            let cookies = number * ENTRIES..(number + 1) * ENTRIES;
            for cookie in cookies.clone() {
                table.set(key(1, cookie), Some(0));
            }
            if lists_when_full {
                assert_eq!(table.scan(1).count() as u64, ENTRIES);
            }
            for cookie in cookies.clone() {
                table.set(key(1, cookie), None);
            }
            assert_eq!(table.scan(1).count(), 0);
            for other in cookies {
                assert_eq!(table.view().range(KeyRange::prefix(key(2, 2 * other))).count(), 0);
            }
            table.segments();
            table.work.steps.swap(0, Ordering::Relaxed)
        };
        let steps: Vec<u64> = (0..12).map(cycle).collect();
        assert!(steps[2..].iter().all(|steps| *steps <= 3 * ENTRIES), "{steps:?}");
    }
}

#[test]
fn removed_rows_leave_nothing_in_the_cache() {
    let table = Counted::new(1 << 20);
    table.scan(1).count();
    for number in 0..100 {
        table.set(key(1, number), Some(number));
    }
    assert_eq!(table.segments(), 101);
    for number in 0..100 {
        table.set(key(1, number * 37 % 100), None);
    }
    assert_eq!(table.segments(), 1);
}

/// Interleaves commits with several open scans from both ends, in caches of several sizes.
#[test]
fn scans_return_the_same_rows_as_the_table() {
    for seed in 0..40 {
        let mut prng = Prng::new(seed);
        let table = Counted::new([0, 1500, 6000, 1 << 20][seed as usize % 4]);
        let key = |prng: &mut Prng| (0..prng.between(1, 3)).map(|_| *prng.pick(&[0, 1, 2, 0xff])).collect::<Bytes>();
        let mut scans: Vec<(Pairs, VecDeque<Pair>)> = Vec::new();
        for round in 0..2000 {
            if prng.chance(1, 12) {
                table.set(key(&mut prng), prng.chance(1, 2).then_some(round));
            } else if scans.is_empty() || prng.chance(1, 6) {
                let mut bound = || match prng.below(9) {
                    0 => Bound::Unbounded,
                    1..=4 => Bound::Included(key(&mut prng)),
                    _ => Bound::Excluded(key(&mut prng)),
                };
                let range = KeyRange { start: bound(), end: bound() };
                let expected = table.table.range(range.clone()).map(Result::unwrap).collect();
                scans.insert(0, (table.view().range(range), expected));
                scans.truncate(3);
            } else {
                let at = prng.below(scans.len() as u64) as usize;
                let (scan, expected) = &mut scans[at];
                let (found, wanted) = if prng.chance(1, 2) {
                    (scan.next(), expected.pop_front())
                } else {
                    (scan.next_back(), expected.pop_back())
                };
                assert_eq!(found.transpose().unwrap(), wanted, "seed {seed}, round {round}");
            }
            table.segments();
        }
    }
}

#[test]
fn point_reads_return_the_tables_rows_and_repeated_ones_do_not_reach_it() {
    for (bytes_max, reads_expected) in [(0, 3000..4000), (2000, 1000..3000), (1 << 20, 16..600)] {
        let (table, mut prng, mut reads) = (Counted::new(bytes_max), Prng::new(1), 0);
        for round in 0..4000 {
            let key = key(1, prng.below(16));
            if prng.chance(1, 8) {
                table.set(key, prng.chance(1, 2).then_some(round));
                continue;
            }
            let found = table.cache.get(&key, || table.table.get(&key).inspect(|_| reads += 1));
            assert_eq!(found.unwrap(), table.table.get(&key).unwrap(), "round {round}");
        }
        assert!(reads_expected.contains(&reads), "{reads} reads with {bytes_max} bytes");
    }
}

#[test]
fn a_point_read_that_a_commit_overtakes_is_not_cached() {
    let (table, key) = (Counted::new(1 << 20), key(1, 1));
    let overtaken = table.cache.get(&key, || table.table.get(&key).inspect(|_| table.set(key.clone(), Some(1))));
    assert_eq!(overtaken.unwrap(), None);
    assert!(table.cache.get(&key, || table.table.get(&key)).unwrap().is_some());
}

#[test]
fn long_scan_returns_every_row_and_caches_only_its_beginning() {
    let table = Counted::new(16 << 20);
    for number in 0..5000 {
        table.set(key(1, number), Some(number));
    }
    assert!(table.scan(1).map(|pair| pair.unwrap().0).eq((0..5000).map(|number| key(1, number))));
    assert!(table.segments() < 2500);
}

#[test]
fn keys_of_the_maximum_length_are_found() {
    let table = Counted::new(1 << 20);
    let keys = [1, 0xff].map(|last| Bytes::from([vec![1; KEY_BYTES_MAX - 1], vec![last]].concat()));
    for key in keys.iter() {
        table.set(key.clone(), Some(1));
    }
    for _ in 0..2 {
        assert!(table.scan(1).map(|pair| pair.unwrap().0).eq(keys.clone()));
        assert_eq!(table.view().range(KeyRange::prefix_after(vec![1], keys[0].clone())).count(), 1);
    }
}

#[test]
fn failed_commit_is_not_cached() {
    let table = Counted::new(1 << 20);
    assert_eq!(table.scan(1).count(), 0);
    let mut batch = Batch::new();
    batch.put(key(1, 1), Bytes::new());
    assert!(table.cache.commit(&batch, || Err(StoreError::InUse)).is_err());
    assert_eq!(table.scan(1).count(), 0);
}

/// Each commit moves the only row, so a scan that mixes two versions finds none or two.
#[test]
fn scans_beside_a_writer_see_whole_commits() {
    let table = Counted::new(1 << 20);
    table.set(key(1, 0), Some(0));
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..5000 {
                let mut batch = Batch::new();
                batch.remove(key(1, round % 7));
                batch.put(key(1, (round + 1) % 7), Bytes::new());
                table.cache.commit(&batch, || table.table.commit(batch.clone())).unwrap();
            }
            done.store(true, Ordering::Release);
        });
        while !done.load(Ordering::Acquire) {
            assert_eq!(table.scan(1).count(), 1);
        }
    });
    assert_eq!(table.scan(1).next().unwrap().unwrap().0, key(1, 5000 % 7));
}
