//! The role and id of a process, and the peers that a caller accepts.
//!
//! A certificate has three DNS names: `metadata-1.<cluster>.holdfast` identifies the process,
//! `metadata.<cluster>.holdfast` its role, and `peer.<cluster>.holdfast` only its cluster. A caller asks TLS to verify
//! the most specific name that it knows. A certificate that expires has a fourth name with its [`Validity`]:
//! `life-<issued>-<lifetime>-<wall>.holdfast`.

use holdfast_types::{ClusterId, NodeId, ServerId};
use holdfast_wire::authority::{Holder, Validity};
use holdfast_wire::credential::{Caller, CredentialId};
use rustls::pki_types::{CertificateDer, ServerName};
use std::fmt;

/// The role of a process in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum Role {
    /// A metadata server.
    Metadata = 1,
    /// A storage node.
    Storage = 2,
    /// A mount or a plugin.
    Client = 3,
    /// An operator's tool.
    Admin = 4,
}

impl Role {
    const ALL: [Self; 4] = [Self::Metadata, Self::Storage, Self::Client, Self::Admin];

    /// Returns the role's name as it appears in certificates.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Metadata => "metadata",
            Self::Storage => "storage",
            Self::Client => "client",
            Self::Admin => "admin",
        }
    }

    pub(crate) fn from_u16(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|role| *role as u16 == number)
    }
}

/// The role and id of a process, as its certificate states them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerIdentity {
    /// The process's role.
    pub role: Role,
    /// The server, node or client number.
    pub id: u64,
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.role.name(), self.id)
    }
}

impl PeerIdentity {
    /// The identity in the certificate of a credential.
    pub fn of_credential(id: CredentialId) -> Self {
        if id == CredentialId::ADMIN {
            Self { role: Role::Admin, id: 1 }
        } else {
            Self { role: Role::Client, id: id.0 }
        }
    }

    /// The caller that servers take it for.
    pub fn caller(self) -> Caller {
        match self.role {
            Role::Metadata => Caller::Server(ServerId(self.id)),
            Role::Storage => Caller::Storage(NodeId(self.id)),
            Role::Client | Role::Admin if CredentialId(self.id).is_issued() => Caller::Issued(CredentialId(self.id)),
            Role::Client => Caller::Client,
            Role::Admin => Caller::Admin,
        }
    }

    /// Returns the DNS names for its certificate, most specific first.
    pub(crate) fn names(self, cluster: ClusterId) -> [String; 3] {
        [Expect::Exactly(self), Expect::Role(self.role), Expect::Anyone].map(|expect| expect.name(cluster))
    }

    /// Parses the most specific name of a certificate.
    fn from_name(name: &str) -> Option<(Self, ClusterId)> {
        let (who, cluster) = name.strip_suffix(".holdfast")?.split_once('.')?;
        let (role, id) = who.split_once('-')?;
        let role = Role::ALL.into_iter().find(|known| known.name() == role)?;
        if cluster.len() != 32 {
            return None;
        }
        Some((Self { role, id: id.parse().ok()? }, ClusterId(u128::from_str_radix(cluster, 16).ok()?)))
    }

    /// Reads the identity from a certificate, without verifying it. TLS checks the signature.
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> Option<(Self, ClusterId)> {
        let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
        parsed.valid_dns_names().find_map(Self::from_name)
    }
}

impl From<PeerIdentity> for Holder {
    fn from(peer: PeerIdentity) -> Self {
        match peer.role {
            Role::Metadata => Self::Metadata(ServerId(peer.id)),
            Role::Storage => Self::Storage(NodeId(peer.id)),
            Role::Client => Self::Client(peer.id),
            Role::Admin => Self::Admin(peer.id),
        }
    }
}

impl From<Holder> for PeerIdentity {
    fn from(holder: Holder) -> Self {
        match holder {
            Holder::Metadata(ServerId(id)) => Self { role: Role::Metadata, id },
            Holder::Storage(NodeId(id)) => Self { role: Role::Storage, id },
            Holder::Client(id) => Self { role: Role::Client, id },
            Holder::Admin(id) => Self { role: Role::Admin, id },
        }
    }
}

/// The DNS name that states a certificate's validity.
pub(crate) fn validity_name(Validity { issued, lifetime, wall }: Validity) -> String {
    format!("life-{issued}-{lifetime}-{wall}.holdfast")
}

/// Reads the validity from a certificate, without verifying it. `None`: it does not expire.
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> Option<Validity> {
    webpki::EndEntityCert::try_from(certificate).ok()?.valid_dns_names().find_map(|name| {
        let mut numbers = name.strip_prefix("life-")?.strip_suffix(".holdfast")?.split('-').map(|n| n.parse().ok());
        Some(Validity { issued: numbers.next()??, lifetime: numbers.next()??, wall: numbers.next()?? })
    })
}

/// The peers that a caller accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// Any process of the cluster.
    Anyone,
    /// Any process of that role.
    Role(Role),
    /// Only this process.
    Exactly(PeerIdentity),
}

impl fmt::Display for Expect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anyone => f.write_str("peer"),
            Self::Role(role) => f.write_str(role.name()),
            Self::Exactly(peer) => peer.fmt(f),
        }
    }
}

impl From<Option<PeerIdentity>> for Expect {
    fn from(peer: Option<PeerIdentity>) -> Self {
        peer.map_or(Self::Anyone, Self::Exactly)
    }
}

impl Expect {
    fn name(self, cluster: ClusterId) -> String {
        format!("{self}.{cluster}.holdfast")
    }

    /// The name that the other end's certificate must have.
    pub(crate) fn server_name(self, cluster: ClusterId) -> ServerName<'static> {
        ServerName::try_from(self.name(cluster)).expect("role, number and hexadecimal digits are a DNS name")
    }

    /// Whether `peer` meets this expectation.
    pub fn accepts(self, peer: PeerIdentity) -> bool {
        match self {
            Self::Anyone => true,
            Self::Role(role) => peer.role == role,
            Self::Exactly(one) => peer == one,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_certificate_of_a_credential_is_taken_for_that_credential() {
        for id in [CredentialId::CLIENT, CredentialId::ADMIN, CredentialId(1 << 32)] {
            assert_eq!(PeerIdentity::of_credential(id).caller().credential(), Some(id));
        }
    }

    #[test]
    fn certificate_names_round_trip() {
        let cluster = ClusterId(0xfeed);
        for role in Role::ALL {
            let peer = PeerIdentity { role, id: 18_446_744_073_709_551_615 };
            let [exact, ..] = peer.names(cluster);
            assert_eq!(PeerIdentity::from_name(&exact), Some((peer, cluster)));
            assert!(exact.split('.').all(|label| label.len() <= 63));
        }
        for bad in ["metadata-1.feed.holdfast", "metadata-x.0.holdfast", "peer", "metadata-1", "boss-1.0.holdfast"] {
            assert_eq!(PeerIdentity::from_name(bad), None, "{bad}");
        }
    }
}
