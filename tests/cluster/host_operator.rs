//! Runs `tests/hosts`: a seeded operator whose hosts join, leave, move and die, and who only pastes printed advice.

use holdfast_tests::command::{holdfast, repository, run};
use holdfast_tests::report::{long, seed, seed_given};
use holdfast_tests::{can_mount, releases};
use std::process::Command;
use std::time::Duration;

const LIMIT_PER_SEED: Duration = Duration::from_secs(900);
const PROGRAMS: [&str; 6] = ["python3", "setpriv", "unshare", "nsenter", "ip", "nft"];

fn play(first: u64, seeds: u32, options: &[&str]) {
    let mut command = Command::new("python3");
    command.arg("-IB").arg(repository().join("tests/hosts"));
    command.arg("--binary").arg(holdfast().expect("built"));
    command.arg("--out").arg(repository().join("target/hosts"));
    command.args([format!("--seed={first}"), format!("--seeds={seeds}")]).args(options);
    let said = run(&mut command, LIMIT_PER_SEED * seeds).expect("ends");
    assert!(said.success, "{command:?}\n{}{}", said.stdout, said.stderr);
}

#[test]
fn printed_advice_repairs_the_loss_of_any_host() {
    if !can_mount("host_operator::printed_advice_repairs_the_loss_of_any_host", &PROGRAMS) {
        return;
    }
    if long() {
        let old = releases::previous().program().expect("built");
        play(seed(), 40, &["--jobs=4", &format!("--old={}", old.display())]);
    } else {
        play(seed_given().unwrap_or(1), 1, &["--events=destroy:1,renumber,wrong-key"]);
    }
}

#[test]
fn keys_change_on_two_hosts_and_after_the_loss_of_their_source() {
    if can_mount("host_operator::keys_change_on_two_hosts_and_after_the_loss_of_their_source", &PROGRAMS) {
        // This seed is encrypted from the start.
        play(2, 1, &["--events=lose-source"]);
    }
}

#[test]
fn a_conversion_survives_mishaps() {
    if can_mount("host_operator::a_conversion_survives_mishaps", &PROGRAMS) {
        play(1, 1, &["--events=convert-without-disk,lose-key"]);
        play(1, 1, &["--events=convert-with-mishaps"]);
    }
}
