//! The kernel's calls for fscrypt policies of version 2 (Linux 5.4). They need no privilege.
//!
//! A key belongs to a file system, and stays until it is removed or that is unmounted. Meanwhile the files' modes alone decide who may
//! read them.

#![allow(unsafe_code, reason = "no crate in use wraps these ioctls")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The size of a key: AES-256-XTS takes two of 32 bytes.
pub const KEY_BYTES: usize = 64;

// From <linux/fscrypt.h>. The sizes in these numbers are historical, and differ from those of the arguments.
const SET_POLICY: u32 = 0x800c_6613;
const GET_POLICY_EX: u32 = 0xc009_6616;
const ADD_KEY: u32 = 0xc050_6617;
const REMOVE_KEY: u32 = 0xc040_6618;
const REMOVE_KEY_ALL_USERS: u32 = 0xc040_6619;
const GET_KEY_STATUS: u32 = 0xc080_661a;
const KEY_SPEC_IDENTIFIER: u32 = 2;
const KEY_STATUS_PRESENT: u32 = 2;
/// Version 2, AES-256-XTS for contents, AES-256-CTS for names, and names padded to 32 bytes.
const POLICY_HEAD: [u8; 8] = [2, 1, 4, 3, 0, 0, 0, 0];

/// The kernel's name for a key, which it derives from the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId([u8; 16]);

/// What a directory's file system says about its encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The file system or the kernel cannot encrypt.
    Unsupported,
    /// The directory is not encrypted.
    Absent,
    /// It is encrypted with this key. A policy of version 1 names none in this way.
    Key(KeyId),
}

/// The policy of a directory.
///
/// # Errors
/// What the file system reports.
pub fn policy(directory: &Path) -> io::Result<Policy> {
    // struct fscrypt_get_policy_ex_arg: the size of the policy, then the policy.
    let mut argument = Argument::default();
    argument.0[..8].copy_from_slice(&24u64.to_ne_bytes());
    match call(&File::open(directory)?, GET_POLICY_EX, &mut argument) {
        Ok(()) => Ok(Policy::Key(argument.key_id(16))),
        Err(error) => match error.raw_os_error() {
            Some(libc::ENODATA) => Ok(Policy::Absent),
            Some(libc::EOPNOTSUPP | libc::ENOTTY | libc::ENOSYS | libc::EINVAL) => Ok(Policy::Unsupported),
            _ => Err(error),
        },
    }
}

/// Gives a key to the file system of `directory`, which unlocks all that it encrypts. It can be repeated.
///
/// # Errors
/// What the kernel reports.
pub fn add_key(directory: &Path, key: &[u8; KEY_BYTES]) -> io::Result<KeyId> {
    // struct fscrypt_add_key_arg: a specifier of 40 bytes, the key's size, 36 bytes of zeros, then the key.
    let mut argument = Argument::default();
    argument.0[..4].copy_from_slice(&KEY_SPEC_IDENTIFIER.to_ne_bytes());
    argument.0[40..44].copy_from_slice(&(KEY_BYTES as u32).to_ne_bytes());
    argument.0[80..].copy_from_slice(key);
    match call(&File::open(directory)?, ADD_KEY, &mut argument) {
        Ok(()) => Ok(argument.key_id(8)),
        // The kernel's own words would point to the disk.
        Err(error) if error.raw_os_error() == Some(libc::EDQUOT) => Err(io::Error::other(
            "this user's quota of kernel keys is used up. The key of a directory that was deleted by hand stays until its \
             file system is unmounted. Unmount that, or raise the sysctls kernel.keys.maxkeys and kernel.keys.maxbytes",
        )),
        Err(error) => Err(error),
    }
}

/// Takes a key from the file system of `directory`, which frees its quota. Root takes it from all users who have added it.
///
/// # Errors
/// What the kernel reports, also if it lacks the key.
pub fn remove_key(directory: &Path, key: KeyId) -> io::Result<()> {
    // struct fscrypt_remove_key_arg: a specifier, then the status.
    let mut argument = Argument::of_key(key);
    let directory = File::open(directory)?;
    call(&directory, REMOVE_KEY_ALL_USERS, &mut argument).or_else(|_| call(&directory, REMOVE_KEY, &mut argument))
}

/// Makes an empty directory encrypt all that is created in it, with a key that this user has added.
///
/// # Errors
/// What the kernel reports.
pub fn set_policy(directory: &Path, key: KeyId) -> io::Result<()> {
    // struct fscrypt_policy_v2
    let mut argument = Argument::default();
    argument.0[..8].copy_from_slice(&POLICY_HEAD);
    argument.0[8..24].copy_from_slice(&key.0);
    call(&File::open(directory)?, SET_POLICY, &mut argument)
}

/// Whether the file system of `directory` has a key.
///
/// # Errors
/// What the kernel reports.
pub fn has_key(directory: &Path, key: KeyId) -> io::Result<bool> {
    // struct fscrypt_get_key_status_arg: a specifier, 24 bytes of zeros, then the status.
    let mut argument = Argument::of_key(key);
    call(&File::open(directory)?, GET_KEY_STATUS, &mut argument)?;
    Ok(argument.0[64..68] == KEY_STATUS_PRESENT.to_ne_bytes())
}

/// Room for the largest argument, that of `ADD_KEY`.
#[repr(align(8))]
struct Argument([u8; 80 + KEY_BYTES]);

impl Default for Argument {
    fn default() -> Self {
        Self([0; 80 + KEY_BYTES])
    }
}

impl Argument {
    /// One that begins with the specifier of a key.
    fn of_key(key: KeyId) -> Self {
        let mut argument = Self::default();
        argument.0[..4].copy_from_slice(&KEY_SPEC_IDENTIFIER.to_ne_bytes());
        argument.0[8..24].copy_from_slice(&key.0);
        argument
    }

    fn key_id(&self, at: usize) -> KeyId {
        KeyId(self.0[at..at + 16].try_into().expect("sixteen bytes"))
    }
}

fn call(directory: &File, request: u32, argument: &mut Argument) -> io::Result<()> {
    // SAFETY: the descriptor is open. None of this module's requests reads or writes more than an `Argument` holds, and
    // their structures contain no pointer.
    let result = unsafe { libc::ioctl(directory.as_raw_fd(), request as _, argument.0.as_mut_ptr()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
