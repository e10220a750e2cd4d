//! The small file that names a disk's owner and its newest incarnation.
//!
//! ```text
//! 0        8        10     12      16            32       40      44      48            56      60
//! "holdfast" format   kind   ready   cluster       node     disk    0       incarnation   crc32
//! ```
//!
//! Little-endian. The cluster precedes the ids that are unique only within it. The checksum covers all before it. The
//! file is replaced atomically (new file, sync, rename, directory sync), so it is never torn.
//!
//! An encrypted directory has a marker in its place: the same with format 2, followed by a line of text. It names the
//! owner of a locked disk, and earlier releases refuse it.

use super::error::OpenError;
use holdfast_datadir::{MARK, store_of};
use holdfast_journal::{Disk, DiskFile};
use holdfast_types::checksum::crc32;
use holdfast_types::{ClusterId, DiskId, Incarnation, NodeId};

/// A directory without this file holds no store.
pub(crate) const NAME: &str = "identity";
const MAGIC: &[u8; 8] = b"holdfast";
/// Format of the whole directory: a future one is refused.
const FORMAT: u16 = 1;
const MARKER_FORMAT: u16 = 2;
/// This is a storage node's disk.
const KIND: u16 = 1;
const BYTES: usize = 60;

/// The owner of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The cluster; two clusters never mix.
    pub cluster: ClusterId,
    /// The node it belongs to.
    pub node: NodeId,
    /// Its number within the node.
    pub disk: DiskId,
}

impl DiskIdentity {
    /// The owner of the store in a directory, even if that is locked. `None` if it has none, or that cannot be read.
    pub fn of_directory(directory: &std::path::Path) -> Option<Self> {
        let of_marker = || {
            let bytes = std::fs::read(directory.join(NAME)).ok()?;
            let file = IdentityFile::decode_up_to(bytes.strip_suffix(MARK.as_bytes())?, MARKER_FORMAT).ok()?;
            Some(file.identity)
        };
        Self::with_incarnation(directory).map(|(owner, _)| owner).or_else(of_marker)
    }

    /// The marker of its encrypted directory.
    pub(crate) fn marker(self) -> Vec<u8> {
        let file = IdentityFile { identity: self, incarnation: Incarnation(0), ready: true };
        [&file.encode_as(MARKER_FORMAT), MARK.as_bytes()].concat()
    }

    /// Like [`Self::of_directory`], with the store's newest incarnation. `None` also if the store is locked.
    pub fn with_incarnation(directory: &std::path::Path) -> Option<(Self, Incarnation)> {
        let file = IdentityFile::decode(&std::fs::read(store_of(directory).join(NAME)).ok()?).ok()?;
        Some((file.identity, file.incarnation))
    }
}

/// What the file says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IdentityFile {
    pub identity: DiskIdentity,
    pub incarnation: Incarnation,
    /// The store was fully created. Until then, everything except this file may be discarded.
    pub ready: bool,
}

impl IdentityFile {
    pub(super) fn encode(&self) -> Vec<u8> {
        self.encode_as(FORMAT)
    }

    fn encode_as(&self, format: u16) -> Vec<u8> {
        let mut out = Vec::with_capacity(BYTES);
        out.extend(MAGIC);
        out.extend(format.to_le_bytes());
        out.extend(KIND.to_le_bytes());
        out.extend(u32::from(self.ready).to_le_bytes());
        out.extend(self.identity.cluster.0.to_le_bytes());
        out.extend(self.identity.node.0.to_le_bytes());
        out.extend(self.identity.disk.0.to_le_bytes());
        out.extend(0u32.to_le_bytes());
        out.extend(self.incarnation.0.to_le_bytes());
        out.extend(crc32(&out).to_le_bytes());
        assert_eq!(out.len(), BYTES, "the identity file must match its documented layout");
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, OpenError> {
        Self::decode_up_to(bytes, FORMAT)
    }

    fn decode_up_to(bytes: &[u8], known: u16) -> Result<Self, OpenError> {
        if !bytes.starts_with(MAGIC) {
            return Err(OpenError::Damaged("the identity file was not written by Holdfast".into()));
        }
        // Check the format first: a future format may have another length and checksum.
        let word = |at: usize| bytes.get(at..at + 4).map(|b| u32::from_le_bytes([b[0], b[1], b[2], b[3]]));
        let format = word(8).map_or(0, |both| both as u16);
        if format > known {
            return Err(OpenError::Format { found: format, known });
        }
        if bytes.len() != BYTES || word(56) != Some(crc32(&bytes[..56])) {
            return Err(OpenError::Damaged("the identity file fails its checksum".into()));
        }
        let long = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let kind = (word(8).expect("long enough") >> 16) as u16;
        if kind != KIND {
            return Err(OpenError::Foreign(format!("it holds data of another kind ({kind})")));
        }
        let cluster = ClusterId(u128::from(long(16)) | u128::from(long(24)) << 64);
        let identity = DiskIdentity { cluster, node: NodeId(long(32)), disk: DiskId(long(40) as u32) };
        Ok(Self { identity, incarnation: Incarnation(long(48)), ready: word(12) == Some(1) })
    }
}

/// Reads the identity file. `None` if the disk has none.
pub(crate) fn read<D: Disk>(disk: &D) -> Result<Option<IdentityFile>, OpenError> {
    read_file(disk, NAME, 4096)?.map(|bytes| IdentityFile::decode(&bytes)).transpose()
}

/// Reads up to `bytes_max` of a small file; `None` if it does not exist.
pub(super) fn read_file<D: Disk>(disk: &D, name: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, OpenError> {
    if !disk.exists(name)? {
        return Ok(None);
    }
    let file = disk.open(name)?;
    let mut bytes = vec![0; file.bytes_len()?.min(bytes_max) as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Replaces the file; durable on return.
pub(crate) fn write<D: Disk>(disk: &D, content: &IdentityFile) -> Result<(), OpenError> {
    replace_file(disk, NAME, &content.encode())
}

/// Replaces a small file atomically; durable on return.
pub(super) fn replace_file<D: Disk>(disk: &D, name: &str, bytes: &[u8]) -> Result<(), OpenError> {
    let partial = format!("{name}.new");
    if disk.exists(&partial)? {
        disk.remove(&partial)?;
    }
    let file = disk.create(&partial)?;
    file.write_at(bytes, 0)?;
    file.sync_data()?;
    disk.rename(&partial, name)?;
    disk.sync_directory()?;
    Ok(())
}

/// Refuses a disk with another cluster, node or disk id.
pub(crate) fn check(found: &IdentityFile, wanted: &DiskIdentity) -> Result<(), OpenError> {
    let have = &found.identity;
    if have.cluster != wanted.cluster {
        return Err(OpenError::Foreign(format!("it belongs to cluster {}, not {}", have.cluster, wanted.cluster)));
    }
    if have.node != wanted.node || have.disk != wanted.disk {
        return Err(OpenError::Foreign(format!(
            "it is disk {} of node {}, not disk {} of node {}",
            have.disk.0, have.node.0, wanted.disk.0, wanted.node.0
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_journal::MemoryDisk;

    fn sample() -> IdentityFile {
        let identity = DiskIdentity { cluster: ClusterId(u128::MAX - 5), node: NodeId(7), disk: DiskId(2) };
        IdentityFile { identity, incarnation: Incarnation(9), ready: true }
    }

    #[test]
    fn the_identity_file_round_trips_and_detects_damage() {
        let disk = MemoryDisk::new(1);
        assert_eq!(read(&disk).unwrap(), None);
        write(&disk, &sample()).unwrap();
        assert_eq!(read(&disk).unwrap(), Some(sample()));
        disk.flip_bit(NAME, 48).unwrap();
        assert!(matches!(read(&disk), Err(OpenError::Damaged(_))));
    }

    #[test]
    fn a_future_format_is_refused_by_its_number() {
        let mut bytes = sample().encode();
        bytes[8] = 2;
        bytes.push(0);
        assert!(matches!(IdentityFile::decode(&bytes), Err(OpenError::Format { found: 2, known: 1 })));
    }

    #[test]
    fn another_cluster_node_or_disk_is_refused() {
        let wanted = sample().identity;
        check(&sample(), &wanted).unwrap();
        for foreign in [
            DiskIdentity { cluster: ClusterId(1), ..wanted },
            DiskIdentity { node: NodeId(8), ..wanted },
            DiskIdentity { disk: DiskId(3), ..wanted },
        ] {
            assert!(matches!(check(&sample(), &foreign), Err(OpenError::Foreign(_))));
        }
    }
}
