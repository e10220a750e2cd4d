//! Lost blocks: they never read as data, and only the right bytes or a whole overwrite end that.

use super::*;
use holdfast_storage_core::blocks::{GIVEN_UP_SUM, given_up_sum};
use holdfast_storage_core::local::{BadBlock, Contenders, Run};
use holdfast_types::checksum::crc32;
use holdfast_wire::loss::Marks;

const BLOCK: u32 = 4096;
const RIGHT: [u8; 4096] = [2; 4096];

fn apply(store: &mut Store, change: Change) -> Result<(), LocalError> {
    let count = store.groups().first().map_or(0, |group| group.last.count.0) + 1;
    store.apply(&[op(0, count, change)])[0]
}

fn block(store: &Store, chunk: ChunkKey, number: u32) -> Result<Bytes, LocalError> {
    read(store, 0, chunk, number * BLOCK, BLOCK)
}

/// A copy of three blocks, of which the second is lost. It is a `Replace` above layer 0.
fn copy(chunk: ChunkKey, lost: BadBlock) -> Change {
    let run = |offset| Run { offset, sums: piece_sums(offset, &[1; 4096]), bytes: vec![1; 4096].into() };
    let length = 3 * BLOCK;
    let runs = vec![run(0), run(2 * BLOCK)];
    let lost = vec![lost];
    let contenders = Contenders::default();
    match chunk.born.0 {
        0 => Change::Copy { chunk, length, runs, lost, contenders },
        _ => Change::Replace { chunk, length, shared: None, runs, lost, contenders },
    }
}

fn versions() -> [ChunkKey; 2] {
    [chunk(2, 0), chunk(2, 0).at(SnapshotNumber(1))]
}

#[test]
fn a_lost_block_survives_a_restart_and_is_repaired_only_by_its_bytes() {
    // Written zeros can be lost too.
    for (chunk, right) in versions().into_iter().zip([[0; 4096], RIGHT]) {
        let (disk, table, mut store) = fresh(1);
        apply(&mut store, copy(chunk, (1, crc32(&right)))).unwrap();
        assert_eq!(store.reader().damaged(9), [(GroupId(0), chunk, 1)]);
        drop(store);
        let mut store = open(&disk, &table).unwrap();
        for (bytes, expected) in [([9; 4096], Err(LocalError::BadBlock)), (right, Ok(right.to_vec().into()))] {
            assert_eq!(block(&store, chunk, 1), Err(LocalError::BadBlock));
            apply(&mut store, Change::RepairBlocks { chunk, blocks: vec![(1, bytes.to_vec().into())] }).unwrap();
            assert_eq!(block(&store, chunk, 1), expected);
            assert_eq!(block(&store, chunk, 2).unwrap(), vec![1; 4096]);
        }
        assert_eq!(store.reader().blocks_damaged(), 0);
    }
}

#[test]
fn a_copy_of_a_lost_block_keeps_the_last_good_bytes_but_no_others() {
    for chunk in versions() {
        for (held, expected) in [(RIGHT, Ok(RIGHT.to_vec().into())), ([9; 4096], Err(LocalError::BadBlock))] {
            let (_disk, _table, mut store) = fresh(1);
            apply(&mut store, write(chunk, BLOCK, held.to_vec())).unwrap();
            apply(&mut store, copy(chunk, (1, crc32(&RIGHT)))).unwrap();
            assert_eq!(store.reader().blocks_damaged(), usize::from(expected.is_err()));
            assert_eq!(block(&store, chunk, 1), expected);
        }
    }
}

#[test]
fn a_fork_shares_a_lost_block_until_it_overwrites_it() {
    let [old, new] = versions();
    let (disk, table, mut store) = fresh(1);
    apply(&mut store, copy(old, (1, crc32(&RIGHT)))).unwrap();
    apply(&mut store, Change::Fork { chunk: new, from: old.born, moves_reservation: false }).unwrap();
    assert_eq!(store.reader().blocks_damaged(), 2);
    drop(store);
    let mut store = open(&disk, &table).unwrap();
    store.reader().serve(&LocalCommand::Check { group: GroupId(0), chunk: old }).unwrap();
    assert_eq!(store.reader().blocks_damaged(), 2, "the check of one version finds it in both");
    assert_eq!(apply(&mut store, write(new, BLOCK + 1, vec![5; 10])), Err(LocalError::BadBlock));
    apply(&mut store, write(new, BLOCK, vec![5; 4096])).unwrap();
    assert_eq!(block(&store, new, 1).unwrap(), vec![5; 4096]);
    assert_eq!(block(&store, old, 1), Err(LocalError::BadBlock));
    apply(&mut store, Change::DeleteChunk { chunk: old }).unwrap();
    assert_eq!(store.reader().blocks_damaged(), 0);
}

#[test]
fn a_cut_within_a_lost_block_removes_the_rest_and_shows_no_zeros_in_it() {
    let chunk = chunk(2, 0);
    let (_disk, _table, mut store) = fresh(1);
    apply(&mut store, copy(chunk, (1, crc32(&RIGHT)))).unwrap();
    assert_eq!(apply(&mut store, Change::Cut { chunk, length: BLOCK + 10 }), Err(LocalError::BadBlock));
    apply(&mut store, Change::CutLost { chunk, length: BLOCK + 10 }).unwrap();
    // The old bytes would bring back what was cut.
    apply(&mut store, Change::RepairBlocks { chunk, blocks: vec![(1, RIGHT.to_vec().into())] }).unwrap();
    apply(&mut store, write(chunk, 3 * BLOCK, vec![5; 10])).unwrap();
    assert_eq!(block(&store, chunk, 1), Err(LocalError::BadBlock));
    assert_eq!(block(&store, chunk, 2).unwrap(), vec![0; 4096]);
    apply(&mut store, Change::Cut { chunk, length: BLOCK }).unwrap();
    assert_eq!(store.reader().blocks_damaged(), 0);
}

#[test]
fn the_saved_list_of_damage_leaves_out_no_chunk() {
    let (_disk, _table, mut store) = fresh(1);
    let chunks = [chunk(2, 0), chunk(3, 0)];
    for chunk in chunks {
        apply(&mut store, copy(chunk, (1, crc32(&RIGHT)))).unwrap();
    }
    assert_eq!(store.reader().damaged_in_every_chunk(1), chunks.map(|chunk| (GroupId(0), chunk, 1)));
}

#[test]
fn given_up_blocks_survive_forks_copies_and_restarts_until_they_are_replaced() {
    let [old, new] = versions();
    let copied = chunk(3, 0);
    let (disk, table, mut store) = fresh(1);
    apply(&mut store, write(old, 0, RIGHT.to_vec())).unwrap();
    let marks = Marks { used: vec![0..3, 900..902], end: 902 * BLOCK, ..Marks::zeros() };
    apply(&mut store, Change::MarkLost { chunk: old, marks }).unwrap();
    apply(&mut store, Change::Fork { chunk: new, from: old.born, moves_reservation: false }).unwrap();
    apply(&mut store, Change::Allocate { chunk: new, offset: 0, length: 4 * BLOCK }).unwrap();
    assert_eq!(apply(&mut store, write(new, BLOCK, vec![5; 10])), Err(LocalError::BadBlock));
    apply(&mut store, write(new, BLOCK, RIGHT.to_vec())).unwrap();
    apply(&mut store, Change::Cut { chunk: new, length: 900 * BLOCK + 1 }).unwrap();
    apply(&mut store, copy(copied, (1, GIVEN_UP_SUM))).unwrap();
    let listed = store.reader().given_up(None, 9);
    let blocks: Vec<Vec<u32>> = listed.iter().map(|(.., blocks)| blocks.blocks().collect()).collect();
    assert_eq!(blocks, [vec![1, 2, 900, 901], vec![2, 900], vec![1]]);
    drop(store);
    let mut store = open(&disk, &table).unwrap();
    assert_eq!(store.reader().given_up(None, 9), listed);
    assert_eq!([0, 1, 2, 3, 900].map(|at| block(&store, new, at).is_ok()), [true, true, false, true, false]);
    assert_eq!(store.reader().damaged(9), []);

    apply(&mut store, Change::MarkLost { chunk: new, marks: Marks::zeros() }).unwrap();
    assert_eq!([1, 2].map(|at| block(&store, new, at).unwrap()), [RIGHT.to_vec(), vec![0; 4096]]);
    apply(&mut store, Change::DeleteChunk { chunk: old }).unwrap();
    apply(&mut store, write(old, 903 * BLOCK, vec![1])).unwrap();
    assert_eq!(block(&store, old, 900).unwrap(), vec![0; 4096], "no checksum outlives its chunk");
    assert_eq!(store.reader().blocks_damaged(), 1);
}

#[test]
fn a_cut_within_a_given_up_block_is_remembered_by_the_store_and_its_copies() {
    let [old, _] = versions();
    let copied = chunk(3, 0);
    let (_, _, mut store) = fresh(1);
    let mark =
        Change::MarkLost { chunk: old, marks: Marks { used: vec![0..1, 1..2], end: 2 * BLOCK, ..Marks::zeros() } };
    apply(&mut store, mark.clone()).unwrap();
    for end in [BLOCK + 10, BLOCK + 20, 5 * BLOCK + 1] {
        apply(&mut store, Change::MarkLost { chunk: old, marks: Marks::cut(end) }).unwrap();
    }
    apply(&mut store, mark).unwrap();
    apply(&mut store, write(old, 3 * BLOCK, RIGHT.to_vec())).unwrap();
    apply(&mut store, copy(copied, (1, given_up_sum(10)))).unwrap();
    let marks = |chunk| match store.reader().serve(&LocalCommand::Check { group: GroupId(0), chunk }) {
        Ok(LocalOutcome::Checked { found: Some(found) }) => found.bad,
        other => panic!("{other:?}"),
    };
    assert_eq!(marks(old), [(0, GIVEN_UP_SUM), (1, given_up_sum(10))]);
    assert_eq!(marks(copied), [(1, given_up_sum(10))]);
    assert_eq!((store.reader().given_up(None, 9).len(), store.reader().damaged(9)), (2, Vec::new()));
    assert_eq!(store.reader().read_intact(GroupId(0), old, 0..9), Ok(vec![(3, RIGHT.to_vec().into())]), "no hole");
}

#[test]
fn a_disk_that_has_missed_a_fork_supplies_the_blocks_of_the_older_version() {
    let [old, new] = versions();
    let (_, _, mut store) = fresh(1);
    apply(&mut store, write(old, 0, RIGHT.to_vec())).unwrap();
    let found = store.reader().serve(&LocalCommand::Blocks { group: GroupId(0), chunk: new, blocks: vec![0] });
    assert_eq!(found, Ok(LocalOutcome::Blocks { blocks: vec![(0, RIGHT.to_vec().into())] }));
}

#[test]
fn a_stamp_spares_the_bytes_until_the_chunk_changes_and_never_hides_a_given_up_block() {
    for chunk in versions() {
        let (_disk, _table, mut store) = fresh(1);
        apply(&mut store, copy(chunk, (1, GIVEN_UP_SUM))).unwrap();
        let ask = |store: &Store, offset, stamp| {
            store.reader().serve(&LocalCommand::ReadUnless { group: GroupId(0), chunk, offset, length: 100, stamp })
        };
        let Ok(LocalOutcome::Stamped { bytes, stamp, .. }) = ask(&store, 7, None) else { panic!("no stamp") };
        assert_eq!((bytes, stamp.layer, stamp.length), (vec![1; 100].into(), chunk.born, 3 * BLOCK));
        assert_eq!(ask(&store, 7, Some(stamp)), Ok(LocalOutcome::Unchanged { sums: vec![crc32(&[1; 4096])] }));
        assert_eq!(ask(&store, BLOCK, Some(stamp)), Err(LocalError::BadBlock));
        // The checksums stay the same.
        let write = Change::Write { chunk, offset: 0, sums: piece_sums(0, &[1]), bytes: vec![1].into() };
        apply(&mut store, write).unwrap();
        assert!(matches!(ask(&store, 7, Some(stamp)), Ok(LocalOutcome::Stamped { stamp: new, .. }) if new != stamp));
    }
}
