//! The cluster serves after every distinct start order of 3 metadata servers, 3 storage nodes and a mount. A mount
//! that reads before it learns of an eviction gets no stale data.

use holdfast_simulation::{Start, all_orders, run_in_order, scenario_for};
use holdfast_types::InjectedBug;
use std::time::Duration;

#[test]
fn the_cluster_serves_after_every_start_order() {
    let orders = all_orders();
    assert_eq!(orders.len(), 140);
    let mut failed = Vec::new();
    for (at, order) in orders.iter().enumerate() {
        // Alternate between a gap shorter than one election and a gap longer than any.
        let gap = Duration::from_millis(if at % 2 == 0 { 300 } else { 2000 });
        match run_in_order(at as u64 + 1, order, gap) {
            Ok(outcome) => assert!(outcome.totals.stats.calls > 20, "{order:?}: {} calls", outcome.totals.stats.calls),
            Err(failure) => failed.push(format!("seed {} {order:?}: {}", at + 1, failure.reason)),
        }
    }
    assert!(failed.is_empty(), "{} of 140 orders:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn a_cluster_without_metadata_does_not_serve() {
    // Shows that the test above fails if a process waits forever.
    let order = [Start::Storage, Start::Storage, Start::Storage, Start::Mount];
    assert!(run_in_order(1, &order, Duration::from_millis(300)).is_err());
}

#[test]
fn an_evicted_member_serves_no_stale_read() {
    for bug in [InjectedBug::MemberReadUnconfirmed, InjectedBug::AcknowledgedEpochIgnored] {
        let scenario = scenario_for(bug).expect("a directed scenario");
        for seed in 1..=3 {
            let outcome = scenario(seed, None).unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.reason));
            assert!(outcome.totals.stats.storage.member_reads > 0, "seed {seed} reads only from primaries");
        }
        let failure = (1..=3).find_map(|seed| scenario(seed, Some(bug)).err());
        let reason = failure.unwrap_or_else(|| panic!("{bug:?} is not caught")).reason;
        assert!(reason.contains("bytes:"), "{bug:?}: {reason}");
    }
}
