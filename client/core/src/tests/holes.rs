//! Holes cost nothing, and every block that is written is counted.

use super::fake::Service;
use super::world::{World, config};
use crate::{Call, ClientError, Config, HandleId, Reply, ZeroMode};
use holdfast_types::InodeId;
use holdfast_types::limits::BLOCK_BYTES as BLOCK;
use holdfast_types::prng::Prng;
use holdfast_types::size::MIB;
use holdfast_wire::blocks::RangeSet;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::{NamespaceError, SetAttributes};
use std::time::Duration;

const FULL: Result<Reply, ClientError> = Err(ClientError::Namespace(NamespaceError::Quota));

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Exclusive,
    Sole,
    Delegated,
    Contended,
}

const KINDS: [Kind; 4] = [Kind::Exclusive, Kind::Sole, Kind::Delegated, Kind::Contended];

struct Image {
    world: World,
    inode: InodeId,
    handle: HandleId,
}

impl Image {
    fn new(seed: u64, kind: Kind, bytes_max: u64) -> Self {
        let mut config = Config { keeps_journal: true, ..config() };
        let mut service = Service::new();
        config.client.exclusive = kind == Kind::Exclusive;
        service.bytes_max = bytes_max;
        service.holds_volume = matches!(kind, Kind::Exclusive | Kind::Sole);
        service.delegates = kind == Kind::Delegated;
        let mut world = World::with(seed, config, service);
        world.mount();
        let (inode, handle) = world.create("image");
        world.run_for(Duration::from_millis(100));
        Self { world, inode, handle }
    }

    fn truncate(&mut self, size: u64) {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        self.world.ask(Call::SetAttributes { inode: self.inode, set }).expect("truncated");
    }

    /// Writes, and closes a duplicate of the handle.
    fn write(&mut self, offset: u64, length: u64) -> Result<Reply, ClientError> {
        self.world.write(self.handle, offset, vec![7; length as usize])?;
        self.world.ask(Call::Flush { handle: self.handle })
    }

    fn punch(&mut self, offset: u64, length: u64) {
        self.world.ask(Call::Zero { handle: self.handle, offset, length, mode: ZeroMode::KeepSize }).expect("punched");
    }

    fn allocate(&mut self, offset: u64, length: u64) -> Result<Reply, ClientError> {
        self.world.ask(Call::Allocate { handle: self.handle, offset, length })
    }

    fn fsync(&mut self) -> Result<Reply, ClientError> {
        self.world.ask(Call::Fsync { inode: self.inode, handle: Some(self.handle), data_only: false })
    }

    fn counted(&self) -> RangeSet {
        let row = &self.world.service.inodes[&self.inode];
        row.blocks.used(row.attributes.size)
    }

    fn shown(&mut self) -> u64 {
        let attributes = self.world.stat(self.inode);
        attributes.allocation().bytes(attributes.size)
    }
}

/// One random call, and its effect on the blocks that must count. Nothing is preallocated beyond the end.
fn change(image: &mut Image, prng: &mut Prng, used: &mut RangeSet, size: &mut u64) {
    let offset = if prng.chance(1, 3) { *size } else { prng.below(200 * BLOCK) };
    let length = prng.between(1, 6 * BLOCK);
    let range = ByteRange::new(offset, offset + length);
    match prng.below(16) {
        0 => image.world.run_for(Duration::from_millis(prng.below(2500))),
        1 => _ = image.fsync().expect("synced"),
        2 => {
            *size = if prng.chance(1, 8) { 0 } else { offset };
            image.truncate(*size);
            used.remove(ByteRange::new(size.next_multiple_of(BLOCK), u64::MAX));
        }
        3 | 4 if range.end + BLOCK < *size => {
            let blocks = range.outer();
            image.punch(blocks.start, blocks.bytes());
            used.remove(blocks);
        }
        5 if range.end <= *size => {
            image.allocate(offset, length).expect("preallocated");
            used.insert(range.outer());
        }
        6 => image.world.killed_at = Some(image.world.effects + prng.between(1, 30)),
        _ => {
            image.world.write(image.handle, offset, vec![7; length as usize]).expect("written");
            used.insert(range.outer());
            *size = range.end.max(*size);
        }
    }
}

#[test]
fn the_count_is_exact_after_any_calls_and_worker_crashes() {
    for kind in KINDS {
        for seed in 0..25 {
            let mut image = Image::new(seed, kind, u64::MAX);
            let mut prng = Prng::new(seed);
            let mut used = RangeSet::default();
            let mut size = 0;
            for _ in 0..4 {
                for _ in 0..25 {
                    change(&mut image, &mut prng, &mut used, &mut size);
                }
                image.fsync().expect("synced");
                image.world.run_for(Duration::from_secs(3));
                assert_eq!((image.counted(), image.shown()), (used.clone(), used.bytes()), "{kind:?}, seed {seed}");
            }
            assert_eq!(image.world.service.recounts, 0, "{kind:?}, seed {seed}");
        }
    }
}

#[test]
fn filling_holes_fails_at_the_limit_and_loses_nothing_that_was_closed() {
    for kind in KINDS {
        let mut image = Image::new(1, kind, MIB);
        image.truncate(1 << 40);
        let mut filled = 0;
        while image.write((filled + 1) << 30, 16 * BLOCK).is_ok() {
            filled += 1;
            assert!(filled <= 16, "{kind:?} exceeds the limit");
        }
        _ = image.fsync();
        assert_eq!((filled, image.counted().bytes()), (16, MIB), "{kind:?}");
        for number in 1..=filled {
            assert_eq!(image.world.read(image.handle, number << 30, 10), Ok(vec![7; 10]), "{kind:?}");
        }
        image.world.service.bytes_max = MIB / 2;
        image.world.run_for(Duration::from_secs(5));
        image.write(1 << 30, 16 * BLOCK).expect("an overwrite above the limit");
        assert_eq!(image.write(0, 1), FULL, "{kind:?}");
        _ = image.fsync();
        image.punch(0, 11 << 30);
        assert_eq!(image.counted().bytes(), 6 * 16 * BLOCK, "{kind:?}: freed at once");
        image.write(0, 32 * BLOCK).expect("room again");
        assert_eq!((image.fsync(), image.counted().bytes()), (Ok(Reply::Done), MIB / 2), "{kind:?}");
    }
}

#[test]
fn holes_filled_before_a_limit_was_lowered_are_kept() {
    let mut image = Image::new(2, Kind::Sole, 8 * MIB);
    image.truncate(1 << 40);
    image.world.run_for(Duration::from_secs(5));
    image.world.service.bytes_max = BLOCK;
    image.write(1 << 30, MIB).expect("the mount does not know yet");
    assert_eq!((image.fsync(), image.counted().bytes()), (Ok(Reply::Done), MIB));
    assert_eq!(image.write(0, MIB), FULL);
}

#[test]
fn what_was_preallocated_can_be_written_on_a_full_volume() {
    for kind in KINDS {
        let mut image = Image::new(3, kind, MIB);
        assert_eq!(image.allocate(0, MIB + 1), FULL, "{kind:?}");
        assert_eq!((image.allocate(1 << 30, MIB), image.shown()), (Ok(Reply::Done), MIB), "{kind:?}");
        assert_eq!((image.world.stat(image.inode).size, image.world.service.preallocated), (0, MIB));
        for part in 0..16 {
            image.write((1 << 30) + part * MIB / 16, MIB / 16).expect("reserved");
        }
        assert_eq!((image.fsync(), image.write((1 << 30) + MIB, 1)), (Ok(Reply::Done), FULL), "{kind:?}");
    }
}

#[test]
fn what_a_full_pool_refuses_to_preallocate_does_not_count() {
    let mut image = Image::new(4, Kind::Sole, u64::MAX);
    image.write(0, 10).expect("written");
    image.fsync().expect("synced");
    image.world.service.full = true;
    assert_eq!(image.allocate(0, 1 << 40), Err(ClientError::NoSpace));
    image.world.run_for(Duration::from_secs(1));
    assert_eq!(image.counted().bytes(), BLOCK);
}

#[test]
fn appends_and_overwrites_in_a_file_with_holes_need_no_commit() {
    let mut image = Image::new(5, Kind::Sole, u64::MAX);
    image.write(1 << 30, 100).expect("written");
    image.fsync().expect("synced");
    image.write(1 << 30, 10).expect("the first overwrite declares the file");
    image.fsync().expect("synced");
    let before = image.world.service.mutations;
    for number in 1..=20 {
        image.write((1 << 30) + number * 1000, 1000).expect("appended");
        image.write(1 << 30, 10).expect("overwritten");
        image.fsync().expect("synced");
    }
    assert_eq!(image.world.service.mutations, before);
}
