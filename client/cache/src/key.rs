//! The key of an encrypted cluster's entries, and their cipher.
//!
//! The mounts of one user share a random key in a memory file system. So a host needs no disk key and no support from the
//! cache's file system, and a disk that leaves the host is unreadable. After a reboot, the cache starts empty.
//!
//! Blocks are encrypted with AES-256-CTR, under a key that is derived from the entry's name and stamp. Those name one content,
//! so a key stream is not used for two. The storage node's checksums detect damage, as they do for a plain entry.

use crate::directory::open_private;
use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::hmac;
use holdfast_wire::stamp::Stamp;
use rustix::fs::{FlockOperation, Mode, OFlags};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The environment variable that names the first directory to try for the key.
pub const KEY_DIRECTORY_VARIABLE: &str = "HOLDFAST_DISK_CACHE_KEY_DIR";

const KEY_BYTES: usize = 32;
const AES_BLOCK_BYTES: u32 = 16;
/// The magic numbers of tmpfs and ramfs.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// A secret that does not show itself.
pub(crate) struct Key {
    secret: hmac::Key,
    /// Names it, and reveals nothing of it.
    pub id: String,
}

impl Key {
    /// This user's key, which the first caller after a boot makes. Without a place for it, it lasts as long as the process.
    pub fn of_this_boot() -> Self {
        let mut secret = [0; KEY_BYTES];
        aws_lc_rs::rand::fill(&mut secret).expect("the system has random numbers");
        let nowhere = || io::Error::other("neither /run, $XDG_RUNTIME_DIR nor /dev/shm is a usable tmpfs");
        let shared = key_directory().ok_or_else(nowhere).and_then(|directory| share(&directory, secret));
        Self::new(&shared.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot keep the disk cache's key, so no other mount can use this one's entries");
            secret
        }))
    }

    pub fn new(secret: &[u8; KEY_BYTES]) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let id = *hmac::sign(&secret, b"id").as_ref().first_chunk().expect("a digest has 32 bytes");
        Self { secret, id: format!("{:016x}", u64::from_be_bytes(id)) }
    }

    /// Encrypts or decrypts the blocks of an entry that begin at `offset` of its chunk.
    pub fn apply(&self, name: &str, stamp: Stamp, offset: u32, bytes: &mut [u8]) {
        assert!(offset.is_multiple_of(AES_BLOCK_BYTES), "entries are read and written in blocks");
        let derived =
            hmac::sign(&self.secret, &[name.as_bytes(), b"/", &holdfast_wire::codec::encode(&stamp)].concat());
        let counter = EncryptionContext::Iv128(u128::from(offset / AES_BLOCK_BYTES).to_be_bytes().into());
        UnboundCipherKey::new(&AES_256, derived.as_ref())
            .and_then(EncryptingKey::ctr)
            .and_then(|key| key.less_safe_encrypt(bytes, counter))
            .expect("the key and the counter have the cipher's sizes");
    }
}

/// The directory in memory where this user's mounts keep the key. It is created if it is missing.
pub fn key_directory() -> Option<PathBuf> {
    let user = rustix::process::geteuid();
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let usual = match user.is_root() {
        true => Some("/run/holdfast/cache".into()),
        false => variable("XDG_RUNTIME_DIR").map(|directory| directory.join("holdfast-cache")),
    };
    let last = format!("/dev/shm/holdfast-cache-{}", user.as_raw()).into();
    let mut candidates = [variable(KEY_DIRECTORY_VARIABLE), usual, Some(last)].into_iter().flatten();
    candidates.find(|path| is_in_memory(path) && open_private(path).is_ok())
}

fn is_in_memory(path: &Path) -> bool {
    let nearest = path.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    nearest.is_some_and(|found| MEMORY_FILE_SYSTEMS.contains(&(found.f_type as u32)))
}

/// The key in a directory. It is `proposed` if there was none.
fn share(directory: &Path, proposed: [u8; KEY_BYTES]) -> io::Result<[u8; KEY_BYTES]> {
    let directory = open_private(directory).map_err(io::Error::other)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(directory, "key", flags, Mode::RUSR | Mode::WUSR)?);
    rustix::fs::flock(&file, FlockOperation::LockExclusive)?;
    let mut found = [0; KEY_BYTES];
    match file.read_exact_at(&mut found, 0) {
        Ok(()) => Ok(found),
        Err(_) => file.write_all_at(&proposed, 0).map(|()| proposed),
    }
}
