//! What an audit counts of a volume.

use super::*;
use holdfast_types::SnapshotNumber as Layer;
use holdfast_wire::family::{Ancestry, Family};

/// The blocks in each page of two chunks.
fn pages(store: &Store, path: Option<Ancestry>) -> Vec<u64> {
    let mut pages = Vec::new();
    let mut left = Some(KeyRange::volume(chunk(2, 0).volume));
    while let Some(range) = left {
        let command = LocalCommand::Stored { group: GroupId(0), range, path: path.clone(), limit: 2 };
        let Ok(LocalOutcome::Stored { bytes, through }) = store.reader().serve(&command) else { panic!("no count") };
        pages.push(bytes / 4096);
        left = range.after(through);
    }
    pages
}

fn store_with(changes: impl IntoIterator<Item = Change>) -> Store {
    let (_disk, _table, mut store) = fresh(1);
    for (count, change) in (1..).zip(changes) {
        assert_eq!(store.apply(&[op(0, count, change)]), [Ok(())]);
    }
    store
}

#[test]
fn written_and_preallocated_blocks_count_once_and_holes_do_not() {
    let store = store_with([
        write(chunk(2, 0), 40_000, vec![1; 10]),
        write(chunk(3, 0), 0, vec![1; 8192]),
        Change::Allocate { chunk: chunk(3, 0), offset: 4096, length: 3 * 4096 },
        write(chunk(4, 0), 0, vec![1; 3 * 4096]),
        Change::Zero { chunk: chunk(4, 0), offset: 4096, length: 4096 },
    ]);
    assert_eq!(pages(&store, None), [1 + 4, 2]);
}

#[test]
fn what_only_a_snapshot_holds_does_not_count_for_its_volume() {
    let store = store_with([
        write(chunk(2, 0), 0, vec![1; 5 * 4096]),
        write(chunk(3, 0), 0, vec![1; 3 * 4096]),
        Change::Fork { chunk: chunk(2, 0).at(Layer(1)), from: Layer(0), moves_reservation: false },
        Change::Cut { chunk: chunk(2, 0).at(Layer(1)), length: 4096 },
    ]);
    let path = |layer| Some(Family::of(chunk(2, 0).volume).ancestry(Layer(layer)));
    assert_eq!((pages(&store, path(0)), pages(&store, path(1))), (vec![5 + 3], vec![1 + 3]));
}
