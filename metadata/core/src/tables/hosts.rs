//! Shard 0's rows about the hosts of `holdfast host`. Feature level 4.

use super::{Key, Row};
use holdfast_types::LogIndex;
use holdfast_wire::hosts::{Host, Roster};
use serde::{Deserialize, Serialize};

/// The roster without its hosts, in one row.
pub(crate) const ROSTER: u8 = 0x70;
/// Hosts.
pub(crate) const HOST: u8 = 0x71;

/// The roster without its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RosterRow {
    /// The index of the last change of this row or of a host.
    pub(crate) version: LogIndex,
    pub(crate) roster: Roster,
}

impl Row for RosterRow {}

impl Row for Host {}

/// Key of the roster.
pub(crate) fn roster() -> Vec<u8> {
    vec![ROSTER]
}

/// Key of a host.
pub(crate) fn host(id: u64) -> Vec<u8> {
    Key::of(HOST).number(id).done()
}
