//! Where the space goes: holes, reservations, shared blocks, and a file system that another program has filled.

use super::*;
use crate::chunk_store::rows::ChunkRow;
use crate::chunk_store::space::Run;
use crate::chunk_store::{files, keys, layout};
use holdfast_journal::DiskFile;
use holdfast_journal::memory::Loss;
use holdfast_storage_core::local::Cover;
use holdfast_store::View as _;
use holdfast_types::size::MIB;
use std::collections::BTreeMap;

/// Checks the store's counts against its index, and that all used and free blocks have space.
pub(super) fn audit(store: &Store, context: &str) {
    let has_space = |run: Run| {
        store.shared.disk.has_space(&files::name(run.file), u64::from(run.start) * 4096, u64::from(run.blocks) * 4096)
    };
    let mut users: BTreeMap<(u32, u32), u32> = BTreeMap::new();
    for pair in store.shared.table.range(keys::all(b'c').into()) {
        let (key, value) = pair.expect("readable");
        let row = ChunkRow::decode(&key, &value).expect("decodes");
        let is_covered = |blocks: &std::ops::Range<u32>| layout::uncovered(&row.extents, blocks.clone()).is_empty();
        assert!(row.reserved.ranges().iter().all(is_covered), "{context}: a reserved block has no extent");
        for (_, run) in row.runs(0..layout::BLOCKS) {
            assert!(has_space(run), "{context}: the used {run:?} has a hole");
            for block in run.start..run.end() {
                *users.entry((run.file, block)).or_default() += 1;
            }
        }
    }
    let stored = store.space().expect("the disk is there").stored;
    assert_eq!(stored, users.len() as u64 * 4096, "{context}: blocks were leaked or freed early");
    let each = |(run, others): (Run, u32)| (run.start..run.end()).map(move |block| ((run.file, block), others + 1));
    let shared: BTreeMap<_, _> = store.writer.shares.all().flat_map(each).collect();
    assert!(
        shared.iter().eq(users.iter().filter(|(_, users)| **users > 1)),
        "{context}: wrong counts of shared blocks"
    );
    for run in store.writer.extents.sizes().keys().flat_map(|file| store.writer.free.of_file(*file)) {
        assert!(has_space(run), "{context}: the free {run:?} has a hole");
        assert!(
            users.range((run.file, run.start)..(run.file, run.end())).next().is_none(),
            "{context}: {run:?} is used"
        );
    }
}

/// Does what an idle disk does within a few seconds, except for checkpoints.
pub(super) fn punch<D: Disk>(store: &mut ChunkStore<D>) {
    for _ in 0..8 {
        store.tick();
    }
    while let Some(job) = store.begin_punch() {
        let result = job.run();
        store.end_punch(job, &result);
    }
}

/// The space that the extent files take.
pub(super) fn extent_bytes(disk: &MemoryDisk) -> u64 {
    let names = Disk::list(disk).unwrap().into_iter().filter(|name| name.starts_with("extent-"));
    names.map(|name| disk.open(&name).unwrap().bytes_allocated().unwrap()).sum()
}

fn try_apply(store: &mut Store, change: Change) -> Result<(), LocalError> {
    let count = store.groups().first().map_or(0, |group| group.last.count.0) + 1;
    store.apply(&[op(0, count, change)])[0]
}

#[track_caller]
fn apply(store: &mut Store, change: Change) {
    assert_eq!(try_apply(store, change), Ok(()), "{:?}", store.fault());
}

fn whole(index: u64, fill: u8) -> Change {
    write(chunk(2, index), 0, vec![fill; 4 << 20])
}

/// Writes 24 MiB, and deletes all but the first chunk.
fn write_and_delete(store: &mut Store) {
    for index in 0..6 {
        apply(store, whole(index, 1));
    }
    apply(
        store,
        Change::Delete { volume: VolumeId(1), inode: InodeId(2), generation: Generation(1), from: ChunkIndex(1) },
    );
}

fn stored(store: &Store) -> u64 {
    store.space().unwrap().stored
}

fn cover(store: &Store, chunk: ChunkKey, blocks: std::ops::Range<u32>) -> Cover {
    match store.reader().serve(&LocalCommand::Cover { group: GroupId(0), chunk, blocks }) {
        Ok(LocalOutcome::Cover { cover, .. }) => cover,
        other => panic!("{other:?}"),
    }
}

#[test]
fn freed_space_goes_back_after_a_checkpoint_and_its_holes_are_reused() {
    let (disk, table, mut store) = fresh(1);
    disk.set_capacity(Some(64 * MIB));
    let free = store.space().unwrap().free;
    write_and_delete(&mut store);
    punch(&mut store);
    assert!(store.has_freed_much());
    assert_eq!(extent_bytes(&disk), 24 * MIB, "a restart may replay writes to that space");
    store.checkpoint().unwrap();
    punch(&mut store);
    assert_eq!((extent_bytes(&disk), stored(&store), store.space().unwrap().free), (5 * MIB, 4 * MIB, free - 4 * MIB));
    drop(store);
    let mut store = open(&disk, &table).expect("opens again");
    assert_eq!(extent_bytes(&disk), 5 * MIB, "opening fills no hole");
    for index in 1..5 {
        apply(&mut store, whole(index, 2));
    }
    audit(&store, "refilled");
    assert_eq!(store.writer.extents.sizes().values().sum::<u32>(), 6 * 1024, "the files have not grown");
}

#[test]
fn free_space_that_a_start_finds_goes_back() {
    for has_holes in [false, true] {
        let (disk, table, mut store) = fresh(1);
        write_and_delete(&mut store);
        store.checkpoint().unwrap();
        if has_holes {
            disk.open("extent-00000000").unwrap().punch_hole(5 * MIB, 4096).unwrap();
        }
        drop(store);
        let mut store = open(&disk, &table).expect("opens again");
        audit(&store, "opened");
        punch(&mut store);
        assert_eq!(extent_bytes(&disk), 5 * MIB);
        assert_eq!(read(&store, 0, chunk(2, 0), 0, 4 << 20).unwrap(), vec![1; 4 << 20]);
    }
}

#[test]
fn steady_overwrites_reuse_space_without_punching() {
    let (_disk, _table, mut store) = fresh(1);
    for round in 0..6 {
        for index in 0..2 {
            apply(&mut store, whole(index, round));
        }
        store.checkpoint().unwrap();
        for _ in 0..4 {
            store.tick();
        }
        assert!(store.begin_punch().is_none(), "round {round}");
    }
    assert_eq!(store.writer.extents.sizes().values().sum::<u32>(), 4 * 1024);
}

#[test]
fn a_file_system_without_holes_keeps_and_reuses_freed_space() {
    let (disk, _table, mut store) = fresh(1);
    disk.forbid_holes();
    disk.set_capacity(Some(28 * MIB));
    write_and_delete(&mut store);
    store.checkpoint().unwrap();
    let before = store.space().unwrap();
    punch(&mut store);
    assert_eq!((store.space().unwrap(), extent_bytes(&disk)), (before, 24 * MIB));
    for index in 1..6 {
        apply(&mut store, whole(index, 2));
    }
}

#[test]
fn a_reservation_takes_space_but_stays_a_hole_until_it_is_freed() {
    let (disk, table, mut store) = fresh(1);
    let it = chunk(2, 0);
    let volume = VolumeId(1);
    let inode = InodeId(2);
    let generation = Generation(1);
    apply(&mut store, write(it, 8192, vec![1; 100]));
    apply(&mut store, Change::Allocate { chunk: it, offset: 100, length: (1 << 20) - 100 });
    drop(store);
    let mut store = open(&disk.restart(Loss::Power), &table).expect("opens again");
    assert_eq!((stored(&store), list(&store, 0)[0].length), (MIB, 8292));
    let from = ChunkIndex(0);
    let found = store.reader().serve(&LocalCommand::Allocated {
        group: GroupId(0),
        volume,
        inode,
        generation,
        from,
        upto: ChunkIndex(9),
    });
    assert!(
        matches!(found, Ok(LocalOutcome::Allocated { ranges, .. }) if ranges == [ByteRange { start: 8192, end: 8292 }])
    );
    assert_eq!(
        [0..3, 3..256, 3..257].map(|blocks| cover(&store, it, blocks)),
        [Cover::Own, Cover::Unused, Cover::Lacking]
    );
    apply(&mut store, write(it, 0, vec![2; 300_000]));
    assert_eq!(stored(&store), MIB);
    apply(&mut store, Change::Zero { chunk: it, offset: (768 << 10) - 1, length: 1 << 20 });
    assert_eq!(stored(&store), 768 << 10);
    apply(&mut store, Change::Cut { chunk: it, length: 512 << 10 });
    assert_eq!(stored(&store), 512 << 10);
    apply(&mut store, Change::Delete { volume, inode, generation, from });
    assert_eq!(stored(&store), 0);
}

#[test]
fn a_fork_shares_written_blocks_and_takes_the_reservation_along() {
    let (_disk, _table, mut store) = fresh(1);
    let old = chunk(2, 0);
    let new = chunk(2, 0).at(SnapshotNumber(1));
    apply(&mut store, Change::Allocate { chunk: old, offset: 0, length: 1 << 20 });
    apply(&mut store, write(old, 0, vec![1; 512 << 10]));
    apply(&mut store, Change::Fork { chunk: new, from: old.born, moves_reservation: true });
    assert_eq!([0..1, 128..256].map(|blocks| cover(&store, new, blocks)), [Cover::Lacking, Cover::Unused]);
    apply(&mut store, write(new, 512 << 10, vec![2; 512 << 10]));
    assert_eq!(stored(&store), MIB);
    apply(&mut store, write(new, 5, vec![2; 5]));
    assert_eq!(stored(&store), MIB + 4096);
    apply(&mut store, Change::DeleteChunk { chunk: new });
    assert_eq!(stored(&store), 512 << 10);
}

#[test]
fn a_copy_shares_with_another_branch_once_their_ancestor_is_deleted() {
    let (_disk, _table, mut store) = fresh(1);
    let mut family = holdfast_wire::family::Family::of(VolumeId(1));
    let sealed = family.seal(VolumeId(1), VolumeId(2)).unwrap();
    family.branch_from(VolumeId(2), VolumeId(3)).unwrap();
    let [origin, clone] = [1, 3].map(|volume| chunk(2, 0).at(family.layer(VolumeId(volume)).unwrap()));
    apply(&mut store, write(chunk(2, 0), 0, vec![1; 40_960]));
    for version in [origin, clone] {
        apply(&mut store, Change::Fork { chunk: version, from: sealed, moves_reservation: false });
        apply(&mut store, write(version, 0, vec![2; 4096]));
    }
    let base = |store: &Store| {
        let command =
            LocalCommand::Composition { group: GroupId(0), chunk: clone, path: Some(family.ancestry(clone.born)) };
        let Ok(LocalOutcome::Composition { found: Some(found) }) = store.reader().serve(&command) else {
            panic!("it exists")
        };
        found.shared.map(|shared| (shared.from, shared.blocks.into_iter().flatten().count()))
    };
    assert_eq!(base(&store), Some((sealed, 9)));
    apply(&mut store, Change::DeleteChunk { chunk: chunk(2, 0) });
    assert_eq!(base(&store), Some((origin.born, 9)));
}

#[test]
fn scattered_writes_and_copies_take_only_their_blocks() {
    let (_disk, _table, mut store) = fresh(1);
    for n in 0..50 {
        apply(&mut store, write(chunk(2, 0), n * 20 * 4096, vec![1; 4096]));
    }
    assert_eq!(stored(&store), 50 * 4096);
    let copy =
        |n: u32| LocalOp { origin: Origin::MEMBERS, ..op(1, 1, write(chunk(2, 0), n * 3 * 4096, vec![1; 4096])) };
    assert!(store.apply(&(0..300).map(copy).collect::<Vec<_>>()).iter().all(Result::is_ok));
    assert_eq!(stored(&store), 350 * 4096);
}

#[test]
fn overwrites_and_punches_work_on_a_file_system_that_another_program_filled() {
    let disk = MemoryDisk::new(1);
    let table = MemoryTable::new();
    disk.set_capacity(Some(96 * MIB));
    let options = StoreOptions { reserve_bytes: 20 * MIB, ballast_bytes: 16 * MIB, ..StoreOptions::for_simulation() };
    let options = StoreOptions { deferred_bytes_max: 0, ..options };
    let mut store = ChunkStore::open(disk.clone(), Arc::new(table), OWNER, options).expect("opens");
    let old = chunk(2, 2);
    let new = chunk(2, 2).at(SnapshotNumber(1));
    for index in [0, 2] {
        apply(&mut store, whole(index, 1));
    }
    apply(&mut store, Change::Allocate { chunk: chunk(2, 1), offset: 0, length: 4 << 20 });
    let filler = disk.create("filler").unwrap();
    filler.allocate(disk.space().unwrap().available).unwrap();

    assert_eq!(try_apply(&mut store, write(chunk(3, 0), 0, vec![1; 10])), Err(LocalError::NoSpace));
    apply(&mut store, Change::Fork { chunk: new, from: old.born, moves_reservation: false });
    assert!(disk.space().unwrap().available >= MIB, "the index has room");
    assert_eq!(try_apply(&mut store, write(new, 0, vec![1; 10])), Err(LocalError::NoSpace), "the block is shared");
    apply(&mut store, Change::Zero { chunk: new, offset: 100, length: 1 << 20 });
    for round in 0..8 {
        apply(&mut store, whole(u64::from(round % 2), round));
        if round % 3 == 0 {
            store.checkpoint().unwrap();
            punch(&mut store);
        }
    }
    assert_eq!(read(&store, 0, chunk(2, 1), 0, 4 << 20).unwrap(), vec![7; 4 << 20]);
    audit(&store, "full");

    filler.set_len(0).unwrap();
    store.tick();
    assert_eq!(disk.open("ballast").unwrap().bytes_allocated().unwrap(), 16 * MIB);
}

#[test]
fn a_store_stays_within_its_allotment_and_works_above_a_lowered_one() {
    let on = |capacity: Option<u64>, left_free| {
        super::super::Allotment::on(200 * MIB, capacity.map(|it| it * MIB), left_free)
    };
    assert_eq!(on(Some(190), 40 * MIB).left_free, 0, "the file system is the disk's own");
    for allotment in [on(Some(40), 0), on(None, 160 * MIB), on(Some(100), 160 * MIB)] {
        let (disk, table) = (MemoryDisk::new(1), Arc::new(MemoryTable::new()));
        disk.set_capacity(Some(200 * MIB));
        let open = |allotment| {
            let options = StoreOptions { allotment, ballast_bytes: 8 * MIB, ..StoreOptions::for_simulation() };
            ChunkStore::open(disk.clone(), table.clone(), OWNER, options).expect("opens")
        };
        let mut store = open(allotment);
        assert_eq!(store.space().unwrap().total, 40 * MIB);
        let written = (0..50).take_while(|index| try_apply(&mut store, whole(*index, 1)).is_ok()).count();
        assert_eq!(written, 7, "{allotment:?}");
        assert!(disk.space().unwrap().available >= 160 * MIB && store.space().unwrap().free < 4 * MIB);
        assert!(store.space().unwrap().reserve_percent > 100, "a fault now is no shortage");
        drop(store);

        let mut store = open(on(Some(16), 0));
        assert_eq!(try_apply(&mut store, whole(20, 1)), Err(LocalError::NoSpace));
        apply(&mut store, whole(0, 2));
        assert_eq!(read(&store, 0, chunk(2, 6), 0, 4 << 20).unwrap(), vec![1; 4 << 20]);
        audit(&store, "above its capacity");
    }
}
