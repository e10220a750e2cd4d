//! A reference model of the store, and a seeded workload.

use super::space::{audit, punch};
use super::*;
use holdfast_storage_core::blocks::touched;
use holdfast_storage_core::local::{BlockSet, Contenders, Run};
use holdfast_types::checksum::crc32;
use holdfast_types::prng::Prng;
use holdfast_types::{Sequence, SessionId};
use holdfast_wire::chunk::Tracking;
use holdfast_wire::group::{Contender, SharedBlocks};
use std::collections::BTreeMap;
use std::ops::Range;

/// Every chunk, by group. Cheap to clone, so that a test can keep the state after each operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Model(BTreeMap<(u32, ChunkKey), Chunk>);

/// One version, which shares nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Chunk {
    content: Arc<Vec<u8>>,
    contenders: Contenders,
    reserved: BlockSet,
}

impl Chunk {
    fn write(&mut self, offset: u32, bytes: &[u8]) {
        let content = Arc::make_mut(&mut self.content);
        let end = offset as usize + bytes.len();
        content.resize(content.len().max(end), 0);
        content[offset as usize..end].copy_from_slice(bytes);
    }

    fn clear(&mut self, bytes: Range<u32>) {
        let content = Arc::make_mut(&mut self.content);
        let end = content.len().min(bytes.end as usize);
        content[end.min(bytes.start as usize)..end].fill(0);
        self.reserved.remove(bytes.start.div_ceil(4096)..bytes.end / 4096);
    }

    fn cut(&mut self, length: u32) {
        self.clear(length..4 << 20);
        Arc::make_mut(&mut self.content).truncate(length as usize);
    }

    fn copy(&mut self, length: u32, runs: &[Run], contenders: &Contenders) {
        if (length as usize) < self.content.len() {
            self.cut(length);
        }
        for run in runs.iter() {
            self.write(run.offset, &run.bytes);
        }
        Arc::make_mut(&mut self.content).resize(length as usize, 0);
        self.contenders = contenders.clone();
    }

    /// Whole blocks, with zeros beyond the end.
    fn blocks(&self, blocks: Range<u32>) -> Vec<u8> {
        let [from, to] = [blocks.start, blocks.end].map(|block| self.content.len().min(block as usize * 4096));
        let mut bytes = self.content[from..to].to_vec();
        bytes.resize(blocks.len() * 4096, 0);
        bytes
    }

    fn sums(&self, blocks: Range<u32>) -> Vec<u8> {
        self.blocks(blocks).chunks(4096).flat_map(|block| crc32(block).to_le_bytes()).collect()
    }
}

impl Model {
    fn get(&self, group: u32, chunk: ChunkKey) -> Chunk {
        self.0.get(&(group, chunk)).cloned().unwrap_or_default()
    }

    pub(super) fn apply(&mut self, op: &LocalOp) {
        let (group, Some(keys)) = (op.group.0, op.change.keys()) else { return };
        let key = (group, keys.last);
        let mut it = self.get(group, keys.last);
        let exists = self.0.contains_key(&key);
        match &op.change {
            Change::Zero { .. } | Change::Cut { .. } if !exists && op.origin.tracking != Tracking::Contended => return,
            Change::Reserve { blocks, .. } if !exists && blocks.is_empty() => return,
            Change::RepairBlocks { .. } | Change::Mark => return,
            Change::MarkLost { .. } => unreachable!("the model has no unreadable blocks"),
            Change::Delete { from, .. } => return self.delete(group, keys, from.0 > 0),
            Change::DeleteChunk { .. } | Change::DeleteVolume { .. } => return self.delete(group, keys, false),
            Change::Write { offset, bytes, .. } => {
                it.write(*offset, bytes);
                it.contenders.note(op.origin, offset + bytes.len() as u32);
            }
            Change::Patch { runs, .. } => {
                for run in runs {
                    it.write(run.offset, &run.bytes);
                }
                it.contenders.note(op.origin, runs[runs.len() - 1].end());
            }
            Change::Zero { offset, length, .. } => {
                it.clear(*offset..offset + length);
                it.contenders.note(op.origin, 0);
            }
            Change::Cut { length, .. } | Change::CutLost { length, .. } => {
                it.cut(*length);
                it.contenders.note(op.origin, 0);
                it.contenders.cut(*length);
            }
            Change::Allocate { offset, length, .. } => {
                it.reserved.insert(touched(*offset, *length));
                it.contenders.note(op.origin, 0);
            }
            Change::Reserve { blocks, .. } => it.reserved = blocks.clone(),
            Change::Copy { length, runs, contenders, .. } => it.copy(*length, runs, contenders),
            Change::Fork { chunk, from, moves_reservation } => {
                let old = self.0.get_mut(&(group, chunk.at(*from))).filter(|_| *moves_reservation);
                let reserved = old.map(|old| std::mem::take(&mut old.reserved)).unwrap_or_default();
                if !exists {
                    it = Chunk { reserved, ..self.get(group, chunk.at(*from)) };
                }
            }
            Change::Replace { chunk, length, shared, runs, contenders, .. } => {
                it = Chunk::default();
                if let Some(SharedBlocks { from, blocks, .. }) = shared {
                    let base = self.get(group, chunk.at(*from));
                    for blocks in blocks.iter() {
                        it.write(blocks.start * 4096, &base.blocks(blocks.clone()));
                    }
                }
                it.copy(*length, runs, contenders);
            }
        }
        self.0.insert(key, it);
    }

    fn delete(&mut self, group: u32, keys: KeyRange, keeps_contenders: bool) {
        self.0.retain(|(of, chunk), it| {
            let is_met = *of == group && keys.contains(*chunk);
            if is_met {
                it.cut(0);
                it.contenders.cut(0);
            }
            !is_met || (keeps_contenders && !it.contenders.is_empty())
        });
    }

    /// Compares everything that can be read.
    pub(super) fn check<D: Disk>(&self, store: &ChunkStore<D>, groups: u32, context: &str) {
        for group in 0..groups {
            let listed = list(store, group);
            let all = self.0.range((group, KeyRange::ALL.first)..=(group, KeyRange::ALL.last));
            let wanted: Vec<_> = all.filter(|((_, chunk), it)| chunk.born.0 > 0 || **it != Chunk::default()).collect();
            let have: Vec<ChunkKey> = listed.iter().map(|summary| summary.chunk).collect();
            assert_eq!(have, wanted.iter().map(|((_, chunk), _)| *chunk).collect::<Vec<_>>(), "{context}");
            for ((&(_, chunk), it), summary) in wanted.into_iter().zip(&listed) {
                assert_eq!(summary.length as usize, it.content.len(), "{context}: length of {chunk}");
                let got = read(store, group, chunk, 0, 4 << 20);
                let got = got.unwrap_or_else(|error| panic!("{context}: {chunk}: {error}"));
                assert!(got == it.content.as_slice(), "{context}: {chunk} differs");
                let blocks = summary.length.div_ceil(4096).max(u32::from(chunk.born.0 > 0 || !it.reserved.is_empty()));
                let mut summed = it.sums(0..blocks);
                summed.extend(it.contenders.summed().chain(it.reserved.summed()));
                assert_eq!(summary.digest, crc32(&summed), "{context}: digest of {chunk}");
            }
        }
    }
}

/// Generates operations. Counts rise across all groups, so the highest last number gives the overall progress.
#[derive(Debug)]
pub(super) struct Workload {
    pub(super) prng: Prng,
    pub(super) groups: u32,
    pub(super) count: u64,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Self {
        Self { prng: Prng::new(seed), groups: 2, count: 0 }
    }

    /// The next operation, which it also applies to the model.
    pub(super) fn next(&mut self, model: &mut Model) -> LocalOp {
        let prng = &mut self.prng;
        self.count += 1;
        let group = prng.below(u64::from(self.groups)) as u32;
        // Only the first file has versions.
        let chunk = match prng.below(3) {
            0 => chunk(2, prng.below(2)),
            _ => chunk(1, prng.below(4) / 3).at(SnapshotNumber(prng.below(3))),
        };
        let from = SnapshotNumber(prng.below(chunk.born.0.max(1)));
        // Few distinct offsets, so that operations overlap.
        let offset = (prng.below(40) * 4096 + *prng.pick(&[0, 0, 1, 100, 4095])) as u32;
        let change = match prng.below(30) {
            21..=24 if chunk.born > from => Change::Fork { chunk, from, moves_reservation: prng.chance(1, 2) },
            25 | 26 if chunk.born > from => replace(prng, chunk, from, &model.get(group, chunk.at(from))),
            27 | 28 => Change::Allocate { chunk, offset, length: prng.between(1, 90_000) as u32 },
            29 => Change::Reserve { chunk, blocks: (0..prng.below(50) as u32).filter(|block| block % 8 < 5).collect() },
            7 | 8 => patch(prng, chunk, offset),
            0..=6 => {
                let mut bytes = vec![0; prng.between(1, 9_000) as usize];
                prng.fill(&mut bytes);
                write(chunk, offset, bytes)
            }
            9..=11 => {
                let mut bytes = vec![0; *prng.pick(&[4096, 8192, 16_384])];
                prng.fill(&mut bytes);
                write(chunk, offset / 4096 * 4096, bytes)
            }
            12..=14 => {
                let mut bytes = vec![0; prng.between(33_000, 120_000) as usize];
                prng.fill(&mut bytes);
                write(chunk, offset, bytes)
            }
            15 | 16 => Change::Zero { chunk, offset, length: prng.between(1, 60_000) as u32 },
            17 => Change::Cut { chunk, length: if prng.chance(1, 4) { 0 } else { offset } },
            18 if prng.chance(1, 3) => Change::DeleteVolume { volume: VolumeId(1) },
            18 => Change::Delete {
                volume: VolumeId(1),
                inode: chunk.inode,
                generation: Generation(1),
                from: ChunkIndex(prng.below(2)),
            },
            _ if prng.chance(1, 2) => Change::DeleteChunk { chunk },
            19 if prng.chance(3, 4) => copy(prng, chunk),
            _ => Change::Mark,
        };
        let mut op = op(group, self.count, change);
        op.origin.tracking =
            [Tracking::Contended, Tracking::Overwrite, Tracking::Untracked][self.prng.below(3) as usize];
        model.apply(&op);
        op
    }
}

/// A random `Change::Copy`, with any length, some of the chunk's blocks, and at most one contender.
fn copy(prng: &mut Prng, chunk: ChunkKey) -> Change {
    let length = prng.between(1, 200_000) as u32;
    let blocks = length.div_ceil(4096);
    let mut runs = Vec::new();
    let mut at = prng.below(3) as u32;
    while at < blocks {
        let offset = at * 4096;
        let most = *prng.pick(&[4096, 4096, 20_480, 65_536]);
        let mut bytes = vec![0; most.min(length - offset) as usize];
        prng.fill(&mut bytes);
        at = (offset + bytes.len() as u32).div_ceil(4096) + prng.below(12) as u32;
        runs.push(Run { offset, sums: piece_sums(offset, &bytes), bytes: bytes.into() });
    }
    let last = Sequence(prng.between(1, 90));
    let contender = Contender { session: SessionId(prng.between(1, 4)), last, cut: Sequence(0), end: 5 };
    let list = if prng.chance(1, 3) { Vec::new() } else { vec![contender] };
    Change::Copy {
        chunk,
        length,
        runs,
        lost: Vec::new(),
        contenders: Contenders::from_list(list).expect("one at the most"),
    }
}

/// A random `Change::Replace`, which shares most of the blocks that it does not bring.
fn replace(prng: &mut Prng, chunk: ChunkKey, from: SnapshotNumber, base: &Chunk) -> Change {
    let Change::Copy { length, runs, contenders, .. } = copy(prng, chunk) else { unreachable!("it is a copy") };
    let mut blocks: BlockSet = (0..length / 4096).filter(|_| prng.chance(7, 8)).collect();
    for run in runs.iter() {
        blocks.remove(touched(run.offset, run.bytes.len() as u32));
    }
    let sums: Vec<u8> = blocks.ranges().iter().flat_map(|blocks| base.sums(blocks.clone())).collect();
    let shared = Some(SharedBlocks { from, blocks: blocks.ranges().to_vec(), digest: crc32(&sums) });
    Change::Replace { chunk, length, shared, runs, lost: Vec::new(), contenders }
}

/// Options whose steps are so small that the workload's freed blocks are punched, and their holes filled again.
pub(super) fn small_steps() -> StoreOptions {
    StoreOptions {
        step_bytes: 64 << 10,
        file_bytes: 1 << 20,
        files_cached_max: 1,
        files_dirty_max: 2,
        ..StoreOptions::for_simulation()
    }
}

/// Copies every other block of a chunk, which makes one operation larger than a journal segment.
#[test]
fn a_copy_of_many_short_runs_is_one_operation_of_any_length() {
    let (disk, table, mut store) = fresh(1);
    let mut model = Model::default();
    let whole = op(0, 1, write(chunk(1, 0), 0, vec![1; 4 << 20]));
    let run = |block: u32| {
        let bytes = Bytes::from(vec![2; 4096]);
        Run { offset: block * 4096, sums: piece_sums(0, &bytes), bytes }
    };
    let runs = (0..512).map(|at| run(2 * at)).collect();
    let contenders = Contenders::default();
    let copy = op(0, 2, Change::Copy { chunk: chunk(1, 0), length: 4 << 20, runs, lost: Vec::new(), contenders });
    for op in [whole, copy] {
        assert!(store.apply(std::slice::from_ref(&op)).iter().all(Result::is_ok));
        model.apply(&op);
    }
    model.check(&store, 1, "applied");
    drop(store);
    model.check(&open(&disk, &table).expect("opens again"), 1, "and opened again");
}

#[test]
fn random_operations_match_the_model() {
    for seed in 0..30 {
        let disk = MemoryDisk::new(seed);
        let table = MemoryTable::new();
        let open = || ChunkStore::open(disk.clone(), Arc::new(table.clone()), OWNER, small_steps()).expect("opens");
        let mut store = open();
        let mut workload = Workload::new(seed);
        let mut model = Model::default();
        for round in 0..60 {
            let ops: Vec<LocalOp> = (0..workload.prng.between(1, 8)).map(|_| workload.next(&mut model)).collect();
            assert!(store.apply(&ops).iter().all(Result::is_ok), "seed {seed}");
            if workload.prng.chance(1, 4) {
                for _ in 0..workload.prng.below(9) {
                    store.tick();
                }
                let job = store.begin_checkpoint();
                let holes = store.begin_punch();
                assert_eq!(store.apply(&[workload.next(&mut model)]), [Ok(())], "seed {seed}");
                job.run().expect("no fault was asked for");
                store.end_checkpoint(&job).expect("no fault was asked for");
                if let Some(holes) = holes {
                    let result = holes.run();
                    store.end_punch(holes, &result);
                }
            }
            if workload.prng.chance(1, 10) {
                drop(store);
                store = open();
            }
            let context = format!("seed {seed}, round {round}");
            model.check(&store, 2, &context);
            audit(&store, &context);
        }
        let deletes = [0, 1].map(|group| op(group, workload.count + 1, Change::DeleteVolume { volume: VolumeId(1) }));
        assert_eq!(store.apply(&deletes), [Ok(()), Ok(())]);
        store.checkpoint().expect("no fault was asked for");
        punch(&mut store);
        assert_eq!(super::space::extent_bytes(&disk), 16 << 10, "seed {seed}: only a quarter of a step stays");
    }
}

/// A few ranges from `offset` on, some of which share a block.
fn patch(prng: &mut Prng, chunk: ChunkKey, mut offset: u32) -> Change {
    let mut runs = Vec::new();
    for _ in 0..prng.between(1, 5) {
        let mut bytes = vec![0; *prng.pick(&[1, 12, 4096, 20_000])];
        prng.fill(&mut bytes);
        let run = Run { offset, sums: holdfast_types::checksum::piece_sums(offset, &bytes), bytes: bytes.into() };
        offset = run.end() + *prng.pick(&[0, 1, 100, 9_000]);
        runs.push(run);
    }
    Change::Patch { chunk, runs }
}
