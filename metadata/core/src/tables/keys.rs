//! Shard 0's rows about public keys. Feature level 6.

use super::{Key, Row};
use holdfast_wire::authority::Holder;
use holdfast_wire::retirement::KeyId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The signing keys, in one row.
pub(crate) const AUTHORITIES: u8 = 0x90;
/// The keys of each holder.
pub(crate) const HOLDER: u8 = 0x91;

/// The signing keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuthoritiesRow {
    /// Oldest first. All but the last are retired.
    pub(crate) keys: Vec<KeyId>,
    /// Whether the holders' keys are being recorded.
    pub(crate) is_recording: bool,
    /// The hosts that had departed when a restore made a new authority, and so have never known a key of it.
    pub(crate) strangers: BTreeSet<u64>,
}

/// The keys of one holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderRow {
    pub(crate) holder: Holder,
    /// Oldest first, each with the generation of the authorities that certified it. Empty if the holder's certificate is
    /// older than the records.
    pub(crate) keys: Vec<(KeyId, u64)>,
    /// Whether it may have a key besides these, which its next connection shows.
    pub(crate) is_incomplete: bool,
}

impl Row for AuthoritiesRow {}

impl Row for HolderRow {}

/// Key of the signing keys.
pub(crate) fn authorities() -> Vec<u8> {
    vec![AUTHORITIES]
}

/// Key of a holder.
pub(crate) fn holder(holder: Holder) -> Vec<u8> {
    let (kind, id) = match holder {
        Holder::Metadata(id) => (0, id.0),
        Holder::Storage(id) => (1, id.0),
        Holder::Client(id) => (2, id),
        Holder::Admin(id) => (3, id),
    };
    Key::of(HOLDER).number(kind).number(id).done()
}
