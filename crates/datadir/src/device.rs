//! What lies below a directory, as far as the kernel tells: its encryption, and its physical devices.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const BY_NUMBER: &str = "/sys/dev/block";

/// Whether all of an existing path's file system is on dm-crypt.
pub(crate) fn is_on_dm_crypt(path: &Path) -> bool {
    devices(path).is_some_and(|devices| devices.iter().all(|device| exposed(device).is_empty()))
}

/// The directory, or else its nearest ancestor that exists.
pub(crate) fn nearest(directory: &Path) -> PathBuf {
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.into());
    absolute.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or(absolute)
}

/// The mount through which a path is seen.
pub(crate) fn mount_of(path: &Path) -> Option<holdfast_mounts::Mounted> {
    Some(holdfast_mounts::seen_through(&holdfast_mounts::mounted(), &nearest(path))?.0.clone())
}

/// Whether a thief of one device would get both a readable `file` and some of `directory`.
pub(crate) fn is_beside(file: &Path, directory: &Path) -> bool {
    let disks = |path| Some(devices(path)?.iter().flat_map(|device| exposed(device)).collect::<BTreeSet<_>>());
    let number = |path: &Path| path.metadata().ok().map(|found| found.dev());
    match disks(file).zip(disks(directory)) {
        Some((of_file, of_directory)) => !of_file.is_disjoint(&of_directory),
        None => number(file).is_some() && number(file) == number(directory),
    }
}

/// The block devices of a path's file system, in sysfs.
fn devices(path: &Path) -> Option<Vec<PathBuf>> {
    let in_sysfs = |number| {
        let name = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        Path::new(BY_NUMBER).join(name).canonicalize().ok()
    };
    if let Some(device) = in_sysfs(path.metadata().ok()?.dev()) {
        return Some(vec![device]);
    }
    // The device number of btrfs is made up, and its mount names only one of its devices.
    // The units and pods hide /dev, so the device is found by its name.
    let source = mount_of(path).filter(|mount| mount.kind == "btrfs")?.source;
    let name = source.rsplit('/').next()?;
    let is_named = |device: &PathBuf| {
        device.ends_with(name)
            || std::fs::read_to_string(device.join("dm/name")).is_ok_and(|found| found.trim() == name)
    };
    let named = below(Path::new(BY_NUMBER)).into_iter().find(is_named)?;
    let mut members = below(Path::new("/sys/fs/btrfs")).into_iter().map(|each| below(&each.join("devices")));
    members.find(|devices| devices.contains(&named))
}

/// The whole disks on which a block device's data lies without passing dm-crypt.
fn exposed(device: &Path) -> BTreeSet<PathBuf> {
    let uuid = std::fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    // cryptsetup also names its verity and integrity devices `CRYPT-`, and those do not encrypt.
    if ["CRYPT-LUKS", "CRYPT-PLAIN", "CRYPT-BITLK", "CRYPT-TCRYPT"].iter().any(|kind| uuid.starts_with(kind)) {
        return BTreeSet::new();
    }
    if let Some(whole) = device.parent().filter(|_| device.join("partition").exists()) {
        return exposed(whole);
    }
    match below(&device.join("slaves")).as_slice() {
        [] => BTreeSet::from([device.to_owned()]),
        lower => lower.iter().flat_map(|device| exposed(device)).collect(),
    }
}

/// Where the entries of a directory lead.
fn below(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|it| it.path().canonicalize().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_covered_only_if_every_path_to_a_disk_passes_dm_crypt() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        for partition in ["sda/sda1", "sda/sda2", "sdb/sdb1"] {
            std::fs::create_dir_all(at(partition)).unwrap();
            std::fs::write(at(partition).join("partition"), "1").unwrap();
        }
        let mapped = |name: &str, uuid: &str, lower: &[&str]| {
            ["dm", "slaves"].iter().for_each(|part| std::fs::create_dir_all(at(name).join(part)).unwrap());
            std::fs::write(at(name).join("dm/uuid"), uuid).unwrap();
            for (number, device) in lower.iter().enumerate() {
                std::os::unix::fs::symlink(at(device), at(name).join(format!("slaves/{number}"))).unwrap();
            }
            exposed(&at(name))
        };
        assert_eq!(mapped("luks", "CRYPT-LUKS2-1f-luks", &["sda/sda1"]), BTreeSet::new());
        assert_eq!(mapped("on-luks", "LVM-a", &["luks"]), BTreeSet::new());
        assert_eq!(mapped("half", "LVM-b", &["luks", "sdb/sdb1"]), BTreeSet::from([at("sdb")]));
        assert_eq!(mapped("checked", "CRYPT-INTEGRITY-x", &["sda/sda2"]), BTreeSet::from([at("sda")]));
    }
}
