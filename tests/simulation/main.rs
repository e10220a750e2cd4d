//! What the simulator itself promises. Its seeds and its deliberate bugs are run by the binary beside this file (`cargo xtask sim`).

use holdfast_simulation::{SlowIn, Totals, run, run_crossing, run_exchange, run_upgrade, run_with_one_slow};

/// A seed that fails must fail again when it is replayed.
#[test]
fn the_same_seed_gives_the_same_run() {
    let trace = |seed| run(seed, None, 0).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason)).trace;
    let first = trace(4);
    assert_eq!(first, trace(4), "seed 4 went another way the second time");
    assert_ne!(first, trace(14), "seeds 4 and 14, of one flavour, went the same way");
}

/// Keeping the text of the trace, as a replay does, changes nothing of the run.
#[test]
fn watching_a_run_does_not_change_it() {
    let unwatched = run(3, None, 0).unwrap_or_else(|failure| panic!("seed 3: {}", failure.reason));
    let watched = run(3, None, 100).unwrap_or_else(|failure| panic!("seed 3: {}", failure.reason));
    assert_eq!(unwatched.trace, watched.trace);
}

/// The size of a seed: at least 2,000 client operations and 20 faults.
#[test]
fn a_seed_is_as_large_as_it_is_said_to_be() {
    for seed in 1..=10 {
        let totals = run(seed, None, 0).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason)).totals;
        assert!(totals.stats.calls >= 2_000, "seed {seed} has {} calls", totals.stats.calls);
        assert!(totals.stats.faults >= 20, "seed {seed} has {} faults", totals.stats.faults);
    }
}

/// What never happened in many seeds is not tested by them: such a run fails, and says what it is.
#[test]
fn what_never_happens_is_named() {
    let nothing = Totals::default();
    assert_eq!(nothing.missing().len(), nothing.coverage().len());
    let mut some = run(5, None, 0).unwrap_or_else(|failure| panic!("seed 5: {}", failure.reason)).totals;
    let before = some.missing();
    assert!(!before.contains(&"elections") && !before.contains(&"reconciliations"), "seed 5 lacks {before:?}");
    (some.elections, some.stats.storage.reconciliations) = (0, 0);
    let after = some.missing();
    assert!(after.contains(&"elections") && after.contains(&"reconciliations"), "{after:?}");
}

/// Two hosts that remove what the other makes, in one directory, never wait for each other in a circle.
#[test]
fn crossing_mkdir_and_unlink_in_one_directory_on_two_hosts_waits_for_nobody() {
    for seed in 1..=10 {
        if let Err(failure) = run_crossing(seed) {
            panic!("seed {seed}: {}", failure.reason);
        }
    }
}

/// Mounts that wait for files of each other, all round, and whose processes are exchanged at that moment, go on.
#[test]
fn mounts_whose_processes_are_exchanged_at_one_moment_do_not_wait_for_each_other() {
    for seed in 1..=6 {
        for hosts in [2, 3] {
            if let Err(failure) = run_exchange(seed, hosts) {
                panic!("seed {seed}, {hosts} hosts: {}", failure.reason);
            }
        }
    }
}

/// One slow member decides nothing: it is set aside while it is slow, and back afterwards.
#[test]
fn a_slow_disk_or_node_is_set_aside_and_comes_back() {
    let mut failed = Vec::new();
    for seed in 1..=12 {
        for what in [SlowIn::Disk, SlowIn::Reads, SlowIn::Node] {
            if let Err(failure) = run_with_one_slow(seed, what) {
                failed.push(format!("seed {seed}, slow in {what:?}: {}", failure.reason));
            }
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

/// Servers of two levels serve together, are rolled back, and are finalized, under the faults of a seed.
#[test]
fn a_rolling_upgrade_keeps_every_promise_and_the_way_back() {
    for seed in 1..=10 {
        if let Err(failure) = run_upgrade(seed, None, 0) {
            panic!("cargo xtask sim --upgrade --seeds 1 --from {seed}: {}", failure.reason);
        }
    }
}

/// A metadata directory that is rolled back never wins, and does if the servers do not compare their histories.
#[test]
fn a_rolled_back_metadata_directory_catches_up_and_never_wins() {
    let seeds = if std::env::var_os("HOLDFAST_TEST_LONG").is_some() { 1..=100 } else { 1..=6 };
    let run = holdfast_simulation::run_with_rollbacks;
    let failures = seeds.clone().filter_map(|seed| Some(format!("seed {seed}: {}", run(seed, false).err()?.reason)));
    assert_eq!(failures.collect::<Vec<_>>(), Vec::<String>::new());
    assert!(
        seeds.into_iter().any(|seed| run(seed, true).is_err()),
        "the rollbacks lose nothing without the comparison"
    );
}

/// A zombie renews before the leader has swept its leases away, and a file that it had kept is removed: the leader panicked.
#[test]
fn a_seed_that_once_failed() {
    run(1037, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}
