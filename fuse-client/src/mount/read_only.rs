//! Makes a read-only mount of a writable file system, because the kernel refuses the echoes of `notify` on a read-only one.
//!
//! Invariant: the mount is read-only before it is attached, so its copies in other namespaces are too.

use crate::options::Options;
use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_set_flag, fsconfig_set_string,
};
use std::path::Path;

/// `data` has the options of FUSE, separated by commas. `is_labelled` adds the SELinux labels.
pub(super) fn mount(
    source: &str,
    point: &Path,
    options: &Options,
    data: &str,
    is_labelled: bool,
) -> rustix::io::Result<()> {
    let (kind, subtype) = holdfast_mounts::TYPE.split_once('.').expect("the type has a subtype");
    let context = rustix::mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "subtype", subtype)?;
    fsconfig_set_string(&context, "source", source)?;
    for option in data.split(',') {
        match option.split_once('=') {
            Some((name, value)) => fsconfig_set_string(&context, name, value)?,
            None => fsconfig_set_flag(&context, option)?,
        }
    }
    for (name, label) in options.labels.iter().filter(|_| is_labelled) {
        fsconfig_set_string(&context, name.as_str(), label.trim_matches('"'))?;
    }
    rustix::mount::fsconfig_create(&context)?;
    let mut flags = MountAttrFlags::MOUNT_ATTR_RDONLY;
    flags.set(MountAttrFlags::MOUNT_ATTR_NOSUID, !options.set_id);
    flags.set(MountAttrFlags::MOUNT_ATTR_NODEV, !options.devices);
    flags.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, !options.execute);
    flags.set(MountAttrFlags::MOUNT_ATTR_NOATIME, !options.relatime);
    let mount = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags)?;
    rustix::mount::move_mount(&mount, "", CWD, point, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
}
