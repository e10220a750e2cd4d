//! A local directory as a source. It follows no symbolic link below its top.
//!
//! Invariant: data comes from the inode that was listed, and only while its size and modification time are as listed.

use super::blocking;
use crate::error::{Error, Result};
use crate::scratch::{Log, Map, Spool};
use crate::volume::{Answer, Source, SourceFile, Stat, Visitor, ready};
use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::acl;
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::OpenPolicy;
use rustix::fs::{FileType, Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::{File, Metadata, ReadDir};
use std::io;
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The entries that are read in one step.
const PAGE: usize = 1000;
/// The attributes that a volume can store. The others belong to the file system that has them.
const XATTR_PREFIXES: [&[u8]; 5] = [b"user.", b"trusted.", b"security.", acl::ACCESS, acl::DEFAULT];

/// An inode as it was listed.
#[derive(Serialize, Deserialize)]
struct Listed {
    path: Vec<u8>,
    state: State,
}

/// The attributes that show whether a file was changed or replaced.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct State {
    device: u64,
    inode: u64,
    size: u64,
    mtime_seconds: i64,
    mtime_nanos: i64,
}

fn state(found: &Metadata) -> State {
    State {
        device: found.dev(),
        inode: found.ino(),
        size: found.len(),
        mtime_seconds: found.mtime(),
        mtime_nanos: found.mtime_nsec(),
    }
}

fn changed() -> io::Error {
    io::Error::other("it has changed meanwhile; stop the programs that write there, and try again")
}

pub struct DirectorySource {
    root: Stat,
    inodes: Inodes,
}

/// An inode's id is its position in `listed`.
#[derive(Default)]
struct Inodes {
    listed: Log<Listed>,
    /// The ids of those with several names, by device and number.
    linked: Map<16>,
}

impl Inodes {
    fn add(&self, path: PathBuf, found: &Metadata) -> io::Result<Stat> {
        let kind = match FileType::from_raw_mode(found.mode()) {
            FileType::RegularFile => FileKind::File,
            FileType::Directory => FileKind::Directory,
            FileType::Symlink => FileKind::Symlink,
            FileType::Fifo => FileKind::Fifo,
            FileType::Socket => FileKind::Socket,
            FileType::CharacterDevice => FileKind::CharDevice,
            FileType::BlockDevice => FileKind::BlockDevice,
            FileType::Unknown => return Err(io::Error::other(format!("{path:?} has an unknown type"))),
        };
        let mut id = self.listed.push(&Listed { path: path.into_os_string().into_vec(), state: state(found) });
        if found.nlink() > 1 && kind != FileKind::Directory {
            let key = (u128::from(found.dev()) << 64 | u128::from(found.ino())).to_le_bytes();
            id = self.linked.update(&key, |first| first.unwrap_or(id)).unwrap_or(id);
        }
        Ok(Stat {
            inode: InodeId(id),
            kind,
            mode: (found.mode() & 0o7777) as u16,
            uid: found.uid(),
            gid: found.gid(),
            rdev: found.rdev() as u32,
            links: found.nlink().try_into().unwrap_or(u32::MAX),
            size: found.len(),
            atime: Timestamp { seconds: found.atime(), nanos: found.atime_nsec() as u32 },
            mtime: Timestamp { seconds: found.mtime(), nanos: found.mtime_nsec() as u32 },
            sparse: found.blocks() * 512 < found.len(),
            xattrs: true,
            version: None,
            generation: 0,
            truncations: 0,
        })
    }

    fn get(&self, inode: InodeId) -> (PathBuf, State) {
        let Listed { path, state } = self.listed.get(inode.0);
        (OsString::from_vec(path).into(), state)
    }
}

impl DirectorySource {
    pub fn open(path: &Path) -> Result<Self> {
        let open = || {
            let path = path.canonicalize()?;
            let inodes = Inodes::default();
            let found = path.read_dir().and_then(|_| path.metadata())?;
            Ok(Self { root: inodes.add(path, &found)?, inodes })
        };
        open().map_err(|error: io::Error| Error::Invalid(format!("cannot read the directory {path:?}: {error}")))
    }
}

fn next_page(entries: &mut ReadDir) -> io::Result<Vec<(PathBuf, Metadata)>> {
    entries.take(PAGE).map(|entry| entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))).collect()
}

/// The bytes that a call puts into a buffer. Most need a small one, and Linux returns at most 64 KiB.
fn sized(call: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Vec<u8>> {
    let with = |size: usize| {
        let mut bytes = vec![0; size];
        call(&mut bytes).map(|length| bytes[..length].to_vec())
    };
    match with(1 << 10) {
        Err(Errno::RANGE) => with(64 << 10),
        bytes => bytes,
    }
}

fn read_xattrs(path: &Path) -> io::Result<Vec<(Bytes, Bytes)>> {
    let names = match sized(|into| rustix::fs::llistxattr(path, into)) {
        Err(Errno::NOTSUP) => Vec::new(),
        names => names?,
    };
    let is_portable = |name: &&[u8]| XATTR_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let pair =
        |name: &[u8]| Ok((Bytes::copy_from_slice(name), sized(|into| rustix::fs::lgetxattr(path, name, into))?.into()));
    names.split(|byte| *byte == 0).filter(is_portable).map(pair).collect()
}

impl Source for DirectorySource {
    fn root(&self) -> Stat {
        self.root.clone()
    }

    fn list<'a>(&'a self, directory: InodeId, found: Visitor<'a>) -> Answer<'a, ()> {
        async move {
            let (path, listed) = self.inodes.get(directory);
            let opened = path.clone();
            let mut entries = blocking(move || opened.read_dir()).await?;
            loop {
                let page;
                (page, entries) = blocking(move || Ok((next_page(&mut entries)?, entries))).await?;
                let is_last = page.len() < PAGE;
                for (path, metadata) in page {
                    let name = FileName::new(path.file_name().unwrap_or_default().as_bytes());
                    found(name.map_err(io::Error::other)?, self.inodes.add(path, &metadata)?);
                }
                if is_last {
                    let check = move || (state(&path.symlink_metadata()?) == listed).then_some(()).ok_or_else(changed);
                    return blocking(check).await;
                }
            }
        }
        .boxed()
    }

    fn read_link(&self, inode: InodeId) -> Answer<'_, Bytes> {
        let (path, _) = self.inodes.get(inode);
        blocking(move || Ok(path.read_link()?.into_os_string().into_vec().into()))
    }

    fn xattrs(&self, inode: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>> {
        let (path, _) = self.inodes.get(inode);
        blocking(move || read_xattrs(&path))
    }

    fn policy(&self, _: InodeId) -> Answer<'_, Option<OpenPolicy>> {
        ready(None)
    }

    fn open(&self, inode: InodeId) -> Answer<'_, Arc<dyn SourceFile>> {
        let (path, listed) = self.inodes.get(inode);
        blocking(move || {
            // It does not block if a pipe has replaced the file.
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = LocalFile { file: Arc::new(rustix::fs::open(path, flags, Mode::empty())?.into()), listed };
            file.check().map(|()| Arc::new(file) as Arc<dyn SourceFile>)
        })
    }
}

/// A directory with one file, whose bytes are in a spool.
pub struct FileSource {
    name: FileName,
    stat: Stat,
    file: SpooledFile,
}

impl FileSource {
    pub fn new(name: FileName, mut spool: Spool) -> io::Result<Self> {
        let found = Inodes::default().add(PathBuf::new(), &spool.metadata()?)?;
        let stat = Stat { mode: 0o600, links: 1, size: spool.length(), sparse: false, xattrs: false, ..found };
        Ok(Self { name, stat, file: SpooledFile(Arc::new(spool)) })
    }
}

impl Source for FileSource {
    fn root(&self) -> Stat {
        Stat { inode: InodeId(self.stat.inode.0 + 1), kind: FileKind::Directory, mode: 0o700, ..self.stat.clone() }
    }

    fn list<'a>(&'a self, _: InodeId, found: Visitor<'a>) -> Answer<'a, ()> {
        found(self.name.clone(), self.stat.clone());
        ready(())
    }

    fn read_link(&self, _: InodeId) -> Answer<'_, Bytes> {
        unreachable!("it has no symbolic link")
    }

    fn xattrs(&self, _: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>> {
        ready(Vec::new())
    }

    fn policy(&self, _: InodeId) -> Answer<'_, Option<OpenPolicy>> {
        ready(None)
    }

    fn open(&self, _: InodeId) -> Answer<'_, Arc<dyn SourceFile>> {
        ready(Arc::new(self.file.clone()) as Arc<dyn SourceFile>)
    }
}

#[derive(Clone)]
struct SpooledFile(Arc<Spool>);

impl SourceFile for SpooledFile {
    fn extents(&self) -> Answer<'_, Vec<Range<u64>>> {
        ready(std::iter::once(0..self.0.length()).collect())
    }

    fn read(&self, range: Range<u64>) -> Answer<'_, Bytes> {
        let spool = Arc::clone(&self.0);
        blocking(move || spool.read(range).map(Bytes::from))
    }
}

#[derive(Clone)]
struct LocalFile {
    file: Arc<File>,
    listed: State,
}

impl LocalFile {
    fn check(&self) -> io::Result<()> {
        if state(&self.file.metadata()?) == self.listed { Ok(()) } else { Err(changed()) }
    }
}

impl SourceFile for LocalFile {
    fn extents(&self) -> Answer<'_, Vec<Range<u64>>> {
        let own = self.clone();
        blocking(move || {
            let mut extents = Vec::new();
            let mut end = 0;
            loop {
                let start = match rustix::fs::seek(&own.file, SeekFrom::Data(end)) {
                    Err(Errno::NXIO) => return own.check().map(|()| extents),
                    start => start?,
                };
                end = rustix::fs::seek(&own.file, SeekFrom::Hole(start))?;
                extents.push(start..end);
            }
        })
    }

    fn read(&self, range: Range<u64>) -> Answer<'_, Bytes> {
        let own = self.clone();
        blocking(move || {
            let mut data = vec![0; (range.end - range.start) as usize];
            let read = own.file.read_exact_at(&mut data, range.start);
            own.check().and(read).map(|()| data.into())
        })
    }
}
