//! A snapshot as the source of a backup.
//!
//! Invariant: an inode's version and its stamps are new after a rollback, in a clone, and in a volume or cluster that reuses a name.

use super::checksums::Checksums;
use super::session::Session;
use crate::format::{Origin, SEGMENT_BYTES, Stamp};
use crate::volume::{Answer, Source, SourceFile, Stat, Visitor};
use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt};
use holdfast_client::{Call, Client, ClientError, HandleId, OpenMode, Reply, Seek};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, Generation, InodeId};
use holdfast_wire::family::branch;
use holdfast_wire::namespace::{Attributes, NamespaceError};
use holdfast_wire::open::{OWN_OPEN_XATTR, OpenPolicy};
use std::ops::Range;
use std::sync::Arc;

/// The entries of one request.
const PAGE: u32 = 2000;

pub struct SnapshotSource {
    client: Client,
    root: Attributes,
    /// What all versions depend on.
    lineage: blake3::Hasher,
    checksums: Option<Checksums>,
}

impl SnapshotSource {
    /// Without checksums, no inode has a version.
    pub fn new(session: &Session, origin: &Origin, checksums: Option<Checksums>) -> Self {
        let branch = session.volume.origin.map(|(_, layer)| branch(layer));
        let mut lineage = blake3::Hasher::new();
        hash(&mut lineage, &(origin.cluster, origin.source, branch));
        Self { client: session.client.clone(), root: session.root.clone(), lineage, checksums }
    }

    fn stat(&self, attributes: &Attributes) -> Stat {
        let Attributes { inode, kind, mode, uid, gid, rdev, links, size, atime, mtime, sparse, xattrs, .. } =
            *attributes;
        let Attributes { ctime, btime, generation, cuts, .. } = *attributes;
        let version = self.checksums.as_ref().and_then(|checksums| {
            let mut hasher = self.lineage.clone();
            let data = checksums.of(inode, generation);
            hash(&mut hasher, &(inode, generation, cuts, size, mtime, ctime, btime, data));
            hasher.finalize().as_bytes().first_chunk().copied()
        });
        Stat {
            inode,
            kind,
            mode,
            uid,
            gid,
            rdev,
            links,
            size,
            atime,
            mtime,
            sparse,
            xattrs,
            version,
            generation: generation.0,
            truncations: cuts,
        }
    }
}

fn hash(hasher: &mut blake3::Hasher, value: &impl serde::Serialize) {
    hasher.update(&postcard::to_vec(value).expect("numbers can be encoded"));
}

impl Source for SnapshotSource {
    fn root(&self) -> Stat {
        self.stat(&self.root)
    }

    fn list<'a>(&'a self, directory: InodeId, found: Visitor<'a>) -> Answer<'a, ()> {
        async move {
            let mut after = 0;
            loop {
                let (entries, is_end) = self.client.read_directory(directory, after, PAGE).await?;
                for entry in entries {
                    let attributes = match entry.attributes {
                        Some(attributes) => *attributes,
                        None => self.client.attributes(entry.inode).await?,
                    };
                    found(entry.name, self.stat(&attributes));
                    after = entry.cookie;
                }
                if is_end {
                    return Ok(());
                }
            }
        }
        .boxed()
    }

    fn read_link(&self, inode: InodeId) -> Answer<'_, Bytes> {
        self.client.read_link(inode).err_into().boxed()
    }

    fn xattrs(&self, inode: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>> {
        async move {
            let mut all = Vec::new();
            for name in self.client.xattrs(inode).await? {
                all.push((name.clone(), self.client.xattr(inode, name).await?));
            }
            Ok(all)
        }
        .boxed()
    }

    fn policy(&self, inode: InodeId) -> Answer<'_, Option<OpenPolicy>> {
        async move {
            let unknown = ClientError::Protocol { detail: "an open policy is unknown to this release" };
            match self.client.xattr(inode, Bytes::from_static(OWN_OPEN_XATTR)).await {
                Ok(value) => OpenPolicy::from_own_attribute(&value).map(Some).ok_or(unknown),
                Err(ClientError::Namespace(NamespaceError::NoAttribute)) => Ok(None),
                Err(error) => Err(error),
            }
        }
        .err_into()
        .boxed()
    }

    fn open(&self, inode: InodeId) -> Answer<'_, Arc<dyn SourceFile>> {
        async move {
            let opened = self.client.open(inode, OpenMode { keep_atime: true, ..OpenMode::default() }).await?;
            Ok(Arc::new(File { client: self.client.clone(), handle: opened.handle }) as Arc<dyn SourceFile>)
        }
        .boxed()
    }

    fn stamp(&self, file: &Stat, index: u64) -> Option<Stamp> {
        let generation = Generation(file.generation);
        let chunk = ChunkIndex(index * SEGMENT_BYTES / CHUNK_BYTES);
        let changes = self.checksums.as_ref()?.changes_of(file.inode, generation, chunk)?;
        let mut hasher = self.lineage.clone();
        hash(
            &mut hasher,
            &(
                file.inode,
                (file.generation, file.truncations),
                index,
                file.size.min((index + 1) * SEGMENT_BYTES),
                changes,
            ),
        );
        Some(Stamp::new(hasher.finalize()))
    }
}

struct File {
    client: Client,
    handle: HandleId,
}

impl File {
    async fn seek(&self, offset: u64, seek: Seek) -> Result<Option<u64>, ClientError> {
        match self.client.ask(Call::Seek { handle: self.handle, offset, seek }).await? {
            Reply::Position(position) => Ok(position),
            _ => Err(ClientError::Protocol { detail: "the reply does not match the call" }),
        }
    }
}

impl SourceFile for File {
    fn extents(&self) -> Answer<'_, Vec<Range<u64>>> {
        async move {
            let mut extents = Vec::new();
            let mut end = 0;
            while let Some(start) = self.seek(end, Seek::Data).await? {
                let hole = self.seek(start, Seek::Hole).await?.filter(|hole| *hole > start);
                end = hole.ok_or(ClientError::Protocol { detail: "a snapshot's holes have changed" })?;
                extents.push(start..end);
            }
            Ok(extents)
        }
        .boxed()
    }

    fn read(&self, range: Range<u64>) -> Answer<'_, Bytes> {
        async move {
            let length = (range.end - range.start) as u32;
            let data = self.client.read(self.handle, range.start, length).await?;
            if data.len() == length as usize { Ok(data) } else { Err(ClientError::Stale.into()) }
        }
        .boxed()
    }
}

impl Drop for File {
    fn drop(&mut self) {
        self.client.call(Call::Release { handle: self.handle }, drop);
    }
}
