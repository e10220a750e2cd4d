//! Reads the id mappings of idmapped mounts with `listmount(2)` and `statmount(2)`, which `rustix` does not offer.
//!
//! The kernel reports mappings since Linux 6.15. None of these calls sends a request to the mount.

#![allow(unsafe_code)]

use rustix::fd::AsRawFd;
use rustix::fs::Dev;
use std::fs::File;

const SYS_STATMOUNT: libc::c_long = 457;
const SYS_LISTMOUNT: libc::c_long = 458;
const NS_GET_MNTNS_ID: libc::Ioctl = 0x8008_b705_u32 as libc::Ioctl;
const LSMT_ROOT: u64 = u64::MAX;
/// `STATMOUNT_SB_BASIC`, `STATMOUNT_MNT_UIDMAP` and `STATMOUNT_MNT_GIDMAP`.
const WANTED: u64 = 0x1 | 0x2000 | 0x4000;
/// Offsets in `struct statmount`: the device number, each mapping's count and position, and the strings.
const AT_DEVICE: usize = 16;
const AT_USERS: usize = 152;
const AT_GROUPS: usize = 160;
const AT_STRINGS: usize = 512;
/// Enough for the kernel's limit of 340 ranges in each mapping.
const REPLY_BYTES: usize = 32 << 10;
/// Mounts listed by one call.
const PAGE: usize = 256;

/// `struct mnt_id_req` of `linux/mount.h`.
#[repr(C)]
struct MountRequest {
    size: u32,
    spare: u32,
    mount: u64,
    parameter: u64,
    namespace: u64,
}

impl MountRequest {
    fn new(namespace: u64, mount: u64, parameter: u64) -> Self {
        Self { size: size_of::<Self>() as u32, spare: 0, mount, parameter, namespace }
    }
}

/// A mount's mappings of users and of groups, each in the format of `/proc/PID/uid_map`. Empty if it is not idmapped.
pub type Mappings = [String; 2];

/// The mappings of a device's mounts in a mount namespace. `None` or empty if the kernel does not tell.
pub fn of_mounts(namespace: &File, device: Dev) -> Option<Vec<Mappings>> {
    let namespace = id_of(namespace)?;
    let mut found = Vec::new();
    let mut after = 0;
    let mut reply = vec![0; REPLY_BYTES];
    loop {
        let request = MountRequest::new(namespace, LSMT_ROOT, after);
        let mut mounts = [0u64; PAGE];
        // SAFETY: the call reads a `mnt_id_req` and writes at most `PAGE` ids; both outlive it.
        let count = unsafe { libc::syscall(SYS_LISTMOUNT, &raw const request, mounts.as_mut_ptr(), PAGE, 0) };
        let mounts = &mounts[..usize::try_from(count).unwrap_or(0)];
        let Some(last) = mounts.last() else { return Some(found) };
        after = *last;
        found.extend(mounts.iter().filter_map(|mount| of_mount(namespace, *mount, device, &mut reply)));
    }
}

fn id_of(namespace: &File) -> Option<u64> {
    let mut id = 0u64;
    // SAFETY: the request writes one `u64`, and `id` outlives the call.
    (unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_MNTNS_ID, &raw mut id) } == 0).then_some(id)
}

fn of_mount(namespace: u64, mount: u64, device: Dev, reply: &mut [u8]) -> Option<Mappings> {
    let request = MountRequest::new(namespace, mount, WANTED);
    // SAFETY: the call reads a `mnt_id_req` and writes at most `reply.len()` bytes; both outlive it.
    if unsafe { libc::syscall(SYS_STATMOUNT, &raw const request, reply.as_mut_ptr(), reply.len(), 0) } != 0 {
        return None;
    }
    let field = |at: usize| u32::from_ne_bytes([reply[at], reply[at + 1], reply[at + 2], reply[at + 3]]);
    let mapping = |at: usize| {
        let strings = reply.get(AT_STRINGS + field(at + 4) as usize..).unwrap_or_default();
        let ranges = strings.split(|byte| *byte == 0).take(field(at) as usize);
        ranges.map(String::from_utf8_lossy).collect::<Vec<_>>().join("\n")
    };
    (rustix::fs::makedev(field(AT_DEVICE), field(AT_DEVICE + 4)) == device).then(|| [AT_USERS, AT_GROUPS].map(mapping))
}
