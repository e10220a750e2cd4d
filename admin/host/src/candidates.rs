//! Asks the hosts' candidates: the metadata servers that run, but that the cluster does not list yet.
//!
//! A candidate has no log, so it knows only the built-in administrator. A voter's root can sign that certificate.

use crate::local::admin_keys;
use crate::local::host_dir::HostDir;
use bytes::Bytes;
use holdfast_rpc::{Identity, Peer, PeerIdentity, PeerOptions, Role, Transport};
use holdfast_types::ServerId;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::control::ControlMessage;
use holdfast_wire::kind::Kind;
use std::path::Path;
use std::time::Duration;

/// The means to ask candidates.
#[derive(Clone)]
pub struct Candidates(Identity);

impl Candidates {
    pub(crate) fn new(host_dir: &HostDir) -> anyhow::Result<Self> {
        admin_keys::registrar_identity(host_dir).map(Self)
    }

    /// `None` unless this process can use the signing key of the host with this directory.
    pub fn of_voter(directory: &Path) -> Option<Self> {
        Self::new(&HostDir::new(directory).ok()?).ok()
    }

    /// `None` if it does not answer in time.
    pub async fn ask(
        &self,
        id: ServerId,
        address: &str,
        request: AdminRequest,
        timeout: Duration,
    ) -> Option<AdminAnswer> {
        let expected = Some(PeerIdentity { role: Role::Metadata, id: id.0 });
        let addresses = vec![address.parse().ok()?];
        let server = Peer::new(self.0.clone(), Transport::Quic, addresses, expected, PeerOptions::default());
        let response = server.call(Kind::Admin as u16, request.encode(), Bytes::new(), timeout).await.ok()?;
        AdminAnswer::decode(&response.message).ok()
    }
}
