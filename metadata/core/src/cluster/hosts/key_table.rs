//! The rows about public keys, in memory. `keys.rs` changes them.

use crate::error::Applied;
use crate::tables::keys::{self as rows, AuthoritiesRow, HolderRow};
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_wire::authority::Holder;
use holdfast_wire::retirement::KeyId;
use std::collections::BTreeMap;

/// The keys that are kept of a holder for each generation, and in all. A server uses only its newest, but may have missed
/// some answers. Those retries must not push out the key that it has from an earlier generation.
const GENERATION_KEYS_MAX: usize = 4;
const KEYS_MAX: usize = 3 * GENERATION_KEYS_MAX;

/// The rows.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    pub(crate) authorities: AuthoritiesRow,
    pub(crate) holders: BTreeMap<Holder, HolderRow>,
}

impl Keys {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut loaded = Self::default();
        if let Some(bytes) = view.get(&rows::authorities())? {
            loaded.authorities = decode(&rows::authorities(), &bytes)?;
        }
        for pair in view.range(KeyRange::prefix(vec![rows::HOLDER])) {
            let (key, value) = pair?;
            let row: HolderRow = decode(&key, &value)?;
            loaded.holders.insert(row.holder, row);
        }
        Ok(loaded)
    }

    pub(super) fn has(&self, holder: Holder, key: KeyId) -> bool {
        self.holders.get(&holder).is_some_and(|row| row.keys.iter().any(|(known, _)| *known == key))
    }

    pub(super) fn put(&mut self, txn: &mut Txn<'_>, row: HolderRow) {
        txn.put(rows::holder(row.holder), &row);
        self.holders.insert(row.holder, row);
    }

    pub(super) fn add(&mut self, txn: &mut Txn<'_>, holder: Holder, key: KeyId, generation: u64) {
        let mut keys = self.holders.remove(&holder).map(|row| row.keys).unwrap_or_default();
        keys.push((key, generation));
        let peers: Vec<usize> = (0..keys.len()).filter(|at| keys[*at].1 == generation).collect();
        if peers.len() > GENERATION_KEYS_MAX {
            keys.remove(peers[0]);
        } else if keys.len() > KEYS_MAX {
            keys.remove(0);
        }
        self.put(txn, HolderRow { holder, keys, is_incomplete: false });
    }

    pub(super) fn forget(&mut self, txn: &mut Txn<'_>, holder: Holder) {
        if self.holders.remove(&holder).is_some() {
            txn.remove(rows::holder(holder));
        }
    }
}
