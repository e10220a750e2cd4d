//! Small files travel to and from storage, and are purged, several to a call.

use crate::fsck::fsck;
use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, can_mount, metrics, until};
use std::fs::File;
use std::io::Write;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const FILES: usize = 300;

fn content(number: usize) -> Vec<u8> {
    format!("file {number}\n").repeat(1 + 3 * number).into_bytes()
}

/// The envelopes that the storage nodes have received, and the requests in them.
fn enveloped(cluster: &Cluster) -> Result<(f64, f64)> {
    let (mut envelopes, mut requests) = (0.0, 0.0);
    for node in ["storage-1", "storage-2", "storage-3"] {
        let page = metrics::get(&metrics::address(cluster.folder(), node)?, "/metrics")?;
        envelopes += metrics::value(&page, "holdfast_storage_envelopes_total")?;
        requests += metrics::value(&page, "holdfast_storage_enveloped_requests_total")?;
    }
    Ok((envelopes, requests))
}

#[test]
fn small_files_are_written_and_purged_in_envelopes() -> Result<()> {
    if !can_mount("small_files::small_files_are_written_and_purged_in_envelopes", &[]) {
        return Ok(());
    }
    let mut cluster = Cluster::start(&Options { metadata: 1, groups: Some(4), ..Options::default() })?;
    let mount = cluster.mount()?;
    let at = cluster.mounted(mount).path().to_path_buf();
    (0..FILES).try_for_each(|number| std::fs::write(at.join(number.to_string()), vec![0; content(number).len()]))?;
    cluster.mounted(mount).unmount()?;
    let before = enveloped(&cluster)?;

    // Overwrites stay in the buffer until a removal needs them. Only those of open files may leave together: closed files
    // are stored in their order.
    let mount = cluster.mount_on("client", "writeback_delay=120")?;
    let at = cluster.mounted(mount).path().to_path_buf();
    File::create(at.join("removed"))?.sync_all()?;
    let open = |number: usize| File::options().write(true).open(at.join(number.to_string()));
    let mut files = (0..FILES).map(open).collect::<Result<Vec<_>, _>>()?;
    for (number, file) in files.iter_mut().enumerate() {
        file.write_all(&content(number))?;
    }
    std::fs::remove_file(at.join("removed"))?;
    File::open(&at)?.sync_all()?;
    drop(files);
    cluster.mounted(mount).unmount()?;
    let written = enveloped(&cluster)?;
    let (envelopes, writes) = (written.0 - before.0, written.1 - before.1);
    assert!(writes >= 100.0 && writes >= 4.0 * envelopes, "{writes} writes in {envelopes} envelopes");
    assert_eq!(fsck(&cluster).0["chunks"], FILES);

    let mount = cluster.mount()?;
    let at = cluster.mounted(mount).path().to_path_buf();
    for number in 0..FILES {
        assert!(std::fs::read(at.join(number.to_string()))? == content(number), "file {number}");
    }
    let read = enveloped(&cluster)?;
    let (envelopes, reads) = (read.0 - written.0, read.1 - written.1);
    assert!(reads >= 100.0 && reads >= 4.0 * envelopes, "{reads} reads in {envelopes} envelopes");
    (0..FILES).try_for_each(|number| std::fs::remove_file(at.join(number.to_string())))?;
    File::open(&at)?.sync_all()?;
    until("the chunks to be deleted", LIMIT, || {
        let (report, is_clean) = fsck(&cluster);
        ensure!(is_clean && report["chunks"] == 0, "{report}");
        Ok(())
    })?;
    let purges = enveloped(&cluster)?.1 - read.1;
    assert!(purges >= 100.0, "{purges} purges came in envelopes");
    cluster.mounted(mount).unmount()
}
