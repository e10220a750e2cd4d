//! Tests of the simulator itself, and directed scenarios. The `sim` binary (`cargo xtask sim`) runs the random seeds
//! and the injected bugs.

use holdfast_simulation::scale::{self, Counts, PERIOD, Phases, Size};
use holdfast_simulation::{
    Failure, HANDOVERS, LostServer, OUTAGES, OVERWRITES, REPLAYS, SUBSCRIPTIONS, SlowIn, TakeoverBy, Totals,
    Unreachable, failover_time, remount_time, return_time_beside_clone, run, run_busy_hosts, run_cached_reads,
    run_copies, run_crossing, run_exchange, run_handover, run_host_death, run_outage, run_overwrite, run_publishing,
    run_reopening, run_replay, run_restore, run_rushes, run_small_files, run_subscriber, run_turns, run_upgrade,
    run_with_one_slow, run_write_after_purge, takeover_time,
};
use holdfast_types::InjectedBug;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Whether `cargo xtask test --long` runs the tests, with all their seeds.
fn is_long() -> bool {
    std::env::var_os("HOLDFAST_TEST_LONG").is_some()
}

/// The seeds from 1 on: `short` of them, or `long` in a long run.
fn seeds(short: u64, long: u64) -> RangeInclusive<u64> {
    1..=if is_long() { long } else { short }
}

/// Limits hold for the sum of the hosts, also where they take one lease from each other.
#[test]
fn three_hosts_share_a_rate_limit() {
    holdfast_simulation::run_limited_hosts(1).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

#[test]
fn a_modified_mount_is_stopped_above_its_size_limit_and_an_honest_one_only_waits() {
    holdfast_simulation::run_overfull(1).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

#[test]
fn a_volume_far_above_a_lowered_size_limit_still_takes_overwrites() {
    holdfast_simulation::run_lowered_limit(2).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// A seed that fails must fail again when it is replayed.
#[test]
fn the_same_seed_gives_the_same_run() {
    let trace = |seed| run(seed, None, 0).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason)).trace;
    let first = trace(4);
    assert_eq!(first, trace(4), "seed 4 gave a different trace the second time");
    assert_ne!(first, trace(14), "seeds 4 and 14, of the same flavour, gave the same trace");
}

/// A replay records the trace as text. That must not change the run.
#[test]
fn tracing_does_not_change_a_run() {
    let unwatched = run(3, None, 0).unwrap_or_else(|failure| panic!("seed 3: {}", failure.reason));
    let watched = run(3, None, 100).unwrap_or_else(|failure| panic!("seed 3: {}", failure.reason));
    assert_eq!(unwatched.trace, watched.trace);
}

/// Each run has at least 2,000 client operations and 20 faults.
#[test]
fn a_seed_has_enough_calls_and_faults() {
    for seed in seeds(2, 11) {
        let totals = run(seed, None, 0).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason)).totals;
        assert!(totals.stats.calls >= 2_000, "seed {seed} has {} calls", totals.stats.calls);
        assert!(totals.stats.faults >= 20, "seed {seed} has {} faults", totals.stats.faults);
    }
}

#[test]
fn a_browser_reads_its_snapshots_bytes_until_the_deletion_ends_it() {
    let outcome = holdfast_simulation::run_with_browsers(1, None, 0);
    let stats = outcome.unwrap_or_else(|failure| panic!("{}", failure.reason)).totals.stats;
    assert!(stats.browsers_ended > 0 && stats.pieces_browsed > 0, "the seed has browsed nothing");
}

/// Seeds with pauses exist to reach these paths, and a change to the cores or the jobs could lead them elsewhere.
#[test]
fn paused_hosts_resume_and_replay_in_random_seeds() {
    let mut probes = holdfast_simulation::Probes::find().unwrap();
    let mut totals = Totals::default();
    assert_eq!(probes.seeds("calls wait for a recovery or a replay"), Some(0));
    for seed in 2..=12 {
        let outcome = holdfast_simulation::run_pauses(seed, None, 0)
            .unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
        assert_eq!(outcome.probes.keys().find(|name| probes.seeds(name).is_none()), None, "missing from the report");
        probes.add(&outcome.probes);
        totals.add(&outcome.totals);
        let is_covered = totals.pause_coverage().iter().all(|(_, count)| *count > 0);
        if is_covered && probes.seeds("calls wait for a recovery or a replay") > Some(0) {
            return;
        }
    }
    panic!("the seeds reach only {:?} and these probes:\n{probes}", totals.pause_coverage());
}

#[test]
fn each_check_has_one_line_that_names_its_unit_test() {
    let probes = holdfast_simulation::Probes::find().unwrap();
    let lines: Vec<_> = holdfast_simulation::Probes::unit_tests().map(|(name, _)| name).collect();
    let stale: Vec<_> = lines.iter().filter(|name| probes.seeds(name).is_none()).collect();
    assert!(stale.is_empty(), "rename or remove these lines of noticed_by.txt: {stale:?}");
    let has_one_line = |name: &&str| lines.iter().filter(|line| *line == name).count() == 1;
    let unnamed: Vec<_> = probes.names().filter(|name| !has_one_line(name)).collect();
    assert!(unnamed.is_empty(), "give each of these checks one line in noticed_by.txt: {unnamed:?}");
}

#[test]
fn a_seed_fails_only_without_a_check_that_it_needs() {
    let passes = |off: &str| {
        let mut sim = std::process::Command::new(env!("CARGO_BIN_EXE_sim"));
        sim.args(["--pauses", "--seeds", "1", "--no-tail"]).env(holdfast_types::probes::OFF_VARIABLE, off);
        sim.output().unwrap().status.success()
    };
    assert_eq!(["", "a primary's read waits for its round"].map(passes), [true, false]);
}

/// The seeds must show both outcomes: a silent host that is replaced, and one that is fenced and comes back.
#[test]
fn a_replaced_host_changes_nothing_and_an_innocent_one_returns() {
    let mut totals = Totals::default();
    for seed in 1..=12 {
        let outcome = holdfast_simulation::run_successors(seed, None, 0)
            .unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
        totals.add(&outcome.totals);
        if totals.stats.successions > 0 && totals.stats.resumes > 0 {
            return;
        }
    }
    panic!("{} hosts were replaced, and {} resumed", totals.stats.successions, totals.stats.resumes);
}

/// The seeds must reach trees that lack buffered changes, and mounts that replay theirs.
#[test]
fn a_crash_or_a_pause_leaves_a_state_that_the_mount_really_had() {
    let mut totals = Totals::default();
    for seed in seeds(4, 1000) {
        let outcome = holdfast_simulation::run_crashes(seed, None, 0)
            .unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
        totals.add(&outcome.totals);
    }
    let stats = totals.stats;
    assert!(stats.trees_behind > 0 && stats.replays > 0, "{} trees, {} replays", stats.trees_behind, stats.replays);
}

/// In this seed, a file's write lease arrives while its close is in flight, and a program then appends to it again.
#[test]
fn a_mount_does_not_write_into_a_reservation_that_its_close_has_released() {
    holdfast_simulation::run_pauses(76, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// An event that no seed produces is untested, so the run fails and names it.
#[test]
fn missing_coverage_is_reported() {
    let nothing = Totals::default();
    assert_eq!(nothing.missing().len(), nothing.coverage().len());
    let mut some = run(5, None, 0).unwrap_or_else(|failure| panic!("seed 5: {}", failure.reason)).totals;
    let before = some.missing();
    assert!(!before.contains(&"elections") && !before.contains(&"reconciliations"), "seed 5 lacks {before:?}");
    (some.elections, some.stats.storage.reconciliations) = (0, 0);
    let after = some.missing();
    assert!(after.contains(&"elections") && after.contains(&"reconciliations"), "{after:?}");
}

/// Whatever happens between a metadata backup and its restore, each file is right or is reported as lost, and no space
/// leaks.
#[test]
fn a_metadata_restore_shows_no_wrong_contents() {
    let failed = |seed| Some(format!("seed {seed}: {}", run_restore(seed).err()?.reason));
    assert_eq!(seeds(6, 300).filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

/// A block that rots on its only in-sync replica fails alone, in every snapshot and clone, until it is repaired or gone.
#[test]
fn a_lost_block_is_a_loss_of_one_block() {
    for seed in 1..=4 {
        holdfast_simulation::run_lost_block(seed).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
    }
}

/// A run in which blocks are lost passes its final checks like any other.
#[test]
fn random_faults_and_calls_go_on_beside_lost_blocks() {
    let outcome =
        holdfast_simulation::run_with_losses(3, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
    assert_eq!(outcome.totals.stats.lost_to_damage, 1);
}

/// Replicas halt in the middle of their steps, beside all other faults, and the run passes its checks.
#[test]
fn a_failed_assertion_in_a_group_loses_nothing() {
    let halts = [2, 3, 4].map(|seed| {
        let outcome = run(seed, Some(InjectedBug::AssertionFails), 0);
        outcome.unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason)).totals.stats.storage.halts
    });
    assert!(halts.iter().sum::<u64>() > 3, "{halts:?}");
}

/// Two hosts that remove each other's entries in one directory never deadlock.
#[test]
fn crossing_mkdir_and_unlink_do_not_deadlock() {
    for seed in seeds(3, 10) {
        if let Err(failure) = run_crossing(seed) {
            panic!("seed {seed}: {}", failure.reason);
        }
    }
}

/// A write that extends a file returns once the other writer's kernel has the size. A stalled host delays one write.
#[test]
fn hosts_that_write_by_turns_know_the_size() {
    for seed in seeds(4, 40) {
        if let Err(failure) = run_turns(seed) {
            panic!("seed {seed}: {}", failure.reason);
        }
    }
}

#[test]
fn a_writer_that_reopens_its_file_keeps_its_turn_and_the_reader_knows_the_size() {
    for seed in seeds(3, 30) {
        if let Err(failure) = run_reopening(seed) {
            panic!("seed {seed}: {}", failure.reason);
        }
    }
}

#[test]
fn a_write_that_arrives_after_another_hosts_truncation_leaves_no_chunk() {
    for seed in 1..=4 {
        run_write_after_purge(seed).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
    }
}

#[test]
fn an_open_file_survives_its_replacement_while_metadata_servers_crash() {
    for seed in seeds(2, 4) {
        run_publishing(seed, Unreachable::Servers).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
    }
}

#[test]
fn an_open_file_survives_its_replacement_while_its_host_is_silent() {
    for seed in seeds(2, 6) {
        run_publishing(seed, Unreachable::Hosts).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
    }
}

/// A turn serves many calls, each host gets its share, and no call waits long.
#[test]
fn busy_hosts_take_turns_in_a_directory_and_at_a_log() {
    for seed in seeds(1, 2) {
        run_busy_hosts(seed).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
    }
}

#[test]
fn turns_keep_every_promise_under_faults() {
    let mut totals = Totals::default();
    for seed in seeds(3, 1000) {
        let outcome = run_rushes(seed, None, 0).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
        totals.add(&outcome.totals);
    }
    assert!(totals.rush_coverage().iter().all(|(_, count)| *count >= 50), "{:?}", totals.rush_coverage());
}

/// Mounts that wait in a cycle for each other's delegations make progress when all their workers restart at once.
#[test]
fn simultaneous_worker_restarts_do_not_deadlock() {
    for seed in seeds(2, 6) {
        for hosts in [2, 3] {
            if let Err(failure) = run_exchange(seed, hosts) {
                panic!("seed {seed}, {hosts} hosts: {}", failure.reason);
            }
        }
    }
}

/// No size is lost if a worker restarts during a batch of size commits, or another host recalls its files.
#[test]
fn batched_sizes_survive_recalls_and_worker_restarts() {
    for hosts in [1, 2] {
        let run = |seed| {
            run_small_files(seed, hosts)
                .unwrap_or_else(|failure| panic!("seed {seed}, {hosts} hosts: {}", failure.reason))
        };
        let batches: u64 = (1..=4).map(|seed| run(seed).totals.stats.size_batches).sum();
        assert!(batches >= 3, "{hosts} hosts sent only {batches} batches");
    }
}

/// No fault of a disk cache changes a result, even where the checksums cannot tell old bytes from new ones.
#[test]
fn disk_caches_answer_reads_although_they_lose_tear_and_flip_blocks() {
    let directed = seeds(3, 100).map(|seed| (seed, run_cached_reads(seed, None)));
    let mut totals = Totals::default();
    // Random runs have caches with this seed.
    for (seed, outcome) in directed.chain([(12, run(12, None, 0))]) {
        totals.add(&outcome.unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason)).totals);
    }
    let (hits, damage) = (totals.stats.cache_hits, totals.stats.cache_damage);
    assert!(hits >= 50 && damage >= 5, "{hits} hits, {damage} damaged");
    let failure = run_cached_reads(1, Some(InjectedBug::StampIgnored)).expect_err("the bug is caught");
    assert!(failure.reason.contains("outdated or wrong bytes"), "{}", failure.reason);
}

/// A copy on the storage nodes stores its source's bytes, or is declined and undone.
#[test]
fn copies_are_whole_or_undone_despite_crashes_truncations_and_recalls() {
    for seed in 4..=6 {
        for hosts in [1, 2] {
            if let Err(failure) = run_copies(seed, hosts) {
                panic!("seed {seed}, {hosts} hosts: {}", failure.reason);
            }
        }
    }
}

/// After a host dies, each file that it has closed is as it was at some close, and a new one is whole or absent.
#[test]
fn a_dead_hosts_closed_files_are_old_or_new() {
    let mut staged = 0;
    let mut patches = 0;
    let mut sized_closes = 0;
    for seed in seeds(32, 300) {
        let outcome = run_host_death(seed).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
        staged += outcome.totals.stats.staged;
        patches += outcome.totals.stats.patches;
        sized_closes += outcome.totals.stats.sized_closes;
    }
    assert!(staged >= if is_long() { 12 } else { 5 }, "only {staged} files were staged");
    assert!(patches > 0 && sized_closes > 0, "{patches} patches, {sized_closes} closes with a size");
}

/// A fenced host resumes only if the other host merely read what it held, also if its worker restarts meanwhile.
#[test]
fn a_fenced_host_resumes_only_after_readers() {
    let failed = |seed| Some(format!("seed {seed}: {}", run_outage(seed, None).err()?.reason));
    // Each run of `OUTAGES` seeds has one timing. The short run has every timing of the seeds that resume.
    let seeds = (0..6 * OUTAGES).filter(|seed| is_long() || *seed < OUTAGES || seed % OUTAGES < 4);
    assert_eq!(seeds.filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn an_unanswered_overwrite_gets_a_time_and_is_never_made_twice() {
    let failed = |seed| Some(format!("seed {seed}: {}", run_overwrite(seed).err()?.reason));
    let seeds = 0..OVERWRITES * if is_long() { 4 } else { 1 };
    assert_eq!(seeds.filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn the_next_holder_of_a_lock_sees_all_that_was_done_under_it() {
    let failed = |seed| Some(format!("seed {seed}: {}", run_handover(seed, None).err()?.reason));
    assert_eq!((0..HANDOVERS).filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
    let missed = run_handover(1, Some(InjectedBug::UnlockedBeforeFlush)).err().map(|failure| failure.reason);
    assert!(missed.as_ref().is_some_and(|reason| reason.contains("(true, false)")), "the control: {missed:?}");
}

#[test]
fn a_subscriber_hears_each_change_in_order_or_is_told_of_a_gap() {
    let failed = |seed| Some(format!("seed {seed}: {}", run_subscriber(seed).err()?.reason));
    let seeds = 0..SUBSCRIPTIONS * if is_long() { 20 } else { 2 };
    assert_eq!(seeds.filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

/// A host that was fenced for a reader commits all its changes when it is back, whatever disturbs that.
#[test]
fn a_fenced_host_replays_its_changes_after_readers() {
    let failed = |seed| Some(format!("seed {seed}: {}", run_replay(seed).err()?.reason));
    let rounds = if is_long() { 20 } else { 1 };
    assert_eq!((0..rounds * REPLAYS).filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn a_snapshot_goes_without_a_dead_host_and_stays_unchanged_when_that_returns() {
    use holdfast_simulation::{DEAD_HOSTS, run_dead_host};
    let failed = |seed| Some(format!("seed {seed}: {}", run_dead_host(seed).err()?.reason));
    let rounds = if is_long() { 20 } else { 1 };
    assert_eq!((0..rounds * DEAD_HOSTS).filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn a_group_snapshot_is_one_instant_whichever_leader_crashes_at_any_stage() {
    use holdfast_simulation::{GROUP_LAYOUTS, run_group_snapshots};
    let failed = |seed| Some(format!("seed {seed}: {}", run_group_snapshots(seed, None).err()?.reason));
    assert_eq!(seeds(GROUP_LAYOUTS, 10 * GROUP_LAYOUTS).filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn the_counters_expose_a_group_that_is_taken_in_turn() {
    let failure = holdfast_simulation::run_group_snapshots(1, Some(InjectedBug::GroupTakenInTurn)).err();
    let reason = failure.expect("caught").reason;
    assert!(reason.contains("is not one instant"), "{reason}");
}

/// Checks a simulated time on several seeds.
#[track_caller]
fn assert_within(what: &str, bound: Duration, time: impl Fn(u64) -> Result<Duration, Failure>) {
    let took =
        [1, 2, 3].map(|seed| time(seed).unwrap_or_else(|failure| panic!("{what}, seed {seed}: {}", failure.reason)));
    println!("{what}: {took:?}");
    assert!(took.iter().all(|took| *took <= bound), "{what} took {took:?}, more than {bound:?}");
}

#[test]
fn a_takeover_by_fence_or_generation_waits_for_no_lease() {
    for by in [TakeoverBy::Fence, TakeoverBy::Generation] {
        for is_shared in [false, true] {
            let time = |seed| takeover_time(seed, by, is_shared);
            assert_within(&format!("{by:?}, shared: {is_shared}"), Duration::from_millis(500), time);
        }
    }
}

#[test]
fn a_takeover_from_a_silent_host_waits_only_for_its_session() {
    for is_shared in [false, true] {
        let time = |seed| takeover_time(seed, TakeoverBy::Silence, is_shared);
        assert_within(&format!("shared: {is_shared}"), Duration::from_secs(12), time);
    }
}

#[test]
fn a_mount_after_a_power_cut_does_not_wait_for_its_predecessor() {
    for is_shared in [false, true] {
        assert_within(&format!("shared: {is_shared}"), Duration::from_secs(4), |seed| remount_time(seed, is_shared));
    }
}

#[test]
fn an_original_that_its_clone_has_fenced_resumes() {
    assert_within("its return", Duration::from_secs(10), return_time_beside_clone);
}

/// The bound allows for a split vote, and is shorter than a lease.
#[test]
fn a_silent_leader_stalls_a_writer_only_for_an_election() {
    for lost in [LostServer::ClusterLeader, LostServer::VolumeLeader] {
        assert_within(&format!("{lost:?}"), Duration::from_secs(3), |seed| failover_time(seed, &[lost]));
    }
}

/// The writer does not wait for `NODE_TTL`, after which the leader would evict the node by itself.
#[test]
fn a_silent_storage_node_stalls_a_writer_only_until_it_is_suspected() {
    for lost in [LostServer::BusyPrimary, LostServer::Secondary] {
        assert_within(&format!("{lost:?}"), Duration::from_secs(2), |seed| failover_time(seed, &[lost]));
    }
}

#[test]
fn a_silent_idle_primary_stalls_a_writer_only_until_a_prompted_member_reports_it() {
    assert_within("IdlePrimary", Duration::from_millis(1200), |seed| failover_time(seed, &[LostServer::IdlePrimary]));
}

/// The election, the eviction and the mount's search for the map overlap. A first overwrite takes longest: it needs a
/// commit, and thus the election, before it can find its primary silent.
#[test]
fn a_silent_host_with_the_leader_stalls_a_writer_little_longer_than_an_election() {
    for node in [LostServer::BusyPrimary, LostServer::IdlePrimary, LostServer::Secondary] {
        let time = |seed| failover_time(seed, &[LostServer::ClusterLeader, node]);
        assert_within(&format!("ClusterLeader and {node:?}"), Duration::from_secs(2), time);
    }
}

/// The checks notice if a resumed mount serves a page of its ended session.
#[test]
fn pages_that_outlive_a_session_are_caught() {
    let failure = (0..2).find_map(|seed| run_outage(seed, Some(InjectedBug::PagesOutliveSession)).err());
    let reason = failure.expect("a seed catches the bug").reason;
    assert!(reason.contains("bytes:"), "{reason}");
}

/// One slow member does not set the pace: it is demoted while it is slow and returns afterwards.
#[test]
fn a_slow_member_is_demoted_and_returns() {
    let mut failed = Vec::new();
    for seed in seeds(1, 12) {
        for what in [SlowIn::Disk, SlowIn::Reads, SlowIn::Node] {
            if let Err(failure) = run_with_one_slow(seed, what) {
                failed.push(format!("seed {seed}, slow in {what:?}: {}", failure.reason));
            }
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

/// Servers at two feature levels serve together, roll back and finalize, under a seed's faults.
#[test]
fn a_rolling_upgrade_is_safe_and_reversible() {
    let mut totals = Totals::default();
    // Seeds 2, 4 and 6 begin with the older releases.
    for seed in seeds(6, 10) {
        match run_upgrade(seed, None, 0) {
            Ok(outcome) => totals.add(&outcome.totals),
            Err(failure) => panic!("cargo xtask sim --upgrade --seeds 1 --from {seed}: {}", failure.reason),
        }
    }
    assert!(totals.stats.programs > 0, "no client ran a program");
}

/// A volume with one, two or four replicas keeps every promise under a seed's faults.
#[test]
fn a_volume_with_its_own_number_of_replicas_is_safe() {
    let seeds = if is_long() { 1..=90 } else { 3..=5 };
    let failures = seeds.filter_map(|seed: u64| {
        let replicas = [2, 4, 1][(seed % 3) as usize];
        let failure = holdfast_simulation::run_with_replicas(seed, replicas).err()?;
        Some(format!("seed {seed}, {replicas} replicas: {}", failure.reason))
    });
    assert_eq!(failures.collect::<Vec<_>>(), Vec::<String>::new());
}

/// A rolled-back metadata directory never wins. It does win if the servers skip the history comparison.
#[test]
fn a_rolled_back_metadata_directory_catches_up_and_never_wins() {
    let seeds = seeds(3, 100);
    let run = holdfast_simulation::run_with_rollbacks;
    let failures = seeds.clone().filter_map(|seed| Some(format!("seed {seed}: {}", run(seed, false).err()?.reason)));
    assert_eq!(failures.collect::<Vec<_>>(), Vec::<String>::new());
    assert!(
        seeds.into_iter().any(|seed| run(seed, true).is_err()),
        "the rollbacks lose nothing without the comparison"
    );
}

#[test]
fn a_majority_resumes_after_a_power_cut_unless_it_was_rolled_back() {
    use holdfast_simulation::{Survivors, run_power_cut};
    for seed in seeds(3, 90) {
        let survivors = [Survivors::Current, Survivors::OneLags, Survivors::RolledBack][seed as usize % 3];
        run_power_cut(seed, survivors).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
    }
    let failure = run_power_cut(2, Survivors::RolledBackUnseen).expect_err("only the witnesses prevent the loss");
    // The server has forgotten entries and terms, so either of Raft's guarantees can break first.
    let breaks_raft = ["applied an entry of", "both lead in"].iter().any(|text| failure.reason.contains(text));
    assert!(breaks_raft, "{}", failure.reason);
}

/// Regression: a zombie renews before the leader has swept its leases, and a file that it cached is removed. The leader
/// panicked.
#[test]
fn a_late_zombie_renewal_does_not_panic_the_leader() {
    run(1037, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// Regression: during an unmount, queued appends and the recall of their file waited for each other.
#[test]
fn an_unmount_finishes_the_appends_of_a_recalled_file() {
    run(3339, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// Regression: a newer generation ends a session while the answer to its attach is in flight. The checker must exempt it
/// like any fenced mount, although its mount call has not returned.
#[test]
fn a_session_that_is_superseded_while_it_attaches_counts_as_fenced() {
    run(3358, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// Regression: under a write lease, a seek took an outdated size reservation from the name cache, and the client
/// dropped the size of data that it had synced.
#[test]
fn the_name_cache_does_not_revoke_a_size_reservation() {
    run(159, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// Regression: a member with a damaged block returned to its group just after a scrub, and the run ended before the
/// next one.
#[test]
fn a_run_waits_for_a_scrub_that_includes_a_returned_member() {
    run(3969, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// Regression: a recovered file stayed between two modes, because its last contended write had ended in the same step.
#[test]
fn a_file_follows_its_lease_within_the_step_that_ends_its_old_work() {
    holdfast_simulation::run_life(9_100_100, None, 0).unwrap_or_else(|failure| panic!("{}", failure.reason));
}

/// Four times the mounts cost each one no more, and one mount's start or end costs the same and wakes no other.
#[test]
fn no_work_grows_with_the_other_mounts() {
    let [few, many] = [50, 200].map(|mounts| scale::run(Size { nodes: 6, mounts }, Default::default));
    for (small, large) in [(few.mount_one, many.mount_one), (few.unmount_one, many.unmount_one)] {
        let exact =
            |counts: Counts| [counts.mount_requests, counts.node_requests, counts.server_rows, counts.node_rows];
        assert_eq!((exact(small), large.woken), (exact(large), 0));
        assert!(large.mount_bytes <= small.mount_bytes + 50, "only the numbers are longer: {small:?}, {large:?}");
    }
    let phases = |of: Phases| [of.create, of.mount_all, of.idle, of.failover, of.unmount_all];
    for (small, large) in phases(few).into_iter().zip(phases(many)) {
        assert_at_most_times(4, small, large);
    }
    // In one period, an idle mount renews its session three times and its wait for a newer map once.
    assert_eq!(many.idle.mount_requests, 200 * (3 + 1));
    assert_eq!(many.unmount_last.server_rows, few.unmount_last.server_rows, "the ended sessions are not read");
    // Each mount asks for the free space, and those of one tick share a scan of the nodes.
    assert!(many.mount_all.server_rows - few.mount_all.server_rows <= 150 * 4, "{few}{many}");
    // The health check reads each volume and session once a second.
    assert!(many.idle.server_rows - few.idle.server_rows <= 150 * 10 * PERIOD.as_secs(), "{few}{many}");
}

/// Four times the nodes cost at most four times as much, and a node visits only what a change names.
#[test]
fn work_is_linear_in_the_nodes() {
    let [few, many] = [16, 64].map(|nodes| scale::run(Size { nodes, mounts: 10 }, Default::default));
    assert_eq!(many.groups, 4 * few.groups);
    let phases = |of: Phases| [of.mount_all, of.idle, of.mount_one, of.unmount_one, of.failover, of.unmount_all];
    for (small, large) in phases(few).into_iter().zip(phases(many)) {
        assert_at_most_times(4, small, large);
    }
    assert_eq!([many.mount_one.node_rows, many.unmount_one.node_rows], [63, 63], "one row on each running node");
    let groups_of_a_node = 3 * many.groups as u64 / 64;
    assert!(many.lose_node.node_rows <= 63 * 2 * groups_of_a_node, "{many}");
}

/// Allows a fifth more, for longer numbers and the node that has stopped.
fn assert_at_most_times(factor: u64, small: Counts, large: Counts) {
    let all =
        |of: Counts| [of.mount_requests, of.mount_bytes, of.node_requests, of.node_bytes, of.server_rows, of.node_rows];
    let is_linear = all(small).into_iter().zip(all(large)).all(|(small, large)| 5 * large <= 6 * factor * small);
    assert!(is_linear, "{small:?}\n{large:?}");
}
