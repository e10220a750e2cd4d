//! A fixed-size digest of a set of files, with which `fsck` finds the files that only one of two sets contains.

use holdfast_types::prng;
use holdfast_wire::admin::WholeFile;
use std::collections::BTreeMap;

/// XOR sums of file hashes, keyed by the hash's low 16 bits. Zero sums are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndSums(BTreeMap<u16, u64>);

fn hash(file: &WholeFile) -> u64 {
    [file.volume.0, file.inode.0, file.generation.0, file.size].into_iter().fold(0, |hash, part| prng::mix(hash ^ part))
}

impl EndSums {
    /// Toggles a file: adds it if absent, removes it if present.
    pub fn toggle(&mut self, file: &WholeFile) {
        let hash = hash(file);
        self.add(hash as u16, hash);
    }

    fn add(&mut self, part: u16, hash: u64) {
        let sum = self.0.entry(part).or_default();
        *sum ^= hash;
        if *sum == 0 {
            self.0.remove(&part);
        }
    }

    /// XORs another set of sums into this one.
    pub fn merge(&mut self, other: &Self) {
        for (part, sum) in &other.0 {
            self.add(*part, *sum);
        }
    }

    /// Whether the file's hash falls into a nonzero sum.
    pub fn is_suspect(&self, file: &WholeFile) -> bool {
        self.0.contains_key(&(hash(file) as u16))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{Generation, InodeId, VolumeId};

    fn file(inode: u64) -> WholeFile {
        WholeFile { volume: VolumeId(1), inode: InodeId(inode), generation: Generation(1), size: 9 }
    }

    #[test]
    fn file_in_only_one_set_is_a_suspect() {
        let toggle = |ends: &mut EndSums, inode| ends.toggle(&file(inode));
        let mut here = EndSums::default();
        let mut there = EndSums::default();
        for inode in 1..20_000 {
            toggle(if inode % 2 == 0 { &mut here } else { &mut there }, inode);
        }
        here.merge(&there);
        for inode in (1..20_000).filter(|inode| *inode != 777) {
            toggle(&mut here, inode);
        }
        let suspects: Vec<u64> = (1..20_000).filter(|inode| here.is_suspect(&file(*inode))).collect();
        assert!(suspects.contains(&777) && suspects.len() < 10, "{suspects:?}");
        toggle(&mut here, 777);
        assert_eq!(here, EndSums::default());
    }
}
