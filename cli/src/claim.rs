//! The limits of a storage node whose disk is a Kubernetes claim.
//!
//! Some classes, such as `local-path`, make a directory on the node's root disk and ignore the claim's size. The
//! kubelet evicts pods long before that disk is full.
//!
//! Invariant: only a disk that was new when it first had limits gets them unasked, because another may already exceed
//! them. The file `DIRECTORY.limited` records that. It is not in `config.toml`, so that a rollback can read that.

use anyhow::{Context, Result};
use holdfast_config::Size;
use holdfast_storage_server::config::{CAPACITY_MIN, DiskConfig, Reserve};
use std::io::ErrorKind;
use std::path::Path;

/// What the chart says of a claim.
#[derive(Clone, Copy)]
pub struct Claim {
    pub bytes: u64,
    pub reserve: Reserve,
    /// Whether the limits also apply to a disk that is older than they are.
    pub limits_existing: bool,
}

impl Claim {
    /// Limits a disk whose directory is directly in the claim, unless it has limits or a whole file system.
    pub fn limit(self, disk: &mut DiskConfig) -> Result<()> {
        let path = std::path::absolute(&disk.path)?;
        let root = path.parent().context("a disk's directory must be inside its claim")?;
        let is_whole = holdfast_mounts::mounted_at(root).is_some_and(|mounted| mounted.root == Path::new("/"));
        if is_whole || disk.capacity.is_some() || disk.reserve.is_some() {
            return Ok(());
        }
        let about = || format!("cannot use the claim at {}", root.display());
        if !self.limits_existing && !is_limited(&path).with_context(about)? {
            disk.lacks_limits = true;
            return Ok(());
        }
        let space = rustix::fs::statvfs(root).with_context(about)?;
        disk.capacity = self.capacity(space.f_blocks.saturating_mul(space.f_frsize));
        disk.reserve = Some(self.reserve);
        Ok(())
    }

    /// The capacity on a shared file system of `total` bytes. One that is not well below `total` would make the node
    /// take the file system for its own, and keep no reserve.
    fn capacity(self, total: u64) -> Option<Size> {
        let capacity = Size(self.bytes).max(CAPACITY_MIN);
        (capacity.0.saturating_add(capacity.0 / 9) < total).then_some(capacity)
    }
}

/// Whether a disk has had limits from its start. Records that for a new one.
fn is_limited(directory: &Path) -> std::io::Result<bool> {
    let marker = directory.with_extension("limited");
    if marker.try_exists()? {
        return Ok(true);
    }
    let is_new = match std::fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) if error.kind() == ErrorKind::NotFound => true,
        Err(error) => return Err(error),
    };
    if is_new {
        holdfast_durable::replace(&marker, b"")?;
    }
    Ok(is_new)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLAIM: Claim = Claim { bytes: 256 << 20, reserve: Reserve::Percent(20), limits_existing: false };

    fn limits(claim: Claim, path: &Path) -> (Option<Size>, Option<Reserve>, bool) {
        let mut disk = DiskConfig::new(1, path.into(), None);
        claim.limit(&mut disk).expect("usable");
        (disk.capacity, disk.reserve, disk.lacks_limits)
    }

    #[test]
    fn only_a_new_disk_on_a_shared_file_system_is_limited_unasked() {
        let root = tempfile::tempdir().expect("a folder");
        let (new, old) = (root.path().join("data-101"), root.path().join("data"));
        let limited = (Some(Size(CLAIM.bytes)), Some(CLAIM.reserve), false);
        assert_eq!(limits(CLAIM, &new), limited);
        for disk in [&new, &old] {
            std::fs::create_dir_all(disk.join("journal")).expect("made");
        }
        assert_eq!(limits(CLAIM, &new), limited, "at every later start");
        assert_eq!(limits(Claim { limits_existing: true, ..CLAIM }, &old), limited);
        assert_eq!(limits(CLAIM, &old), (None, None, true));
        assert_eq!(limits(CLAIM, Path::new("/proc/data")), (None, None, false), "a whole file system");
        let larger = Claim { bytes: 1 << 60, ..CLAIM };
        assert_eq!(limits(larger, &new), (None, Some(CLAIM.reserve), false), "a root disk smaller than the claim");
    }
}
