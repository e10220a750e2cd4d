//! The storage nodes copy large files, and the kernel copies the rest through the mount.

use crate::fsck::fsck;
use anyhow::{Context, Result, ensure};
use holdfast_tests::command::must;
use holdfast_tests::process::field;
use holdfast_tests::{Cluster, Options, can_mount, metrics, until};
use holdfast_types::prng::Prng;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
/// More than one call of the client copies.
const LARGE: usize = (33 << 20) + 1234;

/// The reads, the writes and the copies that a mount's client has served.
fn calls(address: &str) -> Result<[f64; 3]> {
    let page = metrics::get(address, "/metrics")?;
    let count =
        |call| metrics::value(&page, &format!("holdfast_client_operation_seconds_count{{operation=\"{call}\"}}"));
    Ok(["read", "write", "copy"].map(|call| count(call).unwrap_or(0.0)))
}

/// Copies as `cp` does since coreutils 9.0. The standard library uses `copy_file_range` too.
fn copy(directory: &Path, from: &str, to: &str) -> Result<()> {
    let version = must(Command::new("cp").arg("--version"), LIMIT)?;
    if version.starts_with("cp (GNU coreutils) 9.") {
        return must(Command::new("cp").arg(directory.join(from)).arg(directory.join(to)), LIMIT).map(drop);
    }
    std::fs::copy(directory.join(from), directory.join(to))?;
    Ok(())
}

#[test]
fn cp_of_a_large_file_moves_no_data_through_the_mount() -> Result<()> {
    if !can_mount("copies::cp_of_a_large_file_moves_no_data_through_the_mount", &[]) {
        return Ok(());
    }
    // With five nodes, some primaries have no replica of their source.
    let mut cluster = Cluster::start(&Options { metadata: 1, storage: 5, groups: Some(8), ..Options::default() })?;
    let first = cluster.mount()?;
    let here = cluster.mounted(first).path().to_path_buf();
    let address = field(cluster.mounted(first).ready_line(), "telemetry").context("no telemetry")?.to_owned();
    let mut content = vec![0; LARGE];
    Prng::new(1).fill(&mut content);
    std::fs::write(here.join("large"), &content)?;
    std::fs::write(here.join("small"), &content[..100_000])?;

    let before = calls(&address)?;
    copy(&here, "small", "small-copy")?;
    let after = calls(&address)?;
    assert!(after[1] > before[1] && after[2] == 0.0, "a small file is written: {before:?}, then {after:?}");

    let copy_on_nodes = |target: &str| -> Result<()> {
        let before = calls(&address)?;
        copy(&here, "large", target)?;
        let after = calls(&address)?;
        ensure!(after[..2] == before[..2] && after[2] == before[2] + 2.0, "{target}: {before:?}, then {after:?}");
        Ok(())
    };
    copy_on_nodes("alone")?;
    let second = cluster.mount()?;
    let there = cluster.mounted(second).path().to_path_buf();
    // The second host has cached the size of the file that the copy replaces.
    assert_eq!(there.join("small-copy").metadata()?.len(), 100_000);
    // A delegation outlasts a stall of this machine, after which a read lease on the source would have expired.
    let delegated = std::fs::File::options().write(true).open(here.join("large"))?;
    copy_on_nodes("small-copy")?;
    drop(delegated);
    for name in ["alone", "small-copy"] {
        assert!(std::fs::read(there.join(name))? == content, "{name} differs on the second host");
        assert_eq!(there.join(name).metadata()?.blocks(), there.join("large").metadata()?.blocks(), "{name}");
    }
    cluster.mounted(second).unmount()?;
    cluster.mounted(first).unmount()?;
    until("a clean check", LIMIT, || {
        let (report, is_clean) = fsck(&cluster);
        ensure!(is_clean, "{report}");
        Ok(())
    })
}
