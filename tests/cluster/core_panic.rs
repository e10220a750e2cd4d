//! A worker whose client core panics is replaced, and loses nothing.

use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, bound, can_inject_faults, until};
use std::io::Write;
use std::time::Duration;

#[test]
fn a_worker_whose_core_panics_is_replaced() {
    if !can_inject_faults("core_panic::a_worker_whose_core_panics_is_replaced", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(1), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let wanted = Wanted { options: "writeback_delay=1m", faults: true, ..Wanted::default() };
    let mount = cluster.prepare_mount_of(&wanted).expect("prepared");
    cluster.fail("mount-1", "[client]\npanic-on-lookup = \"poison\"").expect("planned");
    let mount = cluster.mounted(mount);
    mount.restart().expect("mounted");
    let (at, first) = (mount.path().to_path_buf(), mount.process().worker().expect("a worker"));
    let mut file = std::fs::File::create(at.join("f")).expect("made");
    file.write_all(b"buffered ").expect("written");

    // Each new worker repeats the lookup and panics, until the request is given up.
    let error = std::fs::metadata(at.join("poison")).expect_err("never served");
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    let next =
        until("the next worker", bound::limit(Duration::from_secs(20)), || mount.process().worker()).expect("it runs");
    assert_ne!(next, first);
    let log = mount.process().log();
    assert_eq!(log.matches("exit status: 101").count(), 3, "{log}");

    file.write_all(b"and later").and_then(|()| file.sync_all()).expect("the open file survives");
    drop(file);
    mount.unmount().expect("unmounts");
    mount.restart().expect("mounted again");
    assert_eq!(std::fs::read_to_string(at.join("f")).expect("read"), "buffered and later");
    mount.unmount().expect("unmounts");
}
