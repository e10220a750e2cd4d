//! Tests of the disk cache's decisions.

use super::*;
use crate::payload::{CacheUse, Caching, ChunkCall, ChunkReply};
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::prng::Prng;
use holdfast_types::{
    ChunkIndex, ChunkKey, Generation, InjectedBugs, InodeId, Instant, NodeId, SnapshotNumber, VolumeId,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::stamp::Stamp;
use std::time::Duration;

const CHUNK: ChunkKey = ChunkKey {
    volume: VolumeId(1),
    inode: InodeId(2),
    generation: Generation(3),
    index: ChunkIndex(4),
    born: SnapshotNumber(0),
};

const PLAIN: CacheUse = CacheUse { caching: Caching::Plain, offshoot: None };

fn read_of(offset: u32, length: u32) -> CachedRead {
    let request = ChunkRequest {
        session: Default::default(),
        sequence: Default::default(),
        floor: Default::default(),
        map_min: Default::default(),
        term: Default::default(),
        snapshot: Default::default(),
        group: Default::default(),
        epoch: Default::default(),
        tracking: Tracking::Untracked,
        ends: false,
        repeated: false,
        op: ChunkOp::Read { chunk: CHUNK, offset, length },
    };
    let mut call = ChunkCall::new(NodeId(1), String::new(), request, Vec::new());
    assert!(CachedRead::of(&call).is_none());
    call.cache = Some(PLAIN);
    CachedRead::of(&call).unwrap()
}

/// The reply of a node whose chunk has this content and stamp.
fn reply(read: &CachedRead, content: &[u8], current: Stamp) -> ChunkReply {
    let call = read.call();
    let ChunkOp::ReadUnless { offset, length, stamp, .. } = call.request().op else { panic!("{call:?}") };
    let end = content.len().min((offset + length) as usize);
    let (answer, bytes) = if stamp == Some(current) {
        let padded = [content, &[0; 4096]].concat();
        let sums = piece_sums(0, &padded[offset as usize / 4096 * 4096..end.next_multiple_of(4096)]);
        (ChunkAnswer::Unchanged { sums }, &[][..])
    } else {
        let bytes = &content[end.min(offset as usize)..end];
        (ChunkAnswer::Stamped { sums: piece_sums(offset, bytes), stamp: current }, bytes)
    };
    ChunkReply::check(call.request(), answer, Bytes::copy_from_slice(bytes))
}

#[test]
fn any_range_reads_as_the_chunk_is_while_it_changes_and_the_entry_rots() {
    let mut prng = Prng::new(1);
    let (mut content, mut stamp) = (Vec::new(), Stamp::default());
    let (mut header, mut blocks) = (Vec::new(), vec![0; 40_000]);
    let (mut hits, mut damaged) = (0, 0);
    for round in 0..2000 {
        if round % 50 == 0 {
            content = vec![0; prng.between(1, 30_000) as usize];
            prng.fill(&mut content);
            stamp.number.count.0 += 1;
            stamp.length = content.len() as u32;
        }
        let victim = if prng.chance(1, 3) { &mut header } else { &mut blocks };
        if prng.chance(1, 8) && !victim.is_empty() {
            let at = prng.below(victim.len() as u64) as usize;
            victim[at] ^= 1 << prng.below(8);
        }
        let unit = *prng.pick(&[1, 4096]);
        let (offset, length) =
            (prng.below(30_000) as u32 / unit * unit, prng.below(20_000) as u32 / unit * unit + unit);
        let cached = Header::decode(&header, CHUNK).and_then(|header| {
            let span = header.span(offset, length)?;
            Some(Cached {
                stamp: header.stamp(),
                bytes: blocks[span.start as usize..span.end as usize].to_vec().into(),
            })
        });
        let mut read = read_of(offset, length).with(cached);
        let answered = loop {
            let reply = reply(&read, &content, stamp);
            match read.on_reply(reply) {
                Step::Hit(reply) => {
                    hits += 1;
                    break reply;
                }
                Step::Miss(reply, fill) => {
                    if let Some(fill) = fill
                        && let Some(update) = fill.update(Header::decode(&header, CHUNK), InjectedBugs::default())
                    {
                        header = update.header.encode();
                        blocks[fill.offset as usize..][..fill.bytes.len()].copy_from_slice(&fill.bytes);
                    }
                    break reply;
                }
                Step::Damaged(again) => (read, damaged) = (*again, damaged + 1),
                Step::Other(reply) => panic!("{reply:?}"),
            }
        };
        let wanted: Vec<u8> = content.iter().copied().skip(offset as usize).take(length as usize).collect();
        assert!(answered.intact && answered.data == wanted, "round {round}: {offset}+{length}");
    }
    assert!(hits > 400 && (10..hits / 4).contains(&damaged), "{hits} hits, {damaged} damaged");
}

#[test]
fn a_new_stamp_starts_a_new_entry_and_a_header_is_only_for_its_chunk() {
    let stamp = Stamp { length: 9000, ..Stamp::default() };
    let update = |stamp, offset, old| {
        Fill::of(CHUNK, stamp, offset, &vec![0; 4096].into()).unwrap().update(old, InjectedBugs::default()).unwrap()
    };
    let first = update(stamp, 0, None);
    let second = update(stamp, 4096, Some(first.header.clone()));
    assert_eq!([(first.is_new, first.added_bytes), (second.is_new, second.added_bytes)], [(true, 8192), (false, 4096)]);
    assert_eq!([second.header.span(1, 5000), second.header.span(1, 8192)], [Some(0..8192), None]);
    let newer = update(Stamp { layer: SnapshotNumber(1), ..stamp }, 4096, Some(second.header.clone()));
    assert!(newer.is_new && newer.header.span(0, 1).is_none());
    assert_eq!(Header::decode(&second.header.encode(), ChunkKey { index: ChunkIndex(5), ..CHUNK }), None);
}

#[test]
fn a_reply_that_was_damaged_in_transit_fills_nothing() {
    let read = read_of(0, 4096);
    let answer = ChunkAnswer::Stamped { sums: vec![1], stamp: Stamp { length: 4096, ..Stamp::default() } };
    let reply = ChunkReply::check(read.call().request(), answer, vec![0; 4096].into());
    assert!(matches!(read.on_reply(reply), Step::Miss(ChunkReply { intact: false, .. }, None)));
}

#[test]
fn entries_that_were_hit_go_last_unless_they_are_old_or_fill_the_cache() {
    let evicted = |entries: &[(u64, bool)], count: u64| {
        let usage =
            |&(hours, was_hit): &(u64, bool)| Usage { bytes: 100, idle: Duration::from_secs(hours * 3600), was_hit };
        victims(&entries.iter().map(usage).collect::<Vec<_>>(), count * 100)
    };
    assert_eq!(evicted(&[(9, true), (1, false), (2, false), (8, true)], 3), [2, 1, 0]);
    assert_eq!(evicted(&[(1, false), (40, true), (9, true)], 1), [1]);
    let mut crowded: Vec<_> = (2..11).map(|hours| (hours, true)).collect();
    crowded.push((1, false));
    assert_eq!(evicted(&crowded, 2), [8, 9]);
    assert_eq!(evicted(&crowded, 99).len(), 10);
}

#[test]
fn a_file_that_is_opened_again_counts_as_hit_once_a_minute() {
    let at = |seconds| Instant::default() + Duration::from_secs(seconds);
    let mut reuse = Reuse::default();
    reuse.on_read(PLAIN, CHUNK);
    assert_eq!(reuse.on_open(CHUNK.inode, at(0)), [], "a prefetch comes before the first open");
    assert_eq!(reuse.on_open(CHUNK.inode, at(1)), [(PLAIN, CHUNK)]);
    assert_eq!(reuse.on_open(CHUNK.inode, at(60)), []);
    assert_eq!(reuse.on_open(CHUNK.inode, at(61)), [(PLAIN, CHUNK)]);

    for inode in 100..200_000 {
        assert_eq!(reuse.on_open(InodeId(inode), at(62)), []);
        reuse.on_read(PLAIN, ChunkKey { inode: InodeId(inode), ..CHUNK });
    }
    assert_eq!(reuse.on_open(InodeId(199_000), at(200)).len(), 1);
    assert_eq!(reuse.on_open(CHUNK.inode, at(200)), [], "the table is bounded");
}
