//! Runs `tests/disk_cache`, which reads through a disk cache whose file system it fills, freezes and searches.

use holdfast_tests::can_mount;
use holdfast_tests::command::{holdfast, repository, run};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(600);

#[test]
fn a_disk_cache_outlives_its_mounts_and_its_faults_cost_only_speed() {
    let name = "disk_cache::a_disk_cache_outlives_its_mounts_and_its_faults_cost_only_speed";
    if !can_mount(name, &["python3", "mkfs.ext4", "losetup", "unshare"]) {
        return;
    }
    let mut command = Command::new("python3");
    command.arg("-IB").arg(repository().join("tests/disk_cache")).arg(holdfast().expect("built"));
    let said = run(&mut command, LIMIT).expect("ends");
    assert!(said.success, "{command:?}\n{}{}", said.stdout, said.stderr);
}
