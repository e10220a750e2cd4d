//! An in-memory store that models submitted commands, durable state and crashes.

use crate::blocks::{GIVEN_UP_SUM, ZERO_SUM, touched};
use crate::local::{
    BlockSet, Change, Checked, ChunkSummary, ChunkSums, CommandTicket, Contenders, Cover, GroupState, KeyRange,
    LocalCommand, LocalError, LocalOp, LocalOutcome, Version, VersionBlocks,
};
use bytes::Bytes;
use holdfast_types::checksum::{crc32, piece_sums};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{ChunkIndex, ChunkKey, GroupId, OpNumber};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::overwrites::LastChange;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub(crate) const BLOCK: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct StoredGroup {
    pub(crate) last: OpNumber,
    pub(crate) settled: OpNumber,
    unsettled: Vec<(OpNumber, KeyRange)>,
    pub(crate) chunks: BTreeMap<ChunkKey, Vec<u8>>,
    pub(crate) contenders: BTreeMap<ChunkKey, Contenders>,
}

/// The durable content and the pending commands.
#[derive(Debug, Default)]
pub(crate) struct FakeStore {
    pub(crate) groups: BTreeMap<GroupId, StoredGroup>,
    given: BTreeMap<GroupId, VecDeque<(CommandTicket, LocalCommand)>>,
    others: BTreeMap<CommandTicket, LocalCommand>,
    /// `Apply`s to refuse with `NoSpace` from now on.
    pub(crate) no_space: usize,
    /// Blocks that fail their checksums. The model still holds their correct content.
    pub(crate) damaged: BTreeSet<(GroupId, ChunkKey, u32)>,
    /// The checksums of the damaged blocks that came as lost. The model lacks their content.
    lost: BTreeMap<(GroupId, ChunkKey, u32), u32>,
    /// The given-up blocks. Only a write removes them, and reads and comparisons ignore them.
    pub(crate) marks: BTreeMap<(GroupId, ChunkKey), BlockSet>,
    /// The number of blocks repaired.
    pub(crate) repaired: usize,
}

/// The blocks that a change writes in a chunk of `before` bytes, and whether it covers each fully.
fn written(change: &Change, before: usize) -> Vec<(u32, bool)> {
    // Bytes beyond the chunk's end need not be covered. The real store does not read them either.
    let end = if let Change::Copy { length, .. } = change { *length as usize } else { before };
    let blocks = |offset: u32, length: usize| {
        let from = offset as usize;
        let to = offset as usize + length;
        let block = BLOCK;
        let whole = move |at: usize| from <= at * block && to >= end.min((at + 1) * block);
        (from / block..to.div_ceil(block)).map(move |at| (at as u32, whole(at)))
    };
    match change {
        Change::Write { offset, bytes, .. } => blocks(*offset, bytes.len()).collect(),
        Change::Zero { offset, length, .. } => blocks(*offset, *length as usize).collect(),
        Change::Copy { runs, .. } => runs.iter().flat_map(|run| blocks(run.offset, run.bytes.len())).collect(),
        _ => Vec::new(),
    }
}

pub(crate) fn sums(content: &[u8]) -> Vec<u32> {
    let sum = |block: &[u8]| {
        let mut whole = block.to_vec();
        whole.resize(BLOCK, 0);
        crc32(&whole)
    };
    content.chunks(BLOCK).map(sum).collect()
}

fn digest(sums: &[u32], contenders: &Contenders) -> u32 {
    crc32(&sums.iter().flat_map(|sum| sum.to_le_bytes()).chain(contenders.summed()).collect::<Vec<u8>>())
}

/// Applies a change to chunks, as any store must.
pub(crate) fn apply(chunks: &mut BTreeMap<ChunkKey, Vec<u8>>, change: &Change) {
    match change {
        Change::Write { chunk, offset, bytes, sums } => {
            assert_eq!(*sums, piece_sums(*offset, bytes), "sums travel with their bytes");
            let content = chunks.entry(*chunk).or_default();
            let end = *offset as usize + bytes.len();
            if content.len() < end {
                content.resize(end, 0);
            }
            content[*offset as usize..end].copy_from_slice(bytes);
        }
        Change::Zero { chunk, offset, length } => {
            if let Some(content) = chunks.get_mut(chunk) {
                let end = content.len().min((*offset + *length) as usize);
                if (*offset as usize) < end {
                    content[*offset as usize..end].fill(0);
                }
            }
        }
        Change::Cut { chunk, length } | Change::CutLost { chunk, length } => {
            if let Some(content) = chunks.get_mut(chunk) {
                content.truncate(*length as usize);
            }
        }
        Change::Delete { .. } | Change::DeleteChunk { .. } | Change::DeleteVolume { .. } => {
            let keys = change.keys().expect("deletes name keys");
            chunks.retain(|chunk, _| !keys.contains(*chunk));
        }
        Change::Copy { chunk, length, runs, .. } => {
            let content = chunks.entry(*chunk).or_default();
            content.truncate(*length as usize);
            for run in runs {
                assert_eq!(run.sums, piece_sums(run.offset, &run.bytes), "sums travel with their bytes");
                let end = run.offset as usize + run.bytes.len();
                content.resize(content.len().max(end), 0);
                content[run.offset as usize..end].copy_from_slice(&run.bytes);
            }
            assert!(content.len() <= *length as usize, "a copy is as long as it says");
            content.resize(*length as usize, 0);
        }
        // The model already holds a damaged block's correct content: see `FakeStore::damaged`.
        Change::RepairBlocks { .. } | Change::Allocate { .. } | Change::Reserve { .. } | Change::Mark => {}
        Change::Fork { .. } | Change::Replace { .. } | Change::MarkLost { .. } | Change::Patch { .. } => {
            unreachable!("the simulator covers versions, marks and patches")
        }
    }
}

/// Like [`apply`], for the chunks' contender lists.
fn note(all: &mut BTreeMap<ChunkKey, Contenders>, op: &LocalOp) {
    match &op.change {
        Change::Write { chunk, offset, bytes, .. } => {
            all.entry(*chunk).or_default().note(op.origin, offset + bytes.len() as u32);
        }
        Change::Zero { chunk, .. } => all.entry(*chunk).or_default().note(op.origin, 0),
        Change::Cut { chunk, length } | Change::CutLost { chunk, length } => {
            if let Some(contenders) = all.get_mut(chunk) {
                contenders.cut(*length);
            }
        }
        Change::Delete { from, .. } if from.0 > 0 => {
            let keys = op.change.keys().expect("deletes name keys");
            for (_, contenders) in all.range_mut(keys.first..=keys.last) {
                contenders.cut(0);
            }
        }
        Change::Delete { .. } | Change::DeleteChunk { .. } | Change::DeleteVolume { .. } => {
            let keys = op.change.keys().expect("deletes name keys");
            all.retain(|chunk, _| !keys.contains(*chunk));
        }
        Change::Copy { chunk, contenders, .. } => drop(all.insert(*chunk, contenders.clone())),
        Change::RepairBlocks { .. } | Change::Allocate { .. } | Change::Reserve { .. } | Change::Mark => {}
        Change::Fork { .. } | Change::Replace { .. } | Change::MarkLost { .. } | Change::Patch { .. } => {
            unreachable!("the simulator covers versions, marks and patches")
        }
    }
    all.retain(|_, contenders| !contenders.is_empty());
}

impl FakeStore {
    /// The recovered state that a core starts with.
    pub(crate) fn states(&self) -> Vec<GroupState> {
        let state = |(group, stored): (&GroupId, &StoredGroup)| GroupState {
            group: *group,
            last: stored.last,
            settled: stored.settled,
            has_marks: self.marks.keys().any(|(of, _)| of == group),
        };
        self.groups.iter().map(state).collect()
    }

    pub(crate) fn content(&self, group: GroupId, chunk: ChunkKey) -> &[u8] {
        self.groups.get(&group).and_then(|g| g.chunks.get(&chunk)).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn contenders(&self, group: GroupId, chunk: ChunkKey) -> Contenders {
        self.groups.get(&group).and_then(|g| g.contenders.get(&chunk)).cloned().unwrap_or_default()
    }

    /// Chunks that are not empty.
    pub(crate) fn chunks(&self, group: GroupId) -> BTreeMap<ChunkKey, Vec<u8>> {
        let all = self.groups.get(&group).map(|g| g.chunks.clone()).unwrap_or_default();
        all.into_iter().filter(|(_, content)| !content.is_empty()).collect()
    }

    pub(crate) fn give(&mut self, ticket: CommandTicket, command: LocalCommand) {
        if let LocalCommand::ChangesAbove { group, .. } = &command {
            assert!(self.given.get(group).is_none_or(VecDeque::is_empty), "asked while changes are under way");
        }
        if let LocalCommand::Apply(op) = &command {
            self.given.entry(op.group).or_default().push_back((ticket, command));
        } else {
            self.others.insert(ticket, command);
        }
    }

    /// Finishes a command. For an `Apply`, the group's earlier ones finish first. Returns the results in order.
    pub(crate) fn finish(&mut self, ticket: CommandTicket) -> Vec<(CommandTicket, Result<LocalOutcome, LocalError>)> {
        if let Some(command) = self.others.remove(&ticket) {
            let bad = match &command {
                LocalCommand::Read { group, chunk, offset, length } if *length > 0 => {
                    let blocks = offset / BLOCK as u32..=(offset + length - 1) / BLOCK as u32;
                    self.damaged_in(*group, *chunk).any(|block| blocks.contains(&block))
                }
                _ => false,
            };
            let result = if bad { Err(LocalError::BadBlock) } else { Ok(self.answer(&command)) };
            return vec![(ticket, result)];
        }
        let mut done = Vec::new();
        let group = self.given.iter().find(|(_, queue)| queue.iter().any(|(t, _)| *t == ticket)).map(|(g, _)| *g);
        let Some(group) = group else { return done };
        while let Some((first, command)) = self.given.get_mut(&group).and_then(VecDeque::pop_front) {
            if let LocalCommand::Apply(op) = command {
                let fails = self.no_space > 0 && matches!(op.change, Change::Write { .. } | Change::Copy { .. });
                if self.meets_damage(&op) {
                    done.push((first, Err(LocalError::BadBlock)));
                } else if fails {
                    self.no_space -= 1;
                    done.push((first, Err(LocalError::NoSpace)));
                } else {
                    self.apply(op);
                    done.push((first, Ok(LocalOutcome::Applied)));
                }
            }
            if first == ticket {
                break;
            }
        }
        done
    }

    fn damaged_in(&self, group: GroupId, chunk: ChunkKey) -> impl Iterator<Item = u32> + '_ {
        self.damaged.iter().filter(move |damaged| (damaged.0, damaged.1) == (group, chunk)).map(|damaged| damaged.2)
    }

    /// The change would preserve part of a damaged block.
    fn meets_damage(&self, op: &LocalOp) -> bool {
        let Some(chunk) = op.change.keys().map(|keys| keys.first) else { return false };
        let length = self.content(op.group, chunk).len();
        let whole = |(at, whole): (u32, bool)| whole || at as usize * BLOCK >= length;
        let cut = match op.change {
            Change::Cut { length, .. } => Some((length / BLOCK as u32, length.is_multiple_of(BLOCK as u32))),
            _ => None,
        };
        let touched: Vec<(u32, bool)> = written(&op.change, length).into_iter().chain(cut).collect();
        let bad = |block: u32| touched.iter().any(|touched| touched.0 == block && !whole(*touched));
        self.damaged_in(op.group, chunk).any(bad)
    }

    fn heal(&mut self, op: &LocalOp) {
        if let Change::RepairBlocks { chunk, blocks } = &op.change {
            for (block, bytes) in blocks {
                let fits = self.stored_sums(op.group, *chunk).get(*block as usize) == Some(&crc32(bytes));
                if fits && self.damaged.remove(&(op.group, *chunk, *block)) {
                    self.repaired += 1;
                    let content = self.groups.entry(op.group).or_default().chunks.entry(*chunk).or_default();
                    for (old, new) in content[*block as usize * BLOCK..].iter_mut().zip(bytes) {
                        *old = *new;
                    }
                }
            }
        }
        let Some(keys) = op.change.keys() else { return };
        let touched = written(&op.change, usize::MAX);
        let contents = self.groups.get(&op.group).map(|stored| &stored.chunks);
        self.damaged.retain(|(group, chunk, block)| {
            let gone = || contents.and_then(|all| all.get(chunk)).is_none_or(|c| c.len() <= *block as usize * BLOCK);
            let mine = *group == op.group && keys.contains(*chunk);
            !(mine && (touched.iter().any(|touched| touched.0 == *block) || gone()))
        });
    }

    fn apply(&mut self, op: LocalOp) {
        let stored = self.groups.entry(op.group).or_default();
        assert!(op.number >= stored.last, "{} given after {}", op.number, stored.last);
        stored.last = op.number;
        stored.settled = stored.settled.max(op.settled);
        if let Some(keys) = op.change.keys() {
            stored.unsettled.push((op.number, keys));
        }
        let settled = stored.settled;
        stored.unsettled.retain(|(number, _)| *number > settled);
        apply(&mut stored.chunks, &op.change);
        note(&mut stored.contenders, &op);
        self.heal(&op);
        if let Change::Write { chunk, offset, ref bytes, .. } = op.change {
            self.marks.entry((op.group, chunk)).or_default().remove(touched(offset, bytes.len() as u32));
            self.marks.retain(|_, blocks| !blocks.is_empty());
        }
        self.lost.retain(|block, _| self.damaged.contains(block));
        if let Change::Copy { chunk, lost, .. } = op.change {
            for (block, sum) in lost {
                if self.stored_sums(op.group, chunk)[block as usize] != sum {
                    self.damaged.insert((op.group, chunk, block));
                    self.lost.insert((op.group, chunk, block), sum);
                }
            }
        }
    }

    /// Whether a chunk has this content. A block that came as lost counts by its checksum, from which a repair restores it.
    pub(crate) fn holds(&self, group: GroupId, chunk: ChunkKey, content: &[u8]) -> bool {
        self.content(group, chunk).len() == content.len() && self.stored_sums(group, chunk) == sums(content)
    }

    /// The checksums that the blocks should have.
    fn stored_sums(&self, group: GroupId, chunk: ChunkKey) -> Vec<u32> {
        let stored = |(block, sum)| self.lost.get(&(group, chunk, block)).copied().unwrap_or(sum);
        (0..).zip(sums(self.content(group, chunk))).map(stored).collect()
    }

    /// The blocks that are not holes. The model takes every intact block of zeros for one.
    fn written(&self, group: GroupId, chunk: ChunkKey) -> BlockSet {
        (0..).zip(self.reported(group, chunk)).filter(|(_, sum)| *sum != ZERO_SUM).map(|(block, _)| block).collect()
    }

    /// The checksums reported to other members.
    fn reported(&self, group: GroupId, chunk: ChunkKey) -> Vec<u32> {
        let mut sums = self.stored_sums(group, chunk);
        for block in self.damaged_in(group, chunk) {
            sums[block as usize] = !sums[block as usize];
        }
        sums
    }

    fn answer(&self, command: &LocalCommand) -> LocalOutcome {
        let none = StoredGroup::default();
        let stored = |group: &GroupId| self.groups.get(group).unwrap_or(&none);
        match command {
            LocalCommand::Apply(_) => unreachable!("applied elsewhere"),
            LocalCommand::ReadUnless { .. } => unreachable!("the model has no stamps"),
            LocalCommand::Read { group, chunk, offset, length } => {
                let content = self.content(*group, *chunk);
                let from = content.len().min(*offset as usize);
                let to = content.len().min((*offset + *length) as usize);
                let bytes = Bytes::copy_from_slice(&content[from..to]);
                LocalOutcome::Data { sums: piece_sums(*offset, &bytes), bytes }
            }
            LocalCommand::List { group, range, limit } => {
                let summary = |chunk: ChunkKey| ChunkSummary {
                    chunk,
                    length: self.content(*group, chunk).len() as u32,
                    number: OpNumber::default(),
                    digest: digest(&self.reported(*group, chunk), &self.contenders(*group, chunk)),
                };
                let stored = stored(group);
                let held = stored.chunks.range(range.first..=range.last).filter(|(_, c)| !c.is_empty());
                let contended = stored.contenders.range(range.first..=range.last).map(|(chunk, _)| *chunk);
                let keys: BTreeSet<ChunkKey> = held.map(|(chunk, _)| *chunk).chain(contended).collect();
                let chunks = keys.into_iter().map(summary).take(*limit as usize).collect();
                LocalOutcome::Chunks { chunks }
            }
            LocalCommand::Versions { group, range, limit, .. } => {
                let version = |(chunk, content): (&ChunkKey, &Vec<u8>)| Version {
                    is_cut: false,
                    chunk: *chunk,
                    length: content.len() as u32,
                    has_contenders: false,
                    reserved_end: 0,
                    unshared_blocks: 0,
                };
                let mut held = stored(group).chunks.range(range.first..=range.last).map(version);
                let versions: Vec<Version> = held.by_ref().take(*limit as usize).collect();
                let through = held.next().and(versions.last()).map_or(range.last, |last| last.chunk);
                LocalOutcome::Versions { versions, through }
            }
            LocalCommand::BlockSums { group, chunk } => {
                let content = self.content(*group, *chunk);
                let contenders = self.contenders(*group, *chunk);
                let length = content.len() as u32;
                let sums = self.reported(*group, *chunk);
                let written = self.written(*group, *chunk);
                let there = !content.is_empty() || !contenders.is_empty();
                LocalOutcome::Sums {
                    found: there.then(|| ChunkSums {
                        length,
                        sums,
                        written,
                        contenders,
                        reserved: BlockSet::default(),
                    }),
                }
            }
            LocalCommand::Contended { group, chunk, session, sequence } => {
                LocalOutcome::Contended { made: self.contenders(*group, *chunk).made(*session, *sequence) }
            }
            LocalCommand::LastChange { group, range, session } => {
                let lists = self.groups.get(group).into_iter().flat_map(|stored| &stored.contenders);
                let found =
                    lists.filter(|(chunk, _)| range.contains(**chunk)).map(|(_, list)| list.last_change(*session));
                LocalOutcome::LastChange(found.fold(LastChange::default(), LastChange::merge))
            }
            LocalCommand::End { .. }
            | LocalCommand::Through { .. }
            | LocalCommand::Stored { .. }
            | LocalCommand::Composition { .. } => unreachable!("not requested"),
            LocalCommand::Cover { group, chunk, blocks } => {
                let written = self.written(*group, *chunk);
                let cover =
                    if blocks.clone().all(|block| written.contains(block)) { Cover::Own } else { Cover::Lacking };
                LocalOutcome::Cover { cover, versions: Vec::new() }
            }
            LocalCommand::Check { group, chunk } => LocalOutcome::Checked { found: self.check(*group, *chunk) },
            LocalCommand::Blocks { group, chunk, blocks } => {
                let content = self.content(*group, *chunk);
                let whole = |at: u32| {
                    let from = at as usize * BLOCK;
                    let part = content.get(from..content.len().min(from + BLOCK)).filter(|part| !part.is_empty())?;
                    let mut bytes = part.to_vec();
                    bytes.resize(BLOCK, 0);
                    Some((at, Bytes::from(bytes)))
                };
                let sound = |at: &u32| !self.damaged.contains(&(*group, *chunk, *at));
                let blocks = blocks.iter().copied().filter(sound).filter_map(whole).collect();
                LocalOutcome::Blocks { blocks }
            }
            LocalCommand::Highest { group, volume, inode, generation, from } => {
                let keys = KeyRange::tail(*volume, *inode, *generation, *from);
                let mut held = stored(group).chunks.range(keys.first..=keys.last).rev();
                let found = held.find(|(_, c)| !c.is_empty()).map(|(k, c)| (k.index, c.len() as u32));
                LocalOutcome::Highest { found }
            }
            LocalCommand::Allocated { group, volume, inode, generation, from, upto } => {
                let keys = KeyRange::tail(*volume, *inode, *generation, *from);
                let held = stored(group).chunks.range(keys.first..=keys.last);
                let held = held.filter(|(key, content)| key.index <= *upto && !content.is_empty());
                let range = |(key, content): (&ChunkKey, &Vec<u8>)| {
                    let start = key.index.0 * CHUNK_BYTES;
                    ByteRange { start, end: start + content.len() as u64 }
                };
                LocalOutcome::Allocated { ranges: held.map(range).collect(), through: ChunkIndex(u64::MAX) }
            }
            LocalCommand::DamagedChunks { group } => {
                let of_group = self.damaged.iter().filter(|damaged| damaged.0 == *group);
                LocalOutcome::DamagedChunks { chunks: of_group.map(|damaged| damaged.1).collect() }
            }
            LocalCommand::VersionBlocks { group, chunk } => self.version_blocks(*group, Some(*chunk)),
            LocalCommand::FirstGivenUp { group, from } => {
                let first = self.marks.range((*group, *from)..=(*group, KeyRange::ALL.last)).next();
                self.version_blocks(*group, first.map(|((_, chunk), _)| *chunk))
            }
            LocalCommand::ChangesAbove { group, number } => {
                let above = stored(group).unsettled.iter().filter(|(n, _)| n > number);
                LocalOutcome::Changes { changed: above.map(|(_, keys)| *keys).collect() }
            }
        }
    }

    fn version_blocks(&self, group: GroupId, chunk: Option<ChunkKey>) -> LocalOutcome {
        let describe = |chunk: ChunkKey| {
            let marks = self.marks.get(&(group, chunk)).cloned().unwrap_or_default();
            VersionBlocks {
                chunk,
                length: self.content(group, chunk).len() as u32,
                number: OpNumber::default(),
                intact: self.written(group, chunk).without(&marks),
                given_up: marks.blocks().map(|block| (block, GIVEN_UP_SUM)).collect(),
            }
        };
        LocalOutcome::VersionBlocks { versions: chunk.map(describe).into_iter().collect() }
    }

    fn check(&self, group: GroupId, chunk: ChunkKey) -> Option<Checked> {
        let content = self.content(group, chunk);
        let contenders = self.contenders(group, chunk);
        if content.is_empty() && contenders.is_empty() {
            return None;
        }
        let should = self.stored_sums(group, chunk);
        let bad: Vec<(u32, u32)> = self.damaged_in(group, chunk).map(|at| (at, should[at as usize])).collect();
        let digest = digest(&self.reported(group, chunk), &contenders);
        // Any function of the content will do.
        let mut hash = [0; 32];
        hash[..4].copy_from_slice(&crc32(content).to_le_bytes());
        Some(Checked { length: content.len() as u32, digest, hash, bad, bytes: content.len() as u64 })
    }

    /// Simulates a power loss: a random prefix of each group's submitted changes takes effect.
    pub(crate) fn crash(&mut self, prng: &mut Prng) {
        self.others.clear();
        for (_, mut queue) in std::mem::take(&mut self.given) {
            let kept = prng.below(queue.len() as u64 + 1);
            for (_, command) in queue.drain(..kept as usize) {
                if let LocalCommand::Apply(op) = command {
                    self.apply(op);
                }
            }
        }
    }
}
