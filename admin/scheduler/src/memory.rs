//! Bounds the memory of the backup processes, so that the kernel never has to kill the metadata server beside them.

use holdfast_types::VolumeId;
use parking_lot::Mutex;
use procfs_core::process::Status;
use procfs_core::{FromRead, Meminfo};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The memory that all backup processes share.
#[derive(Clone)]
pub struct Budget {
    pub bytes: u64,
    used: Arc<Mutex<BTreeMap<VolumeId, u64>>>,
}

impl Budget {
    /// Without a configured size, half of what the host or the control group has.
    pub fn new(configured: Option<u64>) -> Self {
        let half = || {
            let host = Meminfo::from_file("/proc/meminfo").ok().map(|memory| memory.mem_total);
            let group = group_limit(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup"));
            host.into_iter().chain(group).min().unwrap_or(u64::MAX) / 2
        };
        Self { bytes: configured.unwrap_or_else(half), used: Arc::default() }
    }

    /// Notes what a volume's backup uses now. Returns false if it must end: all use too much, and it uses the most.
    pub fn admits(&self, volume: VolumeId, bytes: u64) -> bool {
        let mut used = self.used.lock();
        used.insert(volume, bytes);
        used.values().sum::<u64>() <= self.bytes || used.values().any(|other| *other > bytes)
    }

    /// A volume's backup has ended.
    pub fn release(&self, volume: VolumeId) {
        self.used.lock().remove(&volume);
    }
}

/// The bytes of this process that the kernel cannot simply drop.
pub fn used_here() -> u64 {
    Status::from_file("/proc/self/status").ok().and_then(|status| status.rssanon).map_or(0, |kib| kib * 1024)
}

/// Asks the kernel to kill this process first if the host runs out of memory, unless the server would die with it.
pub fn become_first_victim() {
    if !is_killed_as_group(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup")) {
        let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    }
}

/// Whether the kernel kills the whole control group with one of its processes, as in a container of Kubernetes.
fn is_killed_as_group(membership: &str, root: &Path) -> bool {
    let own = membership.lines().filter_map(|line| line.strip_prefix("0::/"));
    own.flat_map(|group| Path::new(group).ancestors())
        .any(|group| read(root.join(group).join("memory.oom.group")).trim() == "1")
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The lowest memory limit of the control groups in `membership` and of their ancestors, in either version.
fn group_limit(membership: &str, root: &Path) -> Option<u64> {
    let files = membership.lines().filter_map(|line| match line.split_once(':')?.1.split_once(":/")? {
        ("", group) => Some((root.to_owned(), group, "memory.max")),
        ("memory", group) => Some((root.join("memory"), group, "memory.limit_in_bytes")),
        _ => None,
    });
    let limits = files.flat_map(|(root, group, file)| {
        Path::new(group).ancestors().filter_map(move |group| read(root.join(group).join(file)).trim().parse().ok())
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_backup_ends_when_all_use_too_much() {
        let budget = Budget::new(Some(100));
        let small = VolumeId(1);
        let large = VolumeId(2);
        assert!(budget.admits(large, 70) && budget.admits(small, 30));
        assert!(budget.admits(small, 40) && !budget.admits(large, 70));
        budget.release(large);
        assert!(budget.admits(small, 100));
    }

    #[test]
    fn a_group_dies_together_if_it_or_an_outer_one_says_so() {
        let root = tempfile::tempdir().unwrap();
        for (group, text) in [("pod", "1\n"), ("pod/inner", "0\n"), ("service", "0\n")] {
            std::fs::create_dir(root.path().join(group)).unwrap();
            std::fs::write(root.path().join(group).join("memory.oom.group"), text).unwrap();
        }
        assert!(is_killed_as_group("0::/pod/inner\n", root.path()));
        assert!(is_killed_as_group("0::/\n", &root.path().join("pod")), "a container sees its group as the root");
        assert!(!is_killed_as_group("4:memory:/pod\n0::/service\n", root.path()));
    }

    #[test]
    fn a_limit_of_an_outer_control_group_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in
            [("a/memory.max", "700\n"), ("a/b/memory.max", "max\n"), ("memory/memory.limit_in_bytes", "9")]
        {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let limits =
            ["0::/a/b\n", "0::/\n", "5:cpu:/a\n4:memory:/docker/x\n"].map(|text| group_limit(text, root.path()));
        assert_eq!(limits, [Some(700), None, Some(9)]);
    }
}
