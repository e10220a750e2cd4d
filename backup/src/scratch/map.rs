//! Hash tables with linear probing.
//!
//! ```text
//! slot:  1 if it is used | key (K bytes) | value (8)
//! ```
//! A key's first slot rises with its hash, so a table that doubles is read and written almost sequentially.

use super::space::Space;
use crate::format::{Id, random};
use holdfast_types::InodeId;
use holdfast_types::prng::mix;
use parking_lot::Mutex;

const SLOTS_MIN: u64 = 64;
const SLOT_BYTES_MAX: usize = 1 + 32 + 8;

/// Numbers by keys of `K` bytes, up to 32.
#[derive(Default)]
pub struct Map<const K: usize>(Mutex<Table<K>>);

struct Table<const K: usize> {
    space: Space,
    /// Its own, because keys in the order of another table would crowd this one while it is small.
    seed: u64,
    slots: u64,
    used: u64,
}

impl<const K: usize> Default for Table<K> {
    fn default() -> Self {
        Self { space: Space::default(), seed: u64::from_le_bytes(random()), slots: SLOTS_MIN, used: 0 }
    }
}

impl<const K: usize> Table<K> {
    const SLOT_BYTES: usize = 1 + K + 8;

    fn read(&mut self, slot: u64) -> Option<([u8; K], u64)> {
        let bytes = &mut [0; SLOT_BYTES_MAX][..Self::SLOT_BYTES];
        self.space.read(slot * Self::SLOT_BYTES as u64, bytes);
        let key = bytes[1..].first_chunk()?;
        let value = bytes.last_chunk()?;
        (bytes[0] == 1).then(|| (*key, u64::from_le_bytes(*value)))
    }

    fn write(&mut self, slot: u64, key: &[u8; K], value: u64) {
        let bytes = &mut [1; SLOT_BYTES_MAX][..Self::SLOT_BYTES];
        bytes[1..=K].copy_from_slice(key);
        bytes[1 + K..].copy_from_slice(&value.to_le_bytes());
        self.space.write(slot * Self::SLOT_BYTES as u64, bytes);
    }

    /// The slot that a key has or would get, and its value.
    fn find(&mut self, key: &[u8; K]) -> (u64, Option<u64>) {
        let hash = key.as_chunks().0.iter().fold(self.seed, |hash, word| mix(hash ^ u64::from_le_bytes(*word)));
        let mut slot = hash >> (u64::BITS - self.slots.ilog2());
        loop {
            match self.read(slot) {
                Some((other, _)) if other != *key => slot = (slot + 1) % self.slots,
                found => return (slot, found.map(|(_, value)| value)),
            }
        }
    }

    fn double(&mut self) {
        let mut larger = Self { space: Space::default(), slots: self.slots * 2, ..*self };
        for (key, value) in (0..self.slots).filter_map(|slot| self.read(slot)) {
            let (slot, _) = larger.find(&key);
            larger.write(slot, &key, value);
        }
        *self = larger;
    }
}

impl<const K: usize> Map<K> {
    pub fn get(&self, key: &[u8; K]) -> Option<u64> {
        self.0.lock().find(key).1
    }

    /// Derives a key's value from its old one, and returns that.
    pub fn update(&self, key: &[u8; K], derive: impl FnOnce(Option<u64>) -> u64) -> Option<u64> {
        let mut table = self.0.lock();
        let (slot, old) = table.find(key);
        let new = derive(old);
        if old != Some(new) {
            table.write(slot, key, new);
        }
        table.used += u64::from(old.is_none());
        if table.used * 4 > table.slots * 3 {
            table.double();
        }
        old
    }

    pub fn insert(&self, key: &[u8; K], value: u64) -> Option<u64> {
        self.update(key, |_| value)
    }

    /// In any order. The map must not change meanwhile.
    fn keys(&self) -> impl Iterator<Item = [u8; K]> + '_ {
        let slots = self.0.lock().slots;
        (0..slots).filter_map(|slot| Some(self.0.lock().read(slot)?.0))
    }
}

/// A set of blobs.
#[derive(Default)]
pub struct Set(Map<32>);

impl Set {
    /// Returns whether it is new.
    pub fn insert(&self, id: &Id) -> bool {
        self.0.insert(&id.0, 0).is_none()
    }

    pub fn extend(&self, ids: impl IntoIterator<Item = Id>) {
        for id in ids {
            self.insert(&id);
        }
    }

    pub fn contains(&self, id: &Id) -> bool {
        self.0.get(&id.0).is_some()
    }

    /// In any order. The set must not change meanwhile.
    pub fn iter(&self) -> impl Iterator<Item = Id> + '_ {
        self.0.keys().map(Id)
    }
}

/// A set of inodes. Their numbers are mostly dense, so 64 neighbours share a value.
#[derive(Default)]
pub struct Inodes(Map<8>);

impl Inodes {
    fn key_and_bit(inode: InodeId) -> ([u8; 8], u64) {
        ((inode.0 / 64).to_le_bytes(), 1 << (inode.0 % 64))
    }

    /// Returns whether it is new.
    pub fn insert(&self, inode: InodeId) -> bool {
        let (key, bit) = Self::key_and_bit(inode);
        self.0.update(&key, |bits| bits.unwrap_or(0) | bit).unwrap_or(0) & bit == 0
    }

    pub fn contains(&self, inode: InodeId) -> bool {
        let (key, bit) = Self::key_and_bit(inode);
        self.0.get(&key).unwrap_or(0) & bit != 0
    }
}
