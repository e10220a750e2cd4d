//! Full disks, failed syncs, corrupt blocks, lost files and foreign disks.

use super::*;
use holdfast_storage_core::local::Checked;
use holdfast_types::{InjectedBug, InjectedBugs};
use std::time::Duration;

fn fill(store: &mut Store, from: u64) -> u64 {
    let mut count = from;
    loop {
        count += 1;
        let bytes = vec![count as u8; if count.is_multiple_of(2) { 20_000 } else { 100_000 }];
        match store.apply(&[op(0, count, write(chunk(count, 0), 0, bytes))])[0] {
            Ok(()) => {}
            Err(LocalError::NoSpace) => return count - 1,
            Err(error) => panic!("{error}: {:?}", store.fault()),
        }
    }
}

#[test]
fn a_full_disk_refuses_and_deletes_make_room_again() {
    let (disk, table, mut store) = fresh(1);
    disk.set_capacity(Some(12 << 20));
    let last = fill(&mut store, 0);
    assert!(last > 50, "{last}");
    assert_eq!(read(&store, 0, chunk(last, 0), 0, 10).unwrap().len(), 10);
    // A change within allocated space needs no new space.
    assert_eq!(store.apply(&[op(0, last + 1, write(chunk(2, 0), 10, vec![1; 100]))]), [Ok(())]);
    assert_eq!(store.apply(&[op(0, last + 2, Change::Cut { chunk: chunk(4, 0), length: 5_000 })]), [Ok(())]);
    assert_eq!(store.apply(&[op(0, last + 3, Change::DeleteChunk { chunk: chunk(5, 0) })]), [Ok(())]);
    assert_eq!(store.apply(&[op(0, last + 4, write(chunk(last + 4, 0), 0, vec![1; 100_000]))]), [Ok(())]);
    let again = fill(&mut store, last + 4);
    assert!(again <= last + 5);
    drop(store);
    let store = open(&disk, &table).expect("a full disk opens");
    assert_eq!(read(&store, 0, chunk(last + 4, 0), 0, 1 << 20).unwrap(), vec![1; 100_000]);
}

#[test]
fn a_failed_sync_fails_the_store() {
    let (disk, table, mut store) = fresh(1);
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, vec![1; 100]))]);
    disk.fail_sync(1);
    let batch = [op(0, 2, write(chunk(2, 0), 0, vec![2; 100])), op(0, 3, Change::Mark)];
    assert_eq!(store.apply(&batch), [Err(LocalError::Failed), Err(LocalError::Failed)]);
    assert_eq!(store.apply(&[op(0, 4, Change::Mark)]), [Err(LocalError::Failed)]);
    assert_eq!(read(&store, 0, chunk(2, 0), 0, 1), Err(LocalError::Failed));
    assert!(store.fault().expect("a fault").reason.contains("journal"));
    drop(store);
    let store = open(&disk, &table).expect("the next incarnation opens");
    assert!(matches!(read(&store, 0, chunk(2, 0), 0, 1).unwrap()[0], 1 | 2));
}

fn extent_of(disk: &MemoryDisk, needle: &[u8]) -> u64 {
    let (_, bytes) = disk.contents().into_iter().find(|(name, _)| name == "extent-00000000").expect("one extent file");
    bytes.windows(needle.len()).position(|window| window == needle).expect("bytes are in place") as u64
}

#[test]
fn a_corrupt_block_is_never_served_and_a_full_overwrite_heals_it() {
    let (disk, _table, mut store) = fresh(1);
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, [vec![1; 4096], vec![0xab; 4096], vec![3; 4096]].concat()))]);
    let sound = list(&store, 0)[0].digest;
    disk.flip_bit("extent-00000000", extent_of(&disk, &[0xab; 4096])).unwrap();
    assert_eq!(read(&store, 0, chunk(2, 0), 0, 4096).unwrap(), vec![1; 4096]);
    assert_eq!(read(&store, 0, chunk(2, 0), 5_000, 1), Err(LocalError::BadBlock));
    assert_ne!(list(&store, 0)[0].digest, sound, "a comparison with another member must show it");
    // A partial write cannot be merged with a corrupt block. Other operations in the batch succeed.
    let batch = [op(0, 2, write(chunk(2, 0), 5_000, vec![9; 10])), op(0, 3, write(chunk(2, 0), 0, vec![1; 10]))];
    assert_eq!(store.apply(&batch), [Err(LocalError::BadBlock), Ok(())]);
    assert_eq!(store.apply(&[op(0, 4, write(chunk(2, 0), 4096, vec![0xab; 4096]))]), [Ok(())]);
    assert_eq!(list(&store, 0)[0].digest, sound);
    assert_eq!(read(&store, 0, chunk(2, 0), 5_000, 2).unwrap(), vec![0xab; 2]);
}

fn check(store: &Store, chunk: ChunkKey) -> Checked {
    match store.reader().serve(&LocalCommand::Check { group: GroupId(0), chunk }) {
        Ok(LocalOutcome::Checked { found: Some(found) }) => found,
        other => panic!("{other:?}"),
    }
}

fn repair(count: u64, chunk: ChunkKey, blocks: &[(u32, Vec<u8>)]) -> LocalOp {
    let blocks = blocks.iter().map(|(block, bytes)| (*block, Bytes::from(bytes.clone()))).collect();
    LocalOp { origin: Origin::MEMBERS, ..op(0, count, Change::RepairBlocks { chunk, blocks }) }
}

#[test]
fn a_check_finds_every_bad_block_and_repair_restores_only_those() {
    let (disk, table, mut store) = fresh(1);
    let bytes = [vec![1; 4096], vec![0xab; 4096], vec![3; 4096], vec![0xcd; 4096], vec![5; 100]].concat();
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, bytes.clone()))]);
    let sound = check(&store, chunk(2, 0));
    assert_eq!((sound.length, sound.bad.len(), sound.bytes), (16_484, 0, 20_480));
    assert_eq!(sound.digest, list(&store, 0)[0].digest);
    for rotten in [vec![0xab; 4096], vec![0xcd; 4096]] {
        disk.flip_bit("extent-00000000", extent_of(&disk, &rotten)).unwrap();
    }
    let found = check(&store, chunk(2, 0));
    let sum = |bytes: &[u8]| holdfast_types::checksum::crc32(bytes);
    assert_eq!(found.bad, [(1, sum(&bytes[4096..8192])), (3, sum(&bytes[12_288..16_384]))]);
    assert_ne!(found.digest, sound.digest, "a comparison with another member must show it");
    let command = LocalCommand::Blocks { group: GroupId(0), chunk: chunk(2, 0), blocks: vec![1, 2, 4, 9] };
    let Ok(LocalOutcome::Blocks { blocks }) = store.reader().serve(&command) else { panic!("blocks") };
    let whole = [vec![5; 100], vec![0; 3996]].concat();
    assert_eq!(blocks, [(2, vec![3; 4096].into()), (4, whole.into())], "what is bad is not given away");

    // Repairs with wrong bytes, beyond the end or of an absent chunk have no effect.
    let wrong = [
        repair(1, chunk(2, 0), &[(1, vec![7; 4096]), (9, vec![7; 4096])]),
        repair(1, chunk(5, 0), &[(0, vec![0; 4096])]),
    ];
    assert_eq!(store.apply(&wrong), [Ok(()), Ok(())]);
    assert_eq!(check(&store, chunk(2, 0)).bad.len(), 2);
    assert_eq!(store.apply(&[repair(1, chunk(2, 0), &[(1, vec![0xab; 4096]), (3, vec![0xcd; 4096])])]), [Ok(())]);
    assert_eq!(check(&store, chunk(2, 0)), sound);
    assert_eq!(read(&store, 0, chunk(2, 0), 0, 1 << 20).unwrap(), bytes);
    // The first attempt repaired nothing but cleared the block's damage mark, so the block was found again.
    let totals = store.reader().damage_totals();
    assert!(totals.found >= 2 && totals.repaired >= 2, "{totals:?}");
    drop(store);
    let store = open(&disk, &table).expect("opens");
    assert_eq!(check(&store, chunk(2, 0)), sound, "the same after a replay");
}

#[test]
fn an_old_block_never_lands_on_a_newer_write() {
    let (_disk, _table, mut store) = fresh(1);
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, vec![1; 12_288]))]);
    let old = repair(2, chunk(2, 0), &[(1, vec![1; 4096])]);
    // In one batch, in two, and after the block was cut away or became a hole.
    let done = store.apply(&[op(0, 2, write(chunk(2, 0), 4096, vec![2; 4096])), old.clone()]);
    assert_eq!(done, [Ok(()), Ok(())]);
    assert_eq!(read(&store, 0, chunk(2, 0), 4096, 4096).unwrap(), vec![2; 4096]);
    assert_eq!(store.apply(std::slice::from_ref(&old)), [Ok(())]);
    assert_eq!(read(&store, 0, chunk(2, 0), 4096, 4096).unwrap(), vec![2; 4096]);
    store.apply(&[
        op(0, 3, Change::Zero { chunk: chunk(2, 0), offset: 4096, length: 4096 }),
        LocalOp { number: number(3), ..old.clone() },
    ]);
    assert_eq!(read(&store, 0, chunk(2, 0), 4096, 4096).unwrap(), vec![0; 4096]);
    store.apply(&[op(0, 4, Change::Cut { chunk: chunk(2, 0), length: 100 }), LocalOp { number: number(4), ..old }]);
    assert_eq!(read(&store, 0, chunk(2, 0), 0, 1 << 20).unwrap(), vec![1; 100]);
    assert!(check(&store, chunk(2, 0)).bad.is_empty());
}

/// With the checksum check disabled, the old block does land. This shows that the test above can fail.
#[test]
fn an_unchecked_repair_does_overwrite_a_newer_write() {
    let bugs = InjectedBugs::of([InjectedBug::RepairUnchecked]);
    let options = StoreOptions { bugs, ..StoreOptions::for_simulation() };
    let table = Arc::new(MemoryTable::new());
    let mut store = ChunkStore::open(MemoryDisk::new(1), table, OWNER, options).expect("opens");
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, vec![2; 8192]))]);
    store.apply(&[repair(1, chunk(2, 0), &[(1, vec![1; 4096])])]);
    assert_eq!(read(&store, 0, chunk(2, 0), 4096, 4096).unwrap(), vec![1; 4096]);
}

#[test]
fn a_chunks_hash_covers_its_bytes_with_holes_as_zeros() {
    let (_disk, _table, mut store) = fresh(1);
    store.apply(&[
        op(0, 1, write(chunk(2, 0), 0, [vec![0; 4096], vec![1; 4096]].concat())),
        op(0, 2, write(chunk(3, 0), 4096, vec![1; 4096])),
        op(0, 3, write(chunk(4, 0), 4096, vec![2; 4096])),
    ]);
    let hash = |inode| check(&store, chunk(inode, 0)).hash;
    assert_eq!(hash(2), hash(3), "a hole and written zeros are the same");
    assert_ne!(hash(2), hash(4));
}

#[test]
fn an_unreadable_block_is_damage_but_not_a_disk_failure() {
    let (disk, _table, mut store) = fresh(1);
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, [vec![1; 4096], vec![0xab; 4096]].concat()))]);
    disk.fail_reads("extent-00000000", extent_of(&disk, &[0xab; 4096])).unwrap();
    assert_eq!(read(&store, 0, chunk(2, 0), 0, 8192), Err(LocalError::BadBlock));
    assert_eq!(store.apply(&[op(0, 2, write(chunk(2, 0), 4096, vec![7; 4096]))]), [Ok(())]);
    assert_eq!(read(&store, 0, chunk(2, 0), 4000, 4000).unwrap().len(), 4000);
}

#[test]
fn an_unreadable_disk_fails_but_one_bad_block_does_not_fail_it() {
    let (disk, _table, mut store) = fresh(1);
    let content = |n: u64| vec![0xa0 + n as u8; 4096];
    for n in 1..=9 {
        assert_eq!(store.apply(&[op(0, n, write(chunk(n, 0), 0, content(n)))]), [Ok(())]);
    }
    let refuse = |n: u64| disk.fail_reads("extent-00000000", extent_of(&disk, &content(n))).unwrap();
    refuse(1);
    for _ in 0..20 {
        assert_eq!(read(&store, 0, chunk(1, 0), 0, 10), Err(LocalError::BadBlock), "one bad block, asked for often");
    }
    for n in 2..=7 {
        refuse(n);
    }
    for n in 1..=7 {
        assert_eq!(read(&store, 0, chunk(n, 0), 0, 10), Err(LocalError::BadBlock), "{n}");
    }
    assert_eq!(read(&store, 0, chunk(9, 0), 0, 10).unwrap().len(), 10, "the rest is there");
    refuse(8);
    for n in (1..=8).chain(1..=8) {
        assert_eq!(
            read(&store, 0, chunk(n, 0), 0, 10),
            Err(LocalError::BadBlock),
            "{n}: a bad spot, the rest is there"
        );
    }
    disk.fail_reads("probe", 0).unwrap();
    for n in 1..=7 {
        assert_eq!(read(&store, 0, chunk(n, 0), 0, 10), Err(LocalError::BadBlock), "{n}");
    }
    assert_eq!(store.fault(), None);
    assert_eq!(read(&store, 0, chunk(8, 0), 0, 10), Err(LocalError::Failed));
    assert!(store.fault().expect("a fault").reason.contains("the disk is unreadable"));
    assert_eq!(store.apply(&[op(0, 10, Change::Mark)]), [Err(LocalError::Failed)]);
}

#[test]
fn a_wiped_disk_never_passes_for_its_old_or_a_later_incarnation() {
    let made = |at: u64| StoreOptions::for_simulation().made(Duration::from_secs(at)).drawn(at);
    let disk = MemoryDisk::new(1);
    let table = MemoryTable::new();
    let mut incarnations = Vec::new();
    for start in 0..3 {
        let options = made(1_800_000_000 + start);
        let store = ChunkStore::open(disk.clone(), Arc::new(table.clone()), OWNER, options).expect("opens");
        incarnations.push(store.incarnation());
    }
    assert!(incarnations.is_sorted_by(|a, b| a.0 + 1_800_000_000 < b.0), "{incarnations:?}");
    let options = made(1_800_000_003);
    let wiped = ChunkStore::open(MemoryDisk::new(1), Arc::new(MemoryTable::new()), OWNER, options).expect("opens");
    assert!(wiped.incarnation() < incarnations[0], "{:?} {incarnations:?}", wiped.incarnation());
}

#[test]
fn an_unset_clock_blocks_new_disks_but_not_existing_ones() {
    let disk = MemoryDisk::new(1);
    let table = MemoryTable::new();
    let open_at = |at: u64| {
        let options = StoreOptions::for_simulation().made(Duration::from_secs(at));
        ChunkStore::open(disk.clone(), Arc::new(table.clone()), OWNER, options)
    };
    for wrong in [0, 1_767_225_599] {
        let refused = open_at(wrong).err().expect("refused").to_string();
        assert!(refused.contains("set the clock"), "{refused}");
    }
    drop(open_at(1_767_225_600).expect("makes it"));
    assert!(open_at(0).is_ok());
}

#[test]
fn only_device_errors_count_against_a_disk() {
    let is_of_device = |code| super::super::probe::is_of_device(&std::io::Error::from_raw_os_error(code));
    assert!([libc::EIO, libc::ENXIO, libc::ENODEV].into_iter().all(is_of_device));
    assert!(![libc::EMFILE, libc::ENOMEM, libc::EAGAIN, libc::EDQUOT, libc::ENOSPC].into_iter().any(is_of_device));
}

#[test]
fn a_probe_is_durable_and_its_failure_fails_the_disk() {
    let (disk, table, mut store) = fresh(1);
    assert_eq!((store.probe_read(), store.probe_write()), (Ok(true), Ok(true)));
    drop(store);
    let mut store = open(&disk, &table).expect("the probe file is harmless");
    assert_eq!((store.probe_write(), store.probe_read()), (Ok(true), Ok(true)));
    disk.fail_reads("probe", 0).unwrap();
    assert_eq!((store.probe_read(), store.fault()), (Ok(false), None), "one bad block");
    assert_eq!((store.probe_write(), store.probe_read()), (Ok(true), Ok(true)), "that is written again");
    disk.fail_sync(1);
    assert_eq!(store.probe_write(), Err(LocalError::Failed));
    assert!(store.fault().expect("a fault").reason.contains("probe"));
}

#[test]
fn a_lost_index_journal_or_extent_file_is_damage_and_never_absence() {
    let filled = || {
        let (disk, table, mut store) = fresh(1);
        store.apply(&[op(0, 1, write(chunk(2, 0), 0, vec![1; 100_000]))]);
        drop(store);
        (disk, table)
    };
    let (disk, _) = filled();
    assert!(matches!(open(&disk, &MemoryTable::new()), Err(OpenError::Damaged(_))));
    let remove = |prefix: &str| {
        let (disk, table) = filled();
        let names = holdfast_journal::Disk::list(&disk).unwrap();
        for name in names.iter().filter(|name| name.starts_with(prefix)) {
            holdfast_journal::Disk::remove(&disk, name).unwrap();
        }
        open(&disk, &table).err().map(|error| error.to_string())
    };
    for prefix in ["journal", "extent", "identity"] {
        assert!(remove(prefix).is_some(), "{prefix} was removed unnoticed");
    }
}

/// If its own journal is corrupt, fjall truncates it and reopens in an older state than was persisted.
#[test]
fn a_rolled_back_index_is_damage() {
    let (disk, table, mut store) = fresh(1);
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, vec![1; 100]))]);
    let old = MemoryTable::new();
    let mut rows = holdfast_store::Batch::new();
    for pair in holdfast_store::View::range(&table, holdfast_store::KeyRange::all()) {
        let (key, value) = pair.unwrap();
        rows.put(key, value);
    }
    holdfast_store::Table::commit(&old, rows).unwrap();
    store.apply(&[op(0, 2, write(chunk(2, 0), 0, vec![2; 100]))]);
    store.checkpoint().unwrap();
    store.apply(&[op(0, 3, Change::Mark)]);
    drop(store);
    let opened = open(&disk, &old);
    assert!(matches!(&opened, Err(OpenError::Damaged(reason)) if reason.contains("reverted")), "{:?}", opened.err());
    assert!(open(&disk, &table).is_ok());
}

#[test]
fn the_disk_of_another_cluster_or_node_is_refused() {
    let (disk, table, store) = fresh(1);
    drop(store);
    for owner in [DiskIdentity { cluster: ClusterId(78), ..OWNER }, DiskIdentity { node: NodeId(2), ..OWNER }] {
        let opened = ChunkStore::open(disk.clone(), Arc::new(table.clone()), owner, StoreOptions::for_simulation());
        assert!(matches!(opened.err(), Some(OpenError::Foreign(_))));
    }
    assert!(open(&disk, &table).is_ok());
}
