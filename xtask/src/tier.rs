//! The tiers of `cargo xtask test`. The first tier and the rest have no test in common, and together they are `--full`.

/// How much of each suite runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// All unit tests, and tests of each promise and plugin. The profile `first` of `.config/nextest.toml` lists them.
    First,
    /// What [`Tier::Full`] adds to the first tier. CI runs it after that tier.
    Rest,
    /// Every test, and the linters.
    Full,
    /// Every test in its full size and with its time bounds, one at a time.
    Long,
}

/// The tests that only [`Tier::Long`] runs, by the beginning of their names. None is the test of a promise.
const ONLY_LONG: &[&str] = &[
    // They build an earlier release, which takes as long as the whole first tier.
    "rolling_upgrade::",
    "snapshot_groups::a_group_is_one_instant_beside_a_mount_of_the_previous_release",
    "hosts::the_first_host_is_replaced_before_the_upgrade_is_finalized",
    "encryption::the_previous_release_never_takes_an_encrypted_directory_for_blank",
    // It waits out several timeouts.
    "host_operator::a_conversion_survives_mishaps",
    // They are about large sizes.
    "large_directory::a_large_directory_lists_completely_while_it_changes",
    "many_sessions::remote_mounts_return_after_a_pause_with_few_handshakes",
    "many_sessions::status_is_quick_with_a_thousand_volumes_and_sessions",
    "memory::client_memory_does_not_grow_with_file_size",
    "memory::metadata_memory_does_not_grow_with_file_count",
    "shard_capacity::a_shard_serves_generated_tables_and_fails_over",
    "snapshots::a_snapshot_and_a_clone_take_no_longer_for_a_large_volume",
    // They repeat another test of their file with a different server, load or kind of mount.
    "full_disk::an_externally_filled_disk_recovers",
    "full_disk::one_full_storage_disk_only_fails_writes",
    "membership::five_metadata_servers_survive_losing_two_originals",
    "pjdfstest_passes_while_another_mount_reads_the_tree",
    "shards::the_first_of_three_shards_fails_alone",
    "slow::a_disk_with_slow_reads_keeps_its_replicas",
    "slow::a_failed_write_fails_only_its_disk",
    "slow::a_slow_node_does_not_stall_clients",
    "slow_link::an_unused_lock_passes_to_another_host_during_a_copy",
    "slow_link::another_host_sees_removals_during_a_copy",
    "survival::a_database_and_checked_files_survive_worker_kills",
    "tools::no_tool_waits_for_each_file_on_a_sole_mount",
    // They repeat under PostgreSQL what `snapshots` and `standby` check with plain files.
    "databases::each_snapshot_of_a_busy_postgresql_starts_as_a_clone_and_passes_its_checks",
    "standby::postgres_survives_the_loss_of_its_site_and_fails_back",
    // The oracle makes the same calls, and fsx would have to be compiled first.
    "fsx_finds_no_corruption",
];

impl Tier {
    /// The tier that a flag of the command line selects.
    pub fn of_flag(flag: &str) -> Option<Self> {
        match flag {
            "--quick" => Some(Self::First),
            "--rest" => Some(Self::Rest),
            "--full" => Some(Self::Full),
            "--long" => Some(Self::Long),
            _ => None,
        }
    }

    /// Whether it includes the first tier.
    pub fn has_first(self) -> bool {
        self != Self::Rest
    }

    /// Whether it includes what `--full` adds to the first tier.
    pub fn has_rest(self) -> bool {
        self != Self::First
    }

    /// Its profile in `.config/nextest.toml`.
    pub fn profile(self) -> &'static str {
        match self {
            Self::First | Self::Rest => "first",
            Self::Full => "default",
            Self::Long => "long",
        }
    }

    /// Its tests in nextest's filter language, where `default()` stands for the list in its profile.
    pub fn filter(self) -> String {
        let only_long = ONLY_LONG.join("|");
        match self {
            Self::First => "default()".to_owned(),
            Self::Rest => format!("all() - test(/^({only_long})/) - default()"),
            Self::Full => format!("all() - test(/^({only_long})/)"),
            Self::Long => "all()".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn each_test_that_is_left_to_long_exists_and_is_not_that_of_a_promise() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap_or_default();
        let promises = read("docs/design/promises.md");
        for name in ONLY_LONG {
            let (module, test) = name.split_once("::").unwrap_or(("main", name));
            let has_it = |suite: &&str| read(&format!("tests/{suite}/{module}.rs")).contains(&format!("fn {test}"));
            assert!(["applications", "cluster", "deploy", "posix"].iter().any(has_it), "{name} does not exist");
            assert!(!promises.contains(&format!("/{module}.rs::{test}")), "{name} is the test of a promise");
        }
    }
}
