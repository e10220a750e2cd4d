//! Runs the test of two sites, `tests/sites`: a seeded operator of backups, standbys, moves and restores.

use holdfast_tests::command::{holdfast, repository, run};
use holdfast_tests::report::{long, seed, seed_given};
use holdfast_tests::{can_mount, releases};
use std::process::Command;
use std::time::Duration;

const LIMIT_PER_SEED: Duration = Duration::from_secs(600);

#[test]
fn recovery_never_destroys_the_last_good_copy() {
    if !can_mount("recovery_never_destroys_the_last_good_copy", &["python3", "setpriv", "ip", "mkfs.ext4"]) {
        return;
    }
    let (first, seeds) = if long() { (seed(), 500) } else { (seed_given().unwrap_or(1), 1) };
    let mut command = Command::new("python3");
    command.arg("-IB").arg(repository().join("tests/sites"));
    command.arg("--binary").arg(holdfast().expect("built"));
    command.arg("--out").arg(repository().join("target/sites"));
    command.args([format!("--seed={first}"), format!("--seeds={seeds}")]);
    if long() {
        command.arg("--jobs=4").arg("--old").arg(releases::previous().program().expect("built"));
    }
    let said = run(&mut command, LIMIT_PER_SEED * seeds).expect("ends");
    assert!(said.success, "{command:?}\n{}{}", said.stdout, said.stderr);
}
