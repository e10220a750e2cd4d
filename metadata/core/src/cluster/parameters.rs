//! What a new volume and a new session are made from. Several commands carry each.

use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::volume::{Labels, Limits};

/// A volume to create.
#[derive(Clone, Copy)]
pub(super) struct NewVolume<'a> {
    pub(super) name: &'a str,
    pub(super) limits: Limits,
    pub(super) open: OpenPolicy,
    pub(super) labels: &'a Labels,
}

/// A session to open.
#[derive(Clone, Copy)]
pub(super) struct NewSession<'a> {
    /// The name of a volume or a snapshot.
    pub(super) volume: &'a str,
    pub(super) client: &'a ClientRecord,
    pub(super) read_only: bool,
    /// Identifies the request, so that a retry finds the same session.
    pub(super) nonce: u128,
}
