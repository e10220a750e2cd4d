//! Runs `tests/hosts`: a seeded operator whose hosts join, leave, move and die, and who only pastes printed advice.

use holdfast_tests::command::{holdfast, repository, run};
use holdfast_tests::report::{long, seed, seed_given};
use holdfast_tests::{can_mount, releases};
use std::process::Command;
use std::time::Duration;

const LIMIT_PER_SEED: Duration = Duration::from_secs(900);

#[test]
fn printed_advice_repairs_the_loss_of_any_host() {
    let programs = ["python3", "setpriv", "unshare", "nsenter", "ip", "nft"];
    if !can_mount("host_operator::printed_advice_repairs_the_loss_of_any_host", &programs) {
        return;
    }
    let (first, seeds) = if long() { (seed(), 40) } else { (seed_given().unwrap_or(1), 1) };
    let mut command = Command::new("python3");
    command.arg("-IB").arg(repository().join("tests/hosts"));
    command.arg("--binary").arg(holdfast().expect("built"));
    command.arg("--out").arg(repository().join("target/hosts"));
    command.args([format!("--seed={first}"), format!("--seeds={seeds}")]);
    if long() {
        command.arg("--jobs=4").arg("--old").arg(releases::previous().program().expect("built"));
    } else {
        command.arg("--events=destroy:1,renumber");
    }
    let said = run(&mut command, LIMIT_PER_SEED * seeds).expect("ends");
    assert!(said.success, "{command:?}\n{}{}", said.stdout, said.stderr);
}
