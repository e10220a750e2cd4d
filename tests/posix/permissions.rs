//! Privileges, attribute namespaces, listings, holes and access times are as on ext4, on every kind of mount. The
//! checks are in `permissions.py`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::{repository, run};
use holdfast_tests::{Cluster, Options, can_mount};

/// Zeroing each chunk of the 4 TiB that the checks punch takes much longer.
const LIMIT: Duration = Duration::from_secs(180);

fn check(kind: &str, mount: &Path, skipped: &[&str]) {
    let mut command = Command::new("python3");
    command.arg("-I").arg(repository().join("tests/posix/permissions.py")).arg(mount).args(skipped);
    let said = run(&mut command, LIMIT).expect("ends");
    assert!(said.success, "{kind}:\n{}", said.stderr);
}

#[test]
fn privileges_listings_holes_and_times_match_ext4() {
    let name = "permissions::privileges_listings_holes_and_times_match_ext4";
    if !can_mount(name, &["python3"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("cluster");
    // Limits of the kernel's write-back cache (docs/reference/posix.md).
    let limits = ["a_later_write_has_no_earlier_time", "a_read_through_the_writing_descriptor_sets_the_access_time"];
    for (options, skipped) in [("exclusive", &[][..]), ("writeback_cache", &limits)] {
        let mount = cluster.mount_on("client", options).expect("mount");
        check(options, cluster.mounted(mount).path(), skipped);
        cluster.mounted(mount).unmount().expect("unmounts");
    }
    let first = cluster.mount().expect("mount");
    check("alone", cluster.mounted(first).path(), &[]);
    cluster.mount().expect("mount");
    check("beside a second mount", cluster.mounted(first).path(), &[]);
}
