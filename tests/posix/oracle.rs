//! Runs the oracle in `tests/oracle`, which compares random programs on real mounts with ext4.
//!
//! The default run has fixed seeds and takes about a minute in all. `--long` takes 47 minutes, on fresh seeds.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::{holdfast, repository, run};
use holdfast_tests::report::{long, seed, seed_given};
use holdfast_tests::{can_mount, note};

const LIMIT: Duration = Duration::from_secs(3600);

/// How much a test runs.
struct Extent {
    /// By default: this many programs, from this seed.
    programs: u32,
    first_seed: u64,
    /// With `--long`.
    minutes: u32,
}

const NEEDS: [&str; 3] = ["python3", "mkfs.ext4", "ip"];

fn oracle() -> Command {
    let mut command = Command::new("python3");
    command.arg("-IB").arg(repository().join("tests/oracle"));
    command.arg("--binary").arg(holdfast().expect("built"));
    command.arg("--out").arg(repository().join("target/oracle"));
    command
}

fn compare(name: &str, extent: &Extent, arguments: &[&str]) {
    if !can_mount(name, &NEEDS) {
        return;
    }
    let mut command = oracle();
    command.args(arguments);
    if long() {
        command.args([format!("--seed={}", seed()), format!("--minutes={}", extent.minutes)]);
    } else {
        let first_seed = seed_given().unwrap_or(extent.first_seed);
        command.args([format!("--seed={first_seed}"), format!("--programs={}", extent.programs)]);
    }
    let said = run(&mut command, LIMIT).expect("ends");
    assert!(said.success, "{command:?}\n{}{}", said.stdout, said.stderr);
    note(&format!("{name}: {}", said.stdout.trim_end()));
}

#[test]
fn several_hosts_match_one_ext4() {
    let extent = Extent { programs: 3, first_seed: 1, minutes: 20 };
    compare("oracle::several_hosts_match_one_ext4", &extent, &[]);
}

/// Writes have up to three requests of 1 MiB, or 1,000 segments.
#[test]
fn mappings_rings_splices_and_large_writes_mix_on_mounts_that_see_no_caller() {
    let features = "--with=mappings,rings,transfers,io,append,sizes,descriptors,races,sidecars";
    let arguments = [features, "--without=calls,events,containers", "--hosts=3", "--scale=2500000"];
    let extent = Extent { programs: 2, first_seed: 1, minutes: 3 };
    compare("oracle::mappings_rings_splices_and_large_writes_mix_on_mounts_that_see_no_caller", &extent, &arguments);
}

#[test]
fn snapshots_match_copies_of_ext4_while_workers_are_killed() {
    let arguments = ["--with=snapshots,workers,evictions", "--without=events"];
    let extent = Extent { programs: 3, first_seed: 1, minutes: 3 };
    compare("oracle::snapshots_match_copies_of_ext4_while_workers_are_killed", &extent, &arguments);
}

#[test]
fn disk_caches_change_no_result_although_they_are_damaged() {
    let arguments = ["--with=caches,remounts,snapshots", "--without=events"];
    let extent = Extent { programs: 3, first_seed: 1, minutes: 3 };
    compare("oracle::disk_caches_change_no_result_although_they_are_damaged", &extent, &arguments);
}

#[test]
fn watches_hear_other_hosts_as_on_ext4() {
    let extent = Extent { programs: 3, first_seed: 1, minutes: 2 };
    compare("oracle::watches_hear_other_hosts_as_on_ext4", &extent, &["--watches"]);
}

/// The arguments for programs with little else than jobs.
const JOBS: [&str; 3] = ["--without=events,transfers,handles,rings,sidecars", "--steps=1", "--hosts=2"];

#[test]
fn critical_sections_keep_their_order_while_a_host_is_frozen() {
    let arguments = [&JOBS[..], &["--with=sections,freezes"]].concat();
    let extent = Extent { programs: 1, first_seed: 313, minutes: 3 };
    compare("oracle::critical_sections_keep_their_order_while_a_host_is_frozen", &extent, &arguments);
}

#[test]
fn no_record_is_lost_while_links_are_cut() {
    let arguments = [&JOBS[..], &["--with=records,cuts"]].concat();
    let extent = Extent { programs: 1, first_seed: 105, minutes: 3 };
    compare("oracle::no_record_is_lost_while_links_are_cut", &extent, &arguments);
}

/// `found/` has a host that is replaced. In this seed, a fenced host comes back.
#[test]
fn only_a_replaced_host_stays_out() {
    let arguments = [&JOBS[..], &["--with=successors,freezes,cuts"]].concat();
    let extent = Extent { programs: 1, first_seed: 3, minutes: 3 };
    compare("oracle::only_a_replaced_host_stays_out", &extent, &arguments);
}

#[test]
fn a_crash_leaves_a_state_that_the_host_really_had() {
    let arguments = ["--without=events,transfers,handles,rings,sidecars", "--steps=1", "--with=interruptions"];
    let extent = Extent { programs: 2, first_seed: 4, minutes: 3 };
    compare("oracle::a_crash_leaves_a_state_that_the_host_really_had", &extent, &arguments);
}

#[test]
fn races_that_once_failed_match_ext4() {
    if !can_mount("oracle::races_that_once_failed_match_ext4", &NEEDS) {
        return;
    }
    for program in std::fs::read_dir(repository().join("tests/oracle/found")).expect("listed") {
        let mut command = oracle();
        command
            .arg(if long() { "--programs=3" } else { "--programs=1" })
            .arg("--replay")
            .arg(program.expect("listed").path());
        let said = run(&mut command, LIMIT).expect("ends");
        assert!(said.success, "{command:?}\n{}{}", said.stdout, said.stderr);
    }
}

/// The arguments for long programs with every kind of call, and without failures.
const EVERY_CALL: [&str; 3] = ["--with=calls", "--without=events", "--steps=400"];

#[test]
fn every_call_matches_ext4_on_a_sole_mount() {
    let arguments = [&EVERY_CALL[..], &["--hosts=1", "--options="]].concat();
    let extent = Extent { programs: 1, first_seed: 1, minutes: 1 };
    compare("oracle::every_call_matches_ext4_on_a_sole_mount", &extent, &arguments);
}

#[test]
fn every_call_matches_ext4_with_the_writeback_cache() {
    let arguments = [&EVERY_CALL[..], &["--hosts=1", "--options=writeback_cache"]].concat();
    let extent = Extent { programs: 1, first_seed: 1, minutes: 1 };
    compare("oracle::every_call_matches_ext4_with_the_writeback_cache", &extent, &arguments);
}

#[test]
fn every_call_matches_ext4_on_two_hosts() {
    let arguments = [&EVERY_CALL[..], &["--hosts=2", "--with=rings,signals,containers,sidecars"]].concat();
    let extent = Extent { programs: 1, first_seed: 1, minutes: 2 };
    compare("oracle::every_call_matches_ext4_on_two_hosts", &extent, &arguments);
}

#[test]
fn each_rule_of_the_oracle_is_one_documented_difference() {
    let read = |path: &str| std::fs::read_to_string(repository().join(path)).expect("readable");
    let (rules, page) = (read("tests/oracle/rules.py"), read("docs/design/promises.md"));
    let defined = rules.lines().filter_map(|line| Some(line.strip_prefix("def ")?.split_once('(')?.0));
    let expected: BTreeMap<&str, u32> = defined.filter(|name| !name.starts_with('_')).map(|name| (name, 1)).collect();
    assert!(!expected.is_empty(), "the rules are read");

    let mut rows_by_rule = BTreeMap::new();
    for row in page.lines().filter(|line| line.starts_with('|')) {
        let named: Vec<&str> = row.split('`').filter_map(|span| span.strip_prefix("tests/oracle/rules.py::")).collect();
        assert!(named.len() <= 1, "a row has one rule: {row}");
        for name in named {
            *rows_by_rule.entry(name).or_default() += 1;
        }
    }
    assert_eq!(rows_by_rule, expected, "exactly one row of docs/design/promises.md names each rule");
}
