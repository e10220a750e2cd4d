//! Applies `fsGroup`: gives a volume's files to a group, so that its members can use them under any user id.
//!
//! The root directory is changed last. If it has the group, everything below it is taken to be done.
//!
//! On a shared volume, earlier groups keep their access through ACLs. Nodes coordinate without a lock: each records its
//! group on the root before it walks the tree, and walks again if another group was recorded meanwhile.

use holdfast_volume::acl::{self, Acl};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, XattrFlags, chownat, fstat, open, openat};
use rustix::io::Errno;
use rustix::process::Gid;
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::fs::Permissions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// New files in a directory get its group.
const SET_GROUP: u32 = 0o2000;
/// The mode bits that a directory gains.
const OF_DIRECTORY: u32 = SET_GROUP | 0o070;
/// The mode bits that a file gains.
const OF_FILE: u32 = 0o060;

/// The root of a shared volume has one attribute for each group: this prefix and the number. Pods cannot see them.
const RECORD: &str = "trusted.holdfast.group.";
/// The kernel's limit for an attribute's value, and for the list of names.
const XATTR_BYTES_MAX: usize = 1 << 16;

/// A pod's `fsGroup`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PodGroup {
    pub(crate) gid: u32,
    /// Pods of other groups may be using the volume.
    pub(crate) shared: bool,
}

/// What one walk gives.
struct Ownership {
    /// The files' new group.
    gid: u32,
    /// The groups that get ACL entries. Empty while the volume has only one.
    named: BTreeSet<u32>,
}

/// Gives everything in a volume to a group. Blocks until all files are done.
///
/// During the walk, a pod may replace a file with a link to a host file. So the walk uses descriptors instead of paths,
/// follows no link, and stays on one file system.
///
/// # Errors
/// When a file cannot be changed; a retry continues the work.
pub(crate) fn give(root: &Path, PodGroup { gid, shared }: PodGroup) -> io::Result<()> {
    let root = open(root, directory(), Mode::empty())?;
    let known = fstat(&root)?;
    let mut groups = if shared { record(&root, &known, gid)? } else { BTreeSet::from([gid]) };
    let list = acl_of(root.as_fd(), acl::ACCESS)?;
    if groups.iter().all(|gid| is_given(&known, *gid) || list.as_ref().is_some_and(|list| list.grants(*gid, 7))) {
        return Ok(());
    }
    loop {
        let named = if groups.len() > 1 { groups.clone() } else { BTreeSet::new() };
        give_below(&root, &fstat(&root)?, &Ownership { gid, named })?;
        if !shared {
            return Ok(());
        }
        let now = recorded(&root)?;
        if now.is_subset(&groups) {
            return Ok(());
        }
        groups.extend(now);
    }
}

/// Records a group, and the one that has the volume now. Returns all recorded groups.
fn record(root: &OwnedFd, known: &Stat, gid: u32) -> io::Result<BTreeSet<u32>> {
    let before = recorded(root)?;
    let present = is_given(known, known.st_gid).then_some(known.st_gid);
    for gid in present.into_iter().chain([gid]).filter(|gid| !before.contains(gid)) {
        rustix::fs::fsetxattr(root, format!("{RECORD}{gid}"), b"", XattrFlags::empty())?;
    }
    let mut groups = recorded(root)?;
    groups.extend(present.into_iter().chain([gid]));
    Ok(groups)
}

fn recorded(root: &OwnedFd) -> io::Result<BTreeSet<u32>> {
    let mut names = vec![0u8; XATTR_BYTES_MAX];
    let length = rustix::fs::flistxattr(root, &mut names[..])?;
    let names = String::from_utf8_lossy(&names[..length]);
    Ok(names.split('\0').filter_map(|name| name.strip_prefix(RECORD)?.parse().ok()).collect())
}

/// Most calls refuse an `O_PATH` descriptor, but its link in `/proc` leads to the same file (proc(5)).
fn link_to(file: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn acl_of(file: BorrowedFd<'_>, which: &[u8]) -> io::Result<Option<Acl>> {
    let mut value = vec![0u8; XATTR_BYTES_MAX];
    match rustix::fs::getxattr(link_to(file), which, &mut value[..]) {
        Ok(length) => Ok(Acl::parse(&value[..length])),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Gives the named groups the group bits of `mode` in one of a file's ACLs. A new ACL starts from `mode`.
fn name_groups(file: BorrowedFd<'_>, which: &[u8], mode: u32, ownership: &Ownership) -> io::Result<()> {
    if ownership.named.is_empty() {
        return Ok(());
    }
    let mode = (mode & 0o777) as u16;
    let before = acl_of(file, which)?;
    let base = before.clone().unwrap_or_else(|| Acl::of_mode(mode));
    let after = ownership.named.iter().fold(base, |list, gid| list.granting(*gid, mode >> 3 & 7));
    if before.as_ref() != Some(&after) {
        rustix::fs::setxattr(link_to(file), which, &after.bytes(), XattrFlags::empty())?;
    }
    Ok(())
}

fn directory() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC
}

fn is_given(directory: &Stat, group: u32) -> bool {
    directory.st_gid == group && directory.st_mode & OF_DIRECTORY == OF_DIRECTORY
}

fn give_below(directory: &OwnedFd, known: &Stat, ownership: &Ownership) -> io::Result<()> {
    // First, so that files that running pods create meanwhile inherit it. It replaces their umask, which may be
    // 077, so it gives others nothing.
    name_groups(directory.as_fd(), acl::DEFAULT, 0o770, ownership)?;
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            match give_entry(directory, entry.file_name(), known, ownership) {
                // A running pod removed it meanwhile.
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle) => {}
                given => given?,
            }
        }
    }
    give_one(directory.as_fd(), known, ownership, OF_DIRECTORY)
}

/// Changes one entry through a descriptor, which keeps naming the same file if the entry is replaced.
fn give_entry(parent: &OwnedFd, name: &CStr, of: &Stat, ownership: &Ownership) -> io::Result<()> {
    let there = openat(parent, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    let known = fstat(&there)?;
    if known.st_dev != of.st_dev {
        return Ok(());
    }
    if FileType::from_raw_mode(known.st_mode) != FileType::Directory {
        return give_one(there.as_fd(), &known, ownership, OF_FILE);
    }
    let below = openat(&there, c".", directory(), Mode::empty())?;
    give_below(&below, &known, ownership)
}

fn give_one(file: BorrowedFd<'_>, known: &Stat, ownership: &Ownership, mode: u32) -> io::Result<()> {
    let wanted = (known.st_mode | mode) & 0o7777;
    // A symbolic link has no mode.
    let is_link = FileType::from_raw_mode(known.st_mode) == FileType::Symlink;
    if !is_link {
        // Before the group changes, so that the previous one never loses its access.
        name_groups(file, acl::ACCESS, wanted, ownership)?;
    }
    if known.st_gid != ownership.gid {
        chownat(file, c"", None, Some(Gid::from_raw(ownership.gid)), AtFlags::EMPTY_PATH)?;
    }
    // Changing the group may have cleared set-id bits.
    if !is_link && (wanted != known.st_mode & 0o7777 || known.st_gid != ownership.gid) {
        std::fs::set_permissions(link_to(file), Permissions::from_mode(wanted))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn the_group_is_applied_recursively_and_to_the_root_last() {
        let root = tempfile::tempdir().expect("a folder");
        let folder = root.path().join("d");
        let file = root.path().join("d/f");
        std::fs::create_dir(&folder).expect("made");
        std::fs::write(&file, "x").expect("written");
        std::os::unix::fs::symlink("/nowhere", root.path().join("l")).expect("linked");
        // Targets of links must stay unchanged, whether files or directories.
        let other = tempfile::tempdir().expect("another folder");
        let outside = other.path().join("f");
        std::fs::write(&outside, "x").expect("written");
        for (at, name) in [(outside.as_path(), "to-file"), (other.path(), "d/to-folder")] {
            std::os::unix::fs::symlink(at, root.path().join(name)).expect("linked");
        }
        for at in [outside.as_path(), other.path()] {
            std::fs::set_permissions(at, Permissions::from_mode(0o700)).expect("changed");
        }
        // Assigning our own group needs no privilege.
        let group = root.path().metadata().expect("there").gid();
        give(root.path(), PodGroup { gid: group, shared: false }).expect("given");
        let mode_of = |path: &Path| path.symlink_metadata().expect("there").mode() & 0o7777;
        assert_eq!((mode_of(&outside), mode_of(other.path())), (0o700, 0o700), "a link was followed");
        let mode = |path: &Path| path.metadata().expect("there").mode() & 0o7777;
        assert_eq!(mode(&folder) & OF_DIRECTORY, OF_DIRECTORY);
        assert_eq!((mode(&file) & OF_FILE, mode(&file) & 0o111), (OF_FILE, 0));
        let is_all_given = || is_given(&rustix::fs::stat(root.path()).expect("there"), group);
        assert!(is_all_given());
        // The root has the group, so nothing below it is examined again.
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).expect("changed");
        give(root.path(), PodGroup { gid: group, shared: false }).expect("given");
        assert_eq!(mode(&file), 0o600);
    }
}
