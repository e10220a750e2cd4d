//! The generation numbers that tie a file handle to one volume and one mounted directory.
//!
//! The kernel makes a handle of an inode's number and generation, and refuses one whose generation differs. A volume
//! never reuses a number, but a clone or a restored copy gives the same numbers to other files. And a file does not know
//! its directories, so the mount cannot tell whether it is below `subdir=`. The generation is therefore a keyed hash of
//! the number: a handle from another tree does not match, and making one that does takes the cluster's id.
//!
//! Invariants:
//! * All mounts of one directory of one volume give the same generations, on every host and in every release.
//! * All workers of a mount give the same generations, or the kernel would fail every call on the inodes that it has.

use crate::journal::{LogError, Store};
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_client::{Call, Client, ClientError, Reply};
use holdfast_types::{ClusterId, InodeId, VolumeId};

/// Absent if release 0.2.0 or 0.1.0 started the mount.
const HASH_KEY: Key = Key(Kind::Mount, 9, 0);

/// The generations of one mount's inodes. By default all are 0, as in a mount that an earlier release started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Generations(Option<[u8; blake3::KEY_LEN]>);

impl Generations {
    fn new(cluster: ClusterId, volume: VolumeId, root: InodeId) -> Self {
        let tree = [&cluster.0.to_le_bytes()[..], &volume.0.to_le_bytes(), &root.0.to_le_bytes()].concat();
        Self(Some(blake3::derive_key("holdfast file handles 1", &tree)))
    }

    /// The generations of a new mount of the directory `root`. Records them for later workers.
    pub async fn begin(
        client: &Client,
        cluster: ClusterId,
        root: InodeId,
        store: Option<&Store>,
    ) -> Result<Self, ClientError> {
        let Reply::Mounted { volume, .. } = client.ask(Call::Mount).await? else { return Err(ClientError::Internal) };
        let generations = Self::new(cluster, volume.id, root);
        if let Some((store, key)) = store.zip(generations.0) {
            store.put(HASH_KEY, &key);
        }
        Ok(generations)
    }

    /// The generations that the first worker gave.
    pub fn recorded(store: &Store) -> Result<Self, LogError> {
        Ok(Self(store.memory().get(HASH_KEY).map(|record| record.read()).transpose()?))
    }

    /// The generation of the kernel's node. The kernel makes its root itself, with generation 0.
    pub fn of(&self, node: InodeId) -> u32 {
        let Some(key) = self.0.as_ref().filter(|_| node != InodeId::ROOT) else { return 0 };
        let [a, b, c, d, ..] = *blake3::keyed_hash(key, &node.0.to_le_bytes()).as_bytes();
        u32::from_le_bytes([a, b, c, d])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generation(cluster: u128, volume: u64, root: u64, node: u64) -> u32 {
        Generations::new(ClusterId(cluster), VolumeId(volume), InodeId(root)).of(InodeId(node))
    }

    #[test]
    fn a_generation_depends_on_the_cluster_the_volume_the_mounted_directory_and_the_inode() {
        let others = [generation(9, 2, 3, 4), generation(1, 9, 3, 4), generation(1, 2, 9, 4), generation(1, 2, 3, 9)];
        assert!(!others.contains(&generation(1, 2, 3, 4)));
        assert_eq!(generation(1, 2, 3, InodeId::ROOT.0), 0);
    }

    /// NFS clients keep their handles while a gateway is upgraded.
    #[test]
    fn generations_are_the_same_in_every_release() {
        assert_eq!(generation(1, 2, 3, 4), 2_256_441_578);
    }

    #[test]
    fn a_mount_that_an_earlier_release_started_keeps_generation_0() {
        let store = Store::new(1 << 20).expect("memory");
        assert_eq!(Generations::recorded(&store).expect("readable").of(InodeId(4)), 0);
    }
}
