//! The cache's directory: who may have it, and what is in it.
//!
//! Invariants:
//! * Once it is checked, it is used only through its descriptor, so a change of the path leads nowhere else.
//! * Nothing is created or removed outside one subdirectory, so the user may name a directory that has other files.

use holdfast_client_core::disk_cache::Usage;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use std::ffi::CString;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const SUBDIRECTORY: &str = "holdfast-chunks";
pub(crate) const LEDGER: &str = "ledger";
/// The number of subdirectories. With a million entries, listing one takes some tens of milliseconds.
pub(crate) const SHARDS: usize = 256;
/// What an entry takes beyond its blocks: its name in a directory whose blocks are half full.
pub(crate) const NAME_BYTES: u64 = 256;
/// How long a mount's start waits for the cache's disk.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a directory holds no cache.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// It is the wrong place. The text names the remedy.
    #[error("{0}")]
    Refused(String),
    /// Its disk is full, broken or silent, which may pass.
    #[error(transparent)]
    Failed(io::Error),
}

impl From<io::Error> for DirectoryError {
    fn from(error: io::Error) -> Self {
        match Errno::from_io_error(&error) {
            Some(Errno::NOTDIR | Errno::EXIST | Errno::LOOP | Errno::NAMETOOLONG) => {
                Self::Refused(format!("it is not a directory ({error}). Name a directory on a local disk"))
            }
            Some(Errno::ACCESS | Errno::PERM) => {
                Self::Refused(format!("{error}. Name a directory that this user owns or can create"))
            }
            _ => Self::Failed(error),
        }
    }
}

impl From<Errno> for DirectoryError {
    fn from(errno: Errno) -> Self {
        io::Error::from(errno).into()
    }
}

/// The open subdirectory.
#[derive(Debug)]
pub(crate) struct Directory(OwnedFd);

/// A file in a shard.
pub(crate) struct Listed {
    pub shard: usize,
    pub name: CString,
    pub usage: Usage,
}

impl Directory {
    /// Checks the directory, and creates what is missing.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        if let Some(volume) = holdfast_mounts::volume_beneath(path) {
            let reason = format!("it lies in the Holdfast volume {volume:?}. Name a directory on a local disk");
            return Err(DirectoryError::Refused(reason));
        }
        let outer = open_private(path)?;
        // Even a needless mkdir would wait on a frozen file system, which can still be read.
        if rustix::fs::statat(&outer, SUBDIRECTORY, AtFlags::SYMLINK_NOFOLLOW).is_err() {
            match rustix::fs::mkdirat(&outer, SUBDIRECTORY, Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        let inner = open_directory(&outer, SUBDIRECTORY, OFlags::NOFOLLOW)?;
        if check_owner(&inner)?.st_mode & 0o777 != 0o700 {
            rustix::fs::fchmod(&inner, Mode::RWXU)?;
        }
        Ok(Self(inner))
    }

    /// Opens any user's cache without changing it.
    fn find(path: &Path) -> io::Result<Self> {
        Ok(Self(open_directory(open_directory(CWD, path, OFlags::empty())?, SUBDIRECTORY, OFlags::NOFOLLOW)?))
    }

    pub fn is_deleted(&self) -> bool {
        rustix::fs::fstat(self).map_or(true, |found| found.st_nlink == 0)
    }

    /// Opens a file below it. One that is created is for its owner alone.
    pub fn file(&self, name: &str, flags: OFlags) -> rustix::io::Result<File> {
        // A FIFO in the place of a file must not block the thread.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
        rustix::fs::openat(self, name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
    }

    /// The files of a shard.
    pub fn list(&self, shard: usize) -> io::Result<Vec<Listed>> {
        let directory = match self.shard(shard) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(Vec::new()),
            opened => opened?,
        };
        let mut files = Vec::new();
        for entry in Dir::read_from(&directory)? {
            let name = entry?.file_name().to_owned();
            // A file may vanish meanwhile.
            if let Ok(found) = rustix::fs::statat(&directory, &name, AtFlags::SYMLINK_NOFOLLOW)
                && FileType::from_raw_mode(found.st_mode) != FileType::Directory
            {
                files.push(Listed { shard, name, usage: usage_of(&found) });
            }
        }
        Ok(files)
    }

    pub fn remove(&self, file: &Listed) -> io::Result<()> {
        match self.shard(file.shard).and_then(|shard| rustix::fs::unlinkat(shard, &file.name, AtFlags::empty())) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Overwrites a file's data with zeros. Durable on return. A reader then finds a damaged entry, which is a miss.
    pub fn overwrite(&self, file: &Listed) -> io::Result<()> {
        let path = format!("{}/{}", shard_name(file.shard), file.name.to_string_lossy());
        let opened = match self.file(&path, OFlags::WRONLY) {
            // It has vanished, or is no regular file.
            Err(Errno::NOENT | Errno::LOOP | Errno::NXIO) => return Ok(()),
            opened => opened?,
        };
        let mut end = 0;
        loop {
            let start = match rustix::fs::seek(&opened, rustix::fs::SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return opened.sync_data(),
                start => start?,
            };
            end = rustix::fs::seek(&opened, rustix::fs::SeekFrom::Hole(start))?;
            std::os::unix::fs::FileExt::write_all_at(&opened, &vec![0; (end - start) as usize], start)?;
        }
    }

    fn shard(&self, shard: usize) -> rustix::io::Result<OwnedFd> {
        open_directory(self, shard_name(shard), OFlags::NOFOLLOW)
    }
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

pub(crate) fn shard_name(shard: usize) -> String {
    format!("{shard:02x}")
}

/// An entry's modification time is that of its last fill. A hit sets its access time above that, and nothing else does.
pub(crate) fn usage_of(found: &Stat) -> Usage {
    let filled = (found.st_mtime, found.st_mtime_nsec);
    let hit = (found.st_atime, found.st_atime_nsec);
    let (seconds, nanoseconds) = filled.max(hit);
    let used = Duration::from_secs(u64::try_from(seconds).unwrap_or(0)) + Duration::from_nanos(nanoseconds as _);
    let bytes = u64::try_from(found.st_blocks).unwrap_or(0) * 512 + NAME_BYTES;
    Usage { bytes, idle: since_1970().saturating_sub(used), was_hit: hit > filled }
}

pub(crate) fn since_1970() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn open_directory(parent: impl AsFd, name: impl AsRef<Path>, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let flags = flags | OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::openat(parent, name.as_ref(), flags, Mode::empty())
}

/// Opens a directory that only this user can write, and creates it if it is missing.
pub(crate) fn open_private(path: &Path) -> Result<OwnedFd, DirectoryError> {
    if !path.is_dir() {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    }
    let directory = open_directory(CWD, path, OFlags::empty())?;
    if check_owner(&directory)?.st_mode & 0o022 != 0 {
        let reason = "other users can write to it. Run `chmod go-w` on it, or name a directory of its own";
        return Err(DirectoryError::Refused(reason.into()));
    }
    Ok(directory)
}

fn check_owner(directory: &OwnedFd) -> Result<Stat, DirectoryError> {
    let found = rustix::fs::fstat(directory)?;
    if found.st_uid != rustix::process::geteuid().as_raw() {
        let owner = found.st_uid;
        let reason =
            format!("it belongs to user {owner}, who can write to it. Give each user a directory of their own");
        return Err(DirectoryError::Refused(reason));
    }
    Ok(found)
}

/// Checks and creates the cache's directory for a new mount on `point`. Blocks for two seconds at most.
///
/// # Errors
/// [`DirectoryError`]. A mount may go on after `Failed`.
pub fn prepare(path: &Path, point: &Path) -> Result<(), DirectoryError> {
    let (sender, result) = std::sync::mpsc::channel();
    let (path, point) = (path.to_owned(), point.to_owned());
    let check = move || {
        if resolved(&path).starts_with(resolved(&point)) {
            let reason = "it lies in the Holdfast mount that would use it. Name a directory on a local disk";
            return Err(DirectoryError::Refused(reason.into()));
        }
        Directory::open(&path).map(drop)
    };
    std::thread::Builder::new().name("cache-check".into()).spawn(move || sender.send(check()))?;
    let silent = || io::Error::new(io::ErrorKind::TimedOut, "its disk does not answer");
    result.recv_timeout(PREPARE_TIMEOUT).map_err(|_| DirectoryError::Failed(silent()))?
}

/// A path without symbolic links, as far as it exists.
fn resolved(path: &Path) -> PathBuf {
    let through = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors().find_map(through).unwrap_or_else(|| path.into())
}

/// A count of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// Their number.
    pub entries: u64,
    /// Their space on the disk.
    pub bytes: u64,
}

/// Counts the entries of the cache in a directory, by listing them all.
///
/// # Errors
/// What the file system reports: `NotFound` if the directory has no cache.
pub fn measure(path: &Path) -> io::Result<Contents> {
    visit(&Directory::find(path)?, |_| Ok(()))
}

/// Removes the entries of the cache in a directory, and counts them. Mounts may be using it.
///
/// # Errors
/// What the file system reports: `NotFound` if the directory has no cache.
pub fn clear(path: &Path) -> io::Result<Contents> {
    let directory = Directory::find(path)?;
    let removed = visit(&directory, |file| directory.remove(file))?;
    // The next writer counts again. That needs no lock, which a stopped mount might hold.
    match rustix::fs::unlinkat(&directory, LEDGER, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(removed),
        Err(errno) => Err(errno.into()),
    }
}

fn visit(directory: &Directory, each: impl Fn(&Listed) -> io::Result<()>) -> io::Result<Contents> {
    let mut contents = Contents::default();
    for shard in 0..SHARDS {
        for file in directory.list(shard)? {
            each(&file)?;
            contents.entries += 1;
            contents.bytes += file.usage.bytes;
        }
    }
    Ok(contents)
}
