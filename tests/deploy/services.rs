//! The test command installs servers such as Samba on a contributor's machine. None of them may start.

use holdfast_tests::cluster::temporary_folder;
use holdfast_tests::command::{must, repository};
use holdfast_tests::{Janitor, can_mount};
use std::process::Command;
use std::time::Duration;

#[test]
fn the_tests_packages_start_and_enable_no_service() -> anyhow::Result<()> {
    if !can_mount("the_tests_packages_start_and_enable_no_service", &["apt-get", "unshare"]) {
        return Ok(());
    }
    let janitor = Janitor::start()?;
    let folder = temporary_folder("services", None, &janitor)?;
    let mut script = Command::new("unshare");
    script.args(["--mount", "bash"]).arg(repository().join("tests/deploy/services.sh"));
    must(script.arg(folder).arg(repository().join("xtask/apt-install")), Duration::from_secs(300))?;
    Ok(())
}
