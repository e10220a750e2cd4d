//! A local path as the destination of a copy.
//!
//! Invariants:
//! * The copy is made in a directory that only this user may enter, and gets its name once it is durable.
//! * Nothing is overwritten, and no symbolic link is followed: each name is new, in a directory that the sink has made.

use super::blocking;
use crate::error::{Error, Result};
use crate::format::{Entry, random};
use crate::volume::{Answer, Sink};
use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::acl;
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::{OPEN_WAIT_XATTR, OPEN_XATTR, OWN_OPEN_XATTR, OpenPolicy};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FileType, Mode, RenameFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const ROOT: InodeId = InodeId(0);
const COPY: &str = "copy";
const SET_IDS: u16 = 0o6000;

/// A copy that is being made. Dropping it deletes what has not been published.
pub struct Destination {
    to: PathBuf,
    staging: PathBuf,
    sink: Arc<DirectorySink>,
}

impl Destination {
    /// The name that the copy must get in the sink's root.
    pub fn name() -> FileName {
        FileName::new(COPY.as_bytes()).expect("it is a name")
    }

    pub fn prepare(to: &Path) -> Result<Self> {
        let to: PathBuf = std::path::absolute(to).map_err(unusable(to))?.components().collect();
        if to.symlink_metadata().is_ok() {
            return Err(unusable(&to)(ErrorKind::AlreadyExists.into()));
        }
        let staging = to.with_file_name(format!(".incomplete-restore-{:08x}", u32::from_le_bytes(random())));
        DirBuilder::new().mode(0o700).create(&staging).map_err(unusable(&to))?;
        // The copy must not inherit it. This fails if there is none.
        let _ = rustix::fs::removexattr(&staging, acl::DEFAULT);
        let sink = Arc::new(DirectorySink::default());
        sink.add(Made { path: staging.clone(), file: None, has_owner: true });
        Ok(Self { to, staging, sink })
    }

    pub fn sink(&self) -> Arc<dyn Sink> {
        self.sink.clone()
    }

    /// Gives the copy its name. Returns how many owners and extended attributes could not be set.
    pub fn publish(self) -> Result<u64> {
        self.rename().map_err(unusable(&self.to))?;
        Ok(self.sink.omitted.load(Relaxed))
    }

    fn rename(&self) -> io::Result<()> {
        let copy = self.staging.join(COPY);
        let parent = self.staging.with_file_name("");
        let found = copy.symlink_metadata()?;
        // Only a directory that its user may write can be moved.
        let is_protected = found.is_dir() && found.permissions().mode() & 0o200 == 0;
        let directory = is_protected.then(|| File::open(&copy)).transpose()?;
        if let Some(directory) = &directory {
            directory.set_permissions(Permissions::from_mode(found.permissions().mode() | 0o200))?;
        }
        match rustix::fs::renameat_with(CWD, &copy, CWD, &self.to, RenameFlags::NOREPLACE) {
            // The file system lacks the flag. Only an empty directory can be replaced by another.
            Err(Errno::INVAL | Errno::NOSYS) if found.is_dir() => fs::rename(&copy, &self.to)?,
            Err(Errno::INVAL | Errno::NOSYS) => fs::hard_link(&copy, &self.to)?,
            renamed => renamed?,
        }
        if let Some(directory) = directory {
            directory.set_permissions(found.permissions())?;
        }
        File::open(parent)?.sync_all()
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.staging) {
            tracing::warn!(%error, directory = ?self.staging, "cannot delete the temporary directory");
        }
    }
}

fn unusable(to: &Path) -> impl Fn(io::Error) -> Error + '_ {
    move |error| match error.kind() {
        ErrorKind::AlreadyExists => Error::Invalid(format!("{to:?} exists, and is never overwritten; give a new name")),
        ErrorKind::NotFound => Error::Invalid(format!("cannot create {to:?}; create the directory above it first")),
        _ => Error::Invalid(format!("cannot create {to:?}: {error}")),
    }
}

struct Made {
    path: PathBuf,
    /// For a regular file.
    file: Option<File>,
    has_owner: bool,
}

#[derive(Default)]
struct DirectorySink {
    /// The inodes that are unfinished, or may get further names.
    inodes: Mutex<HashMap<InodeId, Arc<Made>>>,
    count: AtomicU64,
    omitted: AtomicU64,
}

impl DirectorySink {
    fn add(&self, made: Made) -> InodeId {
        let inode = InodeId(ROOT.0 + self.count.fetch_add(1, Relaxed));
        self.inodes.lock().insert(inode, Arc::new(made));
        inode
    }

    fn get(&self, inode: InodeId) -> Arc<Made> {
        Arc::clone(&self.inodes.lock()[&inode])
    }

    fn child(&self, parent: InodeId, name: &FileName) -> PathBuf {
        self.get(parent).path.join(OsStr::from_bytes(name.as_bytes()))
    }
}

/// Whether an owner or an attribute was set. False if this user or this file system cannot.
fn is_set(result: io::Result<()>) -> io::Result<bool> {
    let excuses = [Errno::PERM, Errno::ACCESS, Errno::NOTSUP, Errno::INVAL];
    match result {
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| excuses.contains(&errno)) => Ok(false),
        result => result.map(|()| true),
    }
}

fn create(path: PathBuf, entry: &Entry) -> io::Result<Made> {
    let special = |kind, device: u32| rustix::fs::mknodat(CWD, &path, kind, Mode::RUSR | Mode::WUSR, device.into());
    let mut file = None;
    match &entry.node {
        NewNode::File => file = Some(File::options().write(true).create_new(true).mode(0o600).open(&path)?),
        NewNode::Directory => DirBuilder::new().mode(0o700).create(&path)?,
        NewNode::Symlink(target) => std::os::unix::fs::symlink(OsStr::from_bytes(target), &path)?,
        NewNode::Fifo => special(FileType::Fifo, 0)?,
        NewNode::Socket => special(FileType::Socket, 0)?,
        NewNode::CharDevice(device) => special(FileType::CharacterDevice, *device)?,
        NewNode::BlockDevice(device) => special(FileType::BlockDevice, *device)?,
        NewNode::Written(_) | NewNode::PlainFile => return Err(io::Error::other("no backup holds such an entry")),
    }
    // Now, because it would clear a capability later.
    let has_owner = is_set(std::os::unix::fs::lchown(&path, Some(entry.uid), Some(entry.gid)))?;
    Ok(Made { path, file, has_owner })
}

fn complete(made: &Made, entry: &Entry, atime: Timestamp) -> io::Result<()> {
    let directory = (entry.node == NewNode::Directory).then(|| File::open(&made.path)).transpose()?;
    if let Some(policy) = entry.open {
        set_policy(&made.path, policy)?;
    }
    if !matches!(entry.node, NewNode::Symlink(_)) {
        let mode = if made.has_owner { entry.mode } else { entry.mode & !SET_IDS };
        fs::set_permissions(&made.path, Permissions::from_mode(mode.into()))?;
    }
    let time = |time: Timestamp| Timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() };
    let times = Timestamps { last_access: time(atime), last_modification: time(entry.mtime) };
    rustix::fs::utimensat(CWD, &made.path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    made.file.as_ref().or(directory.as_ref()).map_or(Ok(()), File::sync_all)
}

/// Only a mounted volume knows open policies. Below feature level 5 it adds its rule to a wait that has none, which could
/// lift the guard on shared memory. Such a wait is removed again.
fn set_policy(path: &Path, policy: OpenPolicy) -> io::Result<()> {
    let must_stay_without_rule = policy.own_rule().is_none() && !has_own_rule(path);
    for name in [OPEN_XATTR, OPEN_WAIT_XATTR] {
        if let Some(value) = policy.attribute(name) {
            is_set(rustix::fs::lsetxattr(path, name, value.as_bytes(), XattrFlags::empty()).map_err(Into::into))?;
        }
    }
    if must_stay_without_rule && has_own_rule(path) {
        rustix::fs::lremovexattr(path, OPEN_WAIT_XATTR)?;
    }
    Ok(())
}

fn has_own_rule(path: &Path) -> bool {
    let mut value = [0; 32];
    let length = rustix::fs::lgetxattr(path, OWN_OPEN_XATTR, &mut value[..]).unwrap_or(0);
    OpenPolicy::from_own_attribute(&value[..length]).and_then(OpenPolicy::own_rule).is_some()
}

impl Made {
    fn file(&self) -> io::Result<&File> {
        self.file.as_ref().ok_or_else(|| Errno::BADF.into())
    }
}

impl Sink for DirectorySink {
    fn root(&self) -> InodeId {
        ROOT
    }

    fn make<'a>(&'a self, parent: InodeId, name: &'a FileName, entry: &'a Entry) -> Answer<'a, InodeId> {
        let path = self.child(parent, name);
        let entry = entry.clone();
        async move {
            let made = blocking(move || create(path, &entry)).await?;
            self.omitted.fetch_add((!made.has_owner).into(), Relaxed);
            Ok(self.add(made))
        }
        .boxed()
    }

    fn write(&self, inode: InodeId, offset: u64, data: Bytes) -> Answer<'_, ()> {
        let made = self.get(inode);
        blocking(move || made.file()?.write_all_at(&data, offset))
    }

    fn close(&self, inode: InodeId, extend_to: Option<u64>) -> Answer<'_, ()> {
        let made = self.get(inode);
        blocking(move || extend_to.map_or(Ok(()), |size| made.file()?.set_len(size)))
    }

    fn set_xattr(&self, inode: InodeId, name: Bytes, value: Bytes) -> Answer<'_, ()> {
        let made = self.get(inode);
        let set = move || rustix::fs::lsetxattr(&made.path, &name[..], &value, XattrFlags::empty()).map_err(Into::into);
        async move {
            let is_omitted = !blocking(move || is_set(set())).await?;
            self.omitted.fetch_add(is_omitted.into(), Relaxed);
            Ok(())
        }
        .boxed()
    }

    fn finish<'a>(&'a self, inode: InodeId, entry: &'a Entry, atime: Timestamp) -> Answer<'a, ()> {
        let made = self.get(inode);
        let entry = entry.clone();
        if entry.linked {
            self.inodes.lock().insert(inode, Arc::new(Made { path: made.path.clone(), file: None, ..*made }));
        } else {
            self.inodes.lock().remove(&inode);
        }
        blocking(move || complete(&made, &entry, atime))
    }

    fn link(&self, inode: InodeId, parent: InodeId, name: FileName) -> Answer<'_, ()> {
        let made = self.get(inode);
        let path = self.child(parent, &name);
        blocking(move || fs::hard_link(&made.path, path))
    }
}
