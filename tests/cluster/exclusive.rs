//! `mount --exclusive`: a volume that only one host may mount.

use holdfast_tests::{Cluster, Options, can_mount};
use std::time::Duration;

/// The error output of a refused mount.
fn refusal(cluster: &mut Cluster, mount: usize) -> String {
    let said = cluster.mounted(mount).restart().expect_err("the mount is refused");
    let status = cluster.mounted(mount).process().wait_ended(Duration::from_secs(60)).expect("it ends");
    assert!(!status.success());
    format!("{said:#}")
}

#[test]
fn an_exclusive_mount_keeps_others_out() {
    if !can_mount("an_exclusive_mount_keeps_others_out", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let [first, second] = [(); 2].map(|()| cluster.prepare_mount().expect("a folder"));
    let [here, there] = [first, second].map(|mount| cluster.mounted(mount).path().to_path_buf());
    cluster.mounted(first).process().add_words(&["--exclusive"]);
    cluster.mounted(first).restart().expect("mounted");

    let refused = refusal(&mut cluster, second);
    assert!(refused.contains("that mount is exclusive") && refused.contains(&*here.to_string_lossy()), "{refused}");
    std::fs::write(here.join("f"), "one").expect("the holder continues");
    cluster.mounted(first).unmount().expect("unmounted");
    cluster.mounted(second).restart().expect("the mount is admitted now");
    assert_eq!(std::fs::read_to_string(there.join("f")).expect("there"), "one");

    let refused = refusal(&mut cluster, first);
    let advice = refused.rsplit_once("`holdfast admin ").and_then(|(_, rest)| rest.split('`').next());
    let advice: Vec<&str> = advice.unwrap_or_else(|| panic!("no advice in {refused}")).split(' ').collect();
    cluster.admin(&advice).expect("the advised command works");
    cluster.mounted(first).restart().expect("and helps");
}
