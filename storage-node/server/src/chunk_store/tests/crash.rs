//! Power loss at any disk call: acknowledged operations survive, the rest survive as a prefix, and nothing is torn.

use super::model::{Model, Workload, small_steps};
use super::space::{audit, punch};
use super::*;
use holdfast_journal::memory::Loss;
use holdfast_types::prng::Prng;
use holdfast_types::{InjectedBug, InjectedBugs};

/// Reopens one disk repeatedly, crashing each incarnation at a random call. Returns the crash count or a violation.
fn restart(seed: u64, starts: u64, bugs: InjectedBugs) -> Result<u64, String> {
    let mut disk = MemoryDisk::new(seed);
    let table = MemoryTable::new();
    let mut prng = Prng::new(seed ^ 0x5eed);
    let mut workload = Workload::new(seed);
    let mut states = vec![Model::default()];
    let mut acknowledged = 0;
    let mut incarnation = 0;
    let mut crashes = 0;
    for start in 0..=starts {
        // The last incarnation does not crash.
        if start < starts {
            disk.crash_at_operation(prng.between(1, 120));
        }
        let options = StoreOptions {
            bugs,
            ..if seed.is_multiple_of(2) { small_steps() } else { StoreOptions::for_simulation() }
        };
        match ChunkStore::open(disk.clone(), Arc::new(table.clone()), OWNER, options) {
            Ok(mut store) => {
                assert!(store.incarnation().0 > incarnation, "seed {seed}: an incarnation was used twice");
                incarnation = store.incarnation().0;
                let present = store.groups().iter().map(|group| group.last.count.0).max().unwrap_or(0);
                if present < acknowledged {
                    return Err(format!("seed {seed}, start {start}: {acknowledged} acknowledged, {present} there"));
                }
                states.truncate(present as usize + 1);
                workload.count = present;
                let model = states.last().expect("the empty state is one").clone();
                let context = format!("seed {seed}, start {start}, {present} operations");
                let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                    model.check(&store, 2, &context);
                    audit(&store, &context);
                }));
                // A read fails when the disk went down meanwhile, which is no fault of the store.
                if let Err(panic) = checked
                    && !disk.crashed()
                {
                    return Err(panic.downcast_ref::<String>().cloned().unwrap_or_default());
                }
                acknowledged = present;
                run(&mut store, &mut workload, &mut states, &mut acknowledged);
            }
            Err(_) if disk.crashed() => {}
            Err(error) => return Err(format!("seed {seed}, start {start}: {error}")),
        }
        crashes += u64::from(disk.crashed());
        table.crash(&mut prng);
        disk = disk.restart(if prng.chance(1, 4) { Loss::Process } else { Loss::Power });
    }
    Ok(crashes)
}

/// Applies batches until the disk goes down, or for a while.
fn run(store: &mut Store, workload: &mut Workload, states: &mut Vec<Model>, acknowledged: &mut u64) {
    for _ in 0..60 {
        let mut ops = Vec::new();
        for _ in 0..workload.prng.between(1, 5) {
            let mut next = states.last().expect("never empty").clone();
            ops.push(workload.next(&mut next));
            states.push(next);
        }
        // Some of the operations join after the large writes of the others are on the disk.
        let progress = store.begin_batch(&ops[..workload.count as usize % (ops.len() + 1)]);
        store.write_large();
        let results = store.finish_batch(progress, &ops, &mut || *acknowledged = workload.count);
        if results.iter().any(Result::is_err) {
            return;
        }
        *acknowledged = workload.count;
        if (store.wants_checkpoint() || workload.prng.chance(1, 12)) && store.checkpoint().is_err() {
            return;
        }
        if workload.prng.chance(1, 12) {
            punch(store);
        }
    }
}

#[test]
fn acknowledged_changes_survive_any_power_loss_untorn() {
    let mut crashes = 0;
    for seed in 0..150 {
        crashes += restart(seed, 12, InjectedBugs::default()).unwrap_or_else(|wrong| panic!("{wrong}"));
    }
    assert!(crashes > 1_000, "only {crashes} crashes: the test does not test");
}

#[test]
fn bytes_overwritten_before_their_record_is_durable_are_noticed() {
    let bugs = InjectedBugs::of([InjectedBug::OverwriteBeforeDurable]);
    let caught = (0..200).find_map(|seed| restart(seed, 12, bugs).err());
    assert!(caught.is_some(), "200 seeds did not notice");
}

#[test]
fn shared_blocks_that_are_not_counted_are_noticed() {
    let bugs = InjectedBugs::of([InjectedBug::SharedBlocksFreed]);
    // The store's own assertions may notice first.
    let is_caught = |seed: &u64| !matches!(std::panic::catch_unwind(|| restart(*seed, 12, bugs)), Ok(Ok(_)));
    assert!((0..10).filter(is_caught).count() >= 5, "most seeds did not notice");
}

#[test]
fn a_disk_that_lies_about_syncs_is_noticed() {
    let caught = (0..100).find(|&seed| {
        let disk = MemoryDisk::new(seed);
        let table = MemoryTable::new();
        let mut store = open(&disk, &table).expect("an empty disk opens");
        disk.set_lying(true);
        let mut workload = Workload::new(seed);
        let mut model = Model::default();
        let ops: Vec<LocalOp> = (0..20).map(|_| workload.next(&mut model)).collect();
        store.apply(&ops);
        table.crash(&mut Prng::new(seed));
        let disk = disk.restart(Loss::Power);
        match open(&disk, &table) {
            Ok(store) => store.groups().iter().map(|group| group.last.count.0).max().unwrap_or(0) < 20,
            Err(_) => true,
        }
    });
    assert!(caught.is_some());
}

/// Reruns `story` with a crash at its first disk call, its second, and so on. Returns the number of crash points.
/// `story` returns whether all its work was acknowledged. `judge` gets that and the recovered store.
fn at_every_call(
    loss: Loss,
    prepare: impl Fn(&mut Store),
    story: impl Fn(&mut Store) -> bool,
    judge: impl Fn(bool, &Store),
) -> u64 {
    for nth in 1..10_000 {
        let (disk, table, mut store) = fresh(nth);
        prepare(&mut store);
        disk.crash_at_operation(nth);
        let acknowledged = story(&mut store);
        let crashed = disk.crashed();
        assert!(acknowledged || crashed, "call {nth}: refused, and nothing was wrong");
        table.crash(&mut Prng::new(nth));
        let disk = disk.restart(loss);
        judge(acknowledged, &open(&disk, &table).unwrap_or_else(|error| panic!("call {nth}: {error}")));
        if !crashed {
            return nth - 1;
        }
    }
    panic!("the story has no end");
}

#[test]
fn power_loss_during_a_checkpoint_loses_nothing() {
    for loss in [Loss::Power, Loss::Process] {
        let prepare = |store: &mut Store| {
            let ops = [
                op(0, 1, write(chunk(2, 0), 0, vec![1; 300_000])),
                op(0, 2, write(chunk(2, 0), 70_000, vec![2; 100])),
                op(0, 3, write(chunk(3, 0), 10, vec![3; 50])),
            ];
            assert!(store.apply(&ops).iter().all(Result::is_ok));
        };
        let judge = |_: bool, store: &Store| {
            let mut wanted = vec![1; 300_000];
            wanted[70_000..70_100].fill(2);
            assert_eq!(read(store, 0, chunk(2, 0), 0, 1 << 20).unwrap(), wanted);
            assert_eq!(read(store, 0, chunk(3, 0), 0, 100).unwrap(), [vec![0; 10], vec![3; 50]].concat());
        };
        let calls = at_every_call(loss, prepare, |store| store.checkpoint().is_ok(), judge);
        assert!(calls >= 1, "a checkpoint that makes no call makes nothing durable");
    }
}

#[test]
fn a_large_write_over_a_small_one_is_atomic_across_crashes() {
    for loss in [Loss::Power, Loss::Process] {
        // The small write goes through the journal and is then written in place. The large one goes to fresh extents.
        let prepare = |store: &mut Store| {
            assert_eq!(store.apply(&[op(0, 1, write(chunk(2, 0), 0, vec![1; 400_000]))]), [Ok(())]);
            store.checkpoint().expect("nothing is wrong yet");
            assert_eq!(store.apply(&[op(0, 2, write(chunk(2, 0), 5_000, vec![2; 100]))]), [Ok(())]);
        };
        let story = |store: &mut Store| -> bool {
            let done = store.apply(&[op(0, 3, write(chunk(2, 0), 0, vec![3; 300_000]))]);
            // A later checkpoint must not bring the small write back either.
            done == [Ok(())] && store.checkpoint().is_ok()
        };
        let judge = |acknowledged: bool, store: &Store| {
            let mut before = vec![1; 400_000];
            before[5_000..5_100].fill(2);
            let mut after = before.clone();
            after[..300_000].fill(3);
            let found = read(store, 0, chunk(2, 0), 0, 1 << 20).unwrap();
            assert!(found == after || !acknowledged && found == before, "neither before nor after");
        };
        let calls = at_every_call(loss, prepare, story, judge);
        assert!(calls >= 4, "{calls} calls");
    }
}
