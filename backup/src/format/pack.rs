//! Packs: sealed blobs, followed by a sealed table of their ids and lengths. A pack never changes.

use super::keys::{BLOB_BYTES_MAX, Id, Keys, random};
use super::names::{PACK_BYTES_MAX, PackName, RunId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The most that a blob adds to the table.
const ROW_BYTES: usize = 32 + 3;
/// A blob that does not compress, with its header and its encryption.
const SEALED_BYTES_MAX: u32 = BLOB_BYTES_MAX as u32 + 64;

/// Where a blob lies in its pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    pub id: Id,
    pub offset: u32,
    pub length: u32,
}

/// A pack that is being filled.
#[derive(Default)]
pub struct PackBuilder {
    body: Vec<u8>,
    table: Vec<(Id, u32)>,
}

impl PackBuilder {
    pub fn add(&mut self, id: Id, sealed: &[u8]) {
        self.body.extend_from_slice(sealed);
        self.table.push((id, sealed.len() as u32));
    }

    /// Its approximate size. 0 if it is empty.
    pub fn bytes(&self) -> u64 {
        (self.body.len() + self.table.len() * ROW_BYTES) as u64
    }

    pub fn blobs(&self) -> usize {
        self.table.len()
    }

    pub fn finish(mut self, keys: &Keys, run: RunId) -> (PackName, Bytes) {
        let mut name = PackName { run, nonce: u64::from_le_bytes(random()), body: self.body.len() as u32, table: 0 };
        let table = keys.seal_object(&table_name(name), &self.table);
        name.table = table.len() as u32;
        self.body.extend_from_slice(&table);
        (name, self.body.into())
    }
}

fn table_name(pack: PackName) -> String {
    format!("{:016x}-{:016x}", pack.run.0, pack.nonce)
}

/// Decodes a pack's table. `None` if it is damaged.
pub fn read_table(keys: &Keys, pack: PackName, sealed: &[u8]) -> Option<Vec<Slot>> {
    let table: Vec<(Id, u32)> = keys.open_object(&table_name(pack), sealed, 2 * PACK_BYTES_MAX as usize)?;
    let mut slots = Vec::with_capacity(table.len());
    let mut offset = 0u32;
    for (id, length) in table {
        slots.push(Slot { id, offset, length });
        offset = offset.checked_add(length).filter(|_| (1..=SEALED_BYTES_MAX).contains(&length))?;
    }
    (offset == pack.body).then_some(slots)
}
