//! Power loss of the whole cluster: synced data survives. A control run that skips syncs must lose data, or the test
//! would prove nothing.

use holdfast_tests::command::{quote, shell};
use holdfast_tests::load::{Load, Report};
use holdfast_tests::report::long;
use holdfast_tests::{Cluster, Options, bound, can_mount, note};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

/// The longest time from the return of power to the first durable write of a new mount.
const SERVES_AFTER_MAX: Duration = Duration::from_secs(10);
/// How many of the latest loads are verified after each cut. All are verified at the end.
const LOOKED_AT: usize = 2;

fn options() -> Options {
    Options { power_loss: true, slices: Some(3), ..Options::default() }
}

fn check(cut: u64, load: usize, report: &Report) {
    let missing = report.missing();
    assert!(missing.is_empty(), "cut {cut}, load {}: lost after an acknowledged sync: {missing:#?}", load + 1);
}

/// Restores power. Returns the time until the cluster was healthy, and the time until the first write.
fn come_back(cluster: &mut Cluster, mount: usize, at: &Path, waits: bool) -> [Duration; 2] {
    let begun = Instant::now();
    cluster.restore_power_of_servers().expect("all servers come back");
    let whole = begun.elapsed();
    if !waits {
        // Fence the dead host, so that the new mount does not wait for its session.
        cluster.admin(&["fence", "--volume", "main"]).expect("given up");
    }
    cluster.mounted(mount).restart().expect("mounted again");
    let mut file = std::fs::File::create(at.join("first")).expect("made");
    file.write_all(b"again").and_then(|()| file.sync_all()).expect("durable");
    [whole, begun.elapsed()]
}

#[test]
fn synced_data_survives_total_power_loss() {
    let name = "synced_data_survives_total_power_loss";
    if !can_mount(name, &["mkfs.ext4", "losetup", "python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&options()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let mut reports = Vec::new();
    let cuts = if long() { 50 } else { 3 };
    for cut in 1..=cuts {
        let load = Load::start(&at, &format!("load-{cut}")).expect("starts");
        load.wait_for(300 + 137 * (cut % 10)).expect("acknowledged");
        cluster.cut_power().expect("cut");
        reports.push(load.stop());
        // In the last round the old mount is not fenced.
        let waits = cut == cuts;
        let [whole, serves] = come_back(&mut cluster, mount, &at, waits);
        if !waits {
            bound::check(&format!("cut {cut}: the first write"), serves, SERVES_AFTER_MAX);
        }
        reports.iter().enumerate().rev().take(LOOKED_AT).for_each(|(load, report)| check(cut, load, report));
        cluster.admin(&["fsck"]).unwrap_or_else(|error| panic!("cut {cut}: {error:#}"));
        let acknowledged = reports[reports.len() - 1].acknowledged();
        let (whole, serves) = (whole.as_secs_f64(), serves.as_secs_f64());
        note(&format!(
            "power cut {cut} of {cuts}: {acknowledged} acknowledged writes all there; whole after {whole:.1} s, written to after {serves:.1} s"
        ));
    }
    reports.iter().enumerate().for_each(|(load, report)| check(cuts, load, report));
}

/// The control run: every fdatasync of the storage nodes is a no-op. The metadata servers still sync, so they notice that
/// the disks have gone back, unless they had not recorded the journals' positions yet. Acknowledged bytes are then missing.
#[test]
fn a_power_cut_with_syncs_skipped_loses_data() {
    let name = "a_power_cut_with_syncs_skipped_loses_data";
    if !can_mount(name, &["mkfs.ext4", "losetup", "python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { skip_sync: true, ..options() }).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    // The nodes' initial files are on their disks; later writes are not.
    let disks = format!("sync -f {}/*/", quote(cluster.folder().join("cluster")));
    shell(&disks, Duration::from_secs(60)).expect("synced");
    let load = Load::start(&at, "load").expect("starts");
    load.wait_for(600).expect("acknowledged");
    cluster.cut_power().expect("cut");
    let report = load.stop();
    if let Err(error) = cluster.restore_power() {
        let findings = cluster.status().expect("a status")["findings"].to_string();
        assert!(findings.contains("returned outdated"), "{error:#}");
        return note("control run without syncs lost data, as it must: the cluster refuses the outdated disks");
    }
    let missing = report.missing();
    assert!(!missing.is_empty(), "nothing was lost although nothing was synced: the power cut does not test syncs");
    note(&format!("control run without syncs lost data, as it must: {} findings, first {}", missing.len(), missing[0]));
}

#[test]
fn a_shut_down_disk_fails_without_client_errors() {
    if !can_mount("a_shut_down_disk_fails_without_client_errors", &["mkfs.ext4", "losetup", "python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&options()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let load = Load::start(cluster.mounted(mount).path(), "load").expect("starts");
    load.wait_for(100).expect("acknowledged");
    cluster.shut_down_disk_of("storage-2").expect("EIO from now on");
    load.wait_for(200).expect("the writers continue");
    holdfast_tests::until("status to name the disk", SERVES_AFTER_MAX, || {
        let notes = cluster.status()?["notes"].to_string();
        if notes.contains("has failed") { Ok(()) } else { anyhow::bail!("{notes}") }
    })
    .expect("it does");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::new(), Vec::new()));
    let node = cluster.server("storage-2").expect("exists");
    assert!(!node.wait_ended(std::time::Duration::from_secs(60)).expect("it has no disk left").success());
    assert!(node.log_tail().contains("all disks have failed"), "{}", node.log_tail());
}
