//! The replacement of a signing key that a departed host knows. Feature level 6.
//!
//! Shard 0 records the public keys that the cluster certifies. A *retired* authority vouches only for those, so its key
//! can make no new certificate, while an absent host or an unused credential keeps the one that it has.

use crate::authority::Holder;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The first 128 bits of the SHA-256 of a public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyId(pub u128);

impl KeyId {
    /// The id of the join token with this key. It ties the token to its key, so that needs no record.
    pub const fn bearer(self) -> u64 {
        self.0 as u64 | 1 << 63
    }
}

/// What a `ca.pem` says besides the authorities that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retirement {
    /// The departed hosts that do not know the current key.
    pub departed: BTreeSet<u64>,
    /// The authority that is about to replace the current one.
    pub successor: Option<Successor>,
    /// The retired authorities, newest first.
    pub retired: Vec<Retired>,
    /// What they vouch for.
    pub vouched: Vouched,
}

/// An authority that signs nothing until most metadata servers have its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// Its certificate, in PEM.
    pub certificate: String,
    /// The hosts that had departed when its key was made.
    pub departed: BTreeSet<u64>,
}

/// An authority whose key a departed host knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retired {
    /// Its certificate, in DER.
    pub certificate: Vec<u8>,
    /// Its cross-certificate for the current authority, in DER. With that, a process that still trusts the retired one
    /// accepts the others. `None` if its key is lost.
    pub cross_certificate: Option<Vec<u8>>,
}

/// The certificates of retired authorities that are still accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vouched {
    /// Those with a recorded key.
    pub keys: BTreeSet<(Holder, KeyId)>,
    /// Any of these holders, whose certificates are older than the records. Each leaves the set at its first connection.
    pub unrecorded: BTreeSet<Holder>,
}

impl Vouched {
    /// Whether a retired authority's certificate for this holder and key counts.
    pub fn admits(&self, holder: Holder, key: KeyId) -> bool {
        self.keys.contains(&(holder, key))
            || self.unrecorded.contains(&holder)
            || holder == Holder::Client(key.bearer())
    }

    /// The part that a client needs, which accepts only servers.
    #[must_use]
    pub fn of_servers(mut self) -> Self {
        self.keys.retain(|(holder, _)| holder.is_server());
        self.unrecorded.retain(|holder| holder.is_server());
        self
    }
}

/// What a metadata server has shard 0 record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyRecord {
    /// It certifies a key.
    Certified {
        /// Whom the certificate names.
        holder: Holder,
        key: KeyId,
        /// The generation of the authorities that it has.
        generation: u64,
    },
    /// A process has connected with a key. That counts only for a holder whose key the cluster has yet to learn.
    Seen {
        /// Whom its certificate names.
        holder: Holder,
        key: KeyId,
    },
    /// This is the signing key, so all earlier ones are retired.
    Authority(KeyId),
}

impl KeyRecord {
    /// Whose key it is. `None` for a signing key.
    pub fn holder(self) -> Option<Holder> {
        match self {
            Self::Certified { holder, .. } | Self::Seen { holder, .. } => Some(holder),
            Self::Authority(_) => None,
        }
    }
}
