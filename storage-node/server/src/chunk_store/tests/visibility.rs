//! What reads see of changes that are reported early, and of the buffers that other reads have used.

use super::*;
use crate::chunk_store::Attempt;
use holdfast_journal::memory::Loss;

fn reading(group: u32) -> LocalCommand {
    LocalCommand::Read { group: GroupId(group), chunk: chunk(2, 0), offset: 0, length: 100 }
}

#[test]
fn a_read_after_an_early_report_waits_for_the_change() {
    let (_disk, _table, mut store) = fresh(1);
    store.apply(&[0, 1].map(|group| op(group, 1, write(chunk(2, 0), 0, vec![1; 10]))));
    let reader = store.reader();
    let mut waiting = None;
    store.apply_reporting(&[op(0, 2, write(chunk(2, 0), 10, vec![2; 10]))], &mut || {
        assert!(reader.plan_without_waiting(&reading(0)).is_none(), "it would be stale");
        assert!(
            matches!(
                reader.plan_without_waiting(&reading(1)).map(|read| read.try_cached()),
                Some(Attempt::Done(Ok(_)))
            ),
            "another group"
        );
        let reader = reader.clone();
        waiting = Some(std::thread::spawn(move || reader.serve(&reading(0))));
    });
    let found = waiting.expect("reported early").join().expect("no panic");
    assert!(matches!(&found, Ok(LocalOutcome::Data { bytes, .. }) if bytes.len() == 20), "{found:?}");
    assert!(
        matches!(reader.plan_without_waiting(&reading(0)).map(|read| read.try_cached()), Some(Attempt::Done(again)) if again == found)
    );
}

#[test]
fn a_change_that_is_reported_but_never_placed_fails_reads_and_is_recovered() {
    let (disk, table, mut store) = fresh(1);
    let results = store.apply_reporting(&[op(0, 1, write(chunk(2, 0), 0, vec![7; 10]))], &mut || {
        disk.crash_at_operation(1);
    });
    assert_eq!(results, [Err(LocalError::Failed)]);
    assert_eq!(store.reader().serve(&reading(0)), Err(LocalError::Failed));
    let store = open(&disk.restart(Loss::Power), &table).expect("opens");
    assert_eq!(read(&store, 0, chunk(2, 0), 0, 100).unwrap(), vec![7; 10]);
}

#[test]
fn a_writer_that_panics_after_its_report_leaves_no_stale_read() {
    let (_disk, _table, mut store) = fresh(1);
    let ops = [op(0, 1, write(chunk(2, 0), 0, vec![7; 10]))];
    let apply = std::panic::AssertUnwindSafe(|| store.apply_reporting(&ops, &mut || panic!("on purpose")));
    assert!(std::panic::catch_unwind(apply).is_err());
    assert_eq!(store.reader().serve(&reading(0)), Err(LocalError::Failed));
}

#[test]
fn holes_read_as_zeros_from_a_used_buffer() {
    let (_disk, _table, mut store) = fresh(1);
    store.apply(&[op(0, 1, write(chunk(2, 0), 0, vec![9; 60_000])), op(0, 2, write(chunk(3, 0), 59_999, vec![1]))]);
    assert_eq!(read(&store, 0, chunk(2, 0), 0, 60_000).unwrap(), vec![9; 60_000]);
    assert_eq!(read(&store, 0, chunk(3, 0), 0, 60_000).unwrap(), [vec![0; 59_999], vec![1]].concat());
}
