//! Shard 0's rows about credentials. Feature level 2.

use super::{Key, Row};
use holdfast_types::{SessionId, Timestamp, VolumeId};
use holdfast_wire::credential::{CredentialId, CredentialState, Publication, Scope};
use holdfast_wire::extensions::Extensions;
use serde::{Deserialize, Serialize};

/// Credentials. A built-in one has a row only once it is revoked.
pub(crate) const CREDENTIAL: u8 = 0x30;
/// The credentials that opened sessions.
pub(crate) const OWNER: u8 = 0x31;
/// The volumes that are published to nodes.
pub(crate) const PUBLICATION: u8 = 0x32;
/// The volumes that node plugins created.
pub(crate) const CREATOR: u8 = 0x33;
/// The clock of lifetimes, in one row.
pub(crate) const UPTIME: u8 = 0x34;

/// A credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CredentialRow {
    pub(crate) name: String,
    pub(crate) scope: Scope,
    pub(crate) standing: CredentialState,
    /// `None` if it is built in.
    pub(crate) created: Option<Timestamp>,
    /// The [`UptimeRow`] at which it expires.
    pub(crate) expires_ms: Option<u64>,
    pub(crate) nonce: u128,
    pub(crate) extensions: Extensions,
}

impl Row for CredentialRow {}

/// Who opened a session, and on which volume. It outlasts the session, so that late requests are still attributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnerRow {
    pub(crate) credential: CredentialId,
    pub(crate) volume: VolumeId,
    pub(crate) read_only: bool,
}

impl Row for OwnerRow {}

impl Row for Publication {}

/// The node whose plugin created a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CreatorRow(pub(crate) String);

impl Row for CreatorRow {}

/// The milliseconds that leaders have counted on their monotonic clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UptimeRow(pub(crate) u64);

impl Row for UptimeRow {}

/// Key of a credential.
pub(crate) fn key(id: CredentialId) -> Vec<u8> {
    Key::of(CREDENTIAL).number(id.0).done()
}

/// Key of a session's owner.
pub(crate) fn owner(session: SessionId) -> Vec<u8> {
    Key::of(OWNER).number(session.0).done()
}

/// Key of a publication.
pub(crate) fn publication(volume: VolumeId, node: &str) -> Vec<u8> {
    Key::of(PUBLICATION).number(volume.0).name(node.as_bytes()).done()
}

/// The volume and node in the key of a publication.
pub(crate) fn published_in(key: &[u8]) -> (VolumeId, String) {
    (VolumeId(super::number_at(key, 0)), String::from_utf8_lossy(&key[9..]).into_owned())
}

/// Key of a volume's creator.
pub(crate) fn creator(volume: VolumeId) -> Vec<u8> {
    Key::of(CREATOR).number(volume.0).done()
}
