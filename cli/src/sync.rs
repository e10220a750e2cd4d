//! `holdfast sync`: makes the writes to this host's mounts durable, for every mount type and kernel version.
//! `holdfast-sync.service` runs it at shutdown.

use anyhow::{Context, Result, ensure};
use holdfast_fuse_client::{FLUSH_DEADLINE, sync_mount};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

/// Syncs the mounts that contain `paths`, or all mounts, concurrently. Fails if a sync fails or takes longer than
/// [`FLUSH_DEADLINE`].
pub fn run(paths: Vec<PathBuf>) -> Result<ExitCode> {
    let (mut waiting, covered) = if paths.is_empty() { writable_mounts() } else { (checked(paths)?, Vec::new()) };
    let (sender, results) = std::sync::mpsc::channel();
    for path in waiting.clone() {
        let sender = sender.clone();
        std::thread::Builder::new().spawn(move || sender.send((sync_mount(&path), path)))?;
    }
    let deadline = Instant::now() + FLUSH_DEADLINE;
    let mut status = ExitCode::SUCCESS;
    for path in covered {
        eprintln!("holdfast: cannot sync the volume on {}: another mount covers it. Unmount that one", path.display());
        status = ExitCode::FAILURE;
    }
    while !waiting.is_empty()
        && let Ok((result, path)) = results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        waiting.remove(&path);
        match result {
            Ok(()) => continue,
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                eprintln!("holdfast: cannot sync through {}: it is read-only. Name a writable mount", path.display());
            }
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                eprintln!("holdfast: cannot sync {}: an older release serves it. Upgrade the mount", path.display());
            }
            Err(error) => eprintln!("holdfast: cannot sync {}: {error}", path.display()),
        }
        status = ExitCode::FAILURE;
    }
    for path in waiting {
        eprintln!("holdfast: {} is not durable after {FLUSH_DEADLINE:?}. Is the cluster up?", path.display());
        status = ExitCode::FAILURE;
    }
    Ok(status)
}

/// Returns one writable mount point per mounted volume, in two lists. The first has the accessible mount points. The
/// second is for volumes whose mount points are all hidden under other mounts.
fn writable_mounts() -> (BTreeSet<PathBuf>, Vec<PathBuf>) {
    let table = holdfast_mounts::mounted();
    let ours = table.iter().rev().filter(|mounted| mounted.is_holdfast() && !mounted.is_read_only());
    let mut visible = BTreeMap::new();
    let mut covered = BTreeMap::new();
    for mounted in ours {
        let points = if holdfast_mounts::is_covered(&table, mounted) { &mut covered } else { &mut visible };
        points.insert(&mounted.device, mounted.point.clone());
    }
    covered.retain(|device, _| !visible.contains_key(device));
    (visible.into_values().collect(), covered.into_values().collect())
}

fn checked(paths: Vec<PathBuf>) -> Result<BTreeSet<PathBuf>> {
    let table = holdfast_mounts::mounted();
    let check = |path: PathBuf| {
        let real = path.canonicalize().with_context(|| format!("cannot find {}", path.display()))?;
        let is_ours = holdfast_mounts::seen_through(&table, &real).is_some_and(|(mounted, _)| mounted.is_holdfast());
        ensure!(is_ours, "{} is not on a Holdfast volume; use sync(1) for other file systems", path.display());
        Ok(real)
    };
    paths.into_iter().map(check).collect()
}
