//! Files that programs on two hosts write at once, through calls and mappings. The checks are in `file_turns.py`.

use std::process::Command;

use holdfast_tests::command::repository;
use holdfast_tests::{Cluster, Options, Told, can_mount};

const CHECKS: [&str; 16] = [
    "a_mapped_page_erases_no_other_hosts_write",
    "a_mapped_page_erases_no_direct_write",
    "direct_overwrites_of_both_hosts_are_read_at_once",
    "hosts_that_store_into_one_page_lose_nothing",
    "long_appends_stay_whole",
    "long_overwrites_stay_whole",
    "a_flagged_append_follows_another_hosts_truncation",
    "a_write_can_opt_out_of_its_descriptors_append_flag",
    "a_truncation_after_a_failed_write_takes_effect",
    "a_write_from_a_mapping_of_the_same_file_ends",
    "each_host_reads_what_the_other_wrote_last",
    "a_copy_of_a_file_that_is_being_rewritten_has_no_zeros",
    "sqlite_in_wal_mode_commits_on_both_hosts_at_once",
    "a_host_that_waits_for_a_page_still_gives_up_its_turn",
    "hosts_that_wait_for_each_others_pages_go_on",
    "io_uring_advances_the_position",
];

/// Runs all checks on two mounts that `wrapper` starts.
fn run_checks(wrapper: &[&str]) {
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("cluster");
    let paths = [(); 2].map(|()| {
        let number = cluster.prepare_mount().expect("prepared");
        let mount = cluster.mounted(number);
        mount.process().run_through(wrapper);
        mount.restart().expect("mounted");
        mount.path().to_path_buf()
    });
    let script = repository().join("tests/cluster/file_turns.py");
    let mut checks = Told::start(Command::new("python3").arg("-IB").arg(script).args(paths));
    for check in CHECKS {
        assert_eq!(checks.ask(check), "passed", "{check}");
    }
}

#[test]
fn hosts_take_turns_at_a_file() {
    if can_mount("file_turns::hosts_take_turns_at_a_file", &["python3"]) {
        run_checks(&["env"]);
    }
}

#[test]
fn turns_need_no_look_at_the_callers() {
    if can_mount("file_turns::turns_need_no_look_at_the_callers", &["python3", "setpriv"]) {
        run_checks(&["setpriv", "--bounding-set", "-sys_ptrace"]);
    }
}
