//! Error types. [`RpcError`] says whether a failed request may have been executed.

use crate::role::{Expect, PeerIdentity};
use holdfast_types::ClusterId;
use holdfast_wire::build::Incompatible;
use holdfast_wire::frame::FrameError;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Why a certificate, key or identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file's path.
        path: std::path::PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A PEM file is malformed or has the wrong content.
    #[error("{what} is not usable PEM: {reason}")]
    Pem {
        /// Which part of the identity.
        what: &'static str,
        /// The parser's message.
        reason: String,
    },
    /// The certificate does not identify a process of a Holdfast cluster.
    #[error("the certificate names no role and id of a Holdfast cluster")]
    Nameless,
    /// The certificate was signed by another authority, or by another tool for another time.
    #[error(
        "the certificate {path} is not valid for the authority {authority}: {reason}. Get new files with `holdfast \
         admin ca issue` or `holdfast admin credential create`"
    )]
    Refused {
        /// The certificate's path.
        path: std::path::PathBuf,
        /// The path of the authority's certificate.
        authority: std::path::PathBuf,
        /// The verifier's message.
        reason: String,
    },
    /// A certificate, key or token does not belong to the others, or has the wrong form.
    #[error("{0}")]
    Unfit(String),
    /// TLS does not accept the key or certificates.
    #[error("TLS refuses the identity: {0}")]
    Tls(#[from] rustls::Error),
    /// A certificate could not be made.
    #[error("cannot make a certificate: {0}")]
    Issue(#[from] rcgen::Error),
}

/// An error in establishing a connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address is unreachable, or the connection broke during setup.
    #[error("{address}: {source}")]
    Io {
        /// The remote address.
        address: String,
        /// The I/O error.
        source: io::Error,
    },
    /// The QUIC handshake failed.
    #[error("{address}: {reason}")]
    Quic {
        /// The remote address.
        address: String,
        /// QUIC's message.
        reason: String,
    },
    /// The peer's certificate has the wrong authority, role or id, or the peer rejected ours.
    #[error("{address}: identity not accepted: {reason}")]
    Tls {
        /// The remote address.
        address: String,
        /// TLS's message.
        reason: String,
    },
    /// The address belongs to an unexpected peer.
    #[error("{address}: expected {expected}, found {found}")]
    Stranger {
        /// The remote address.
        address: String,
        /// The expected peer.
        expected: Expect,
        /// The peer that answered.
        found: PeerIdentity,
    },
    /// A process of another cluster.
    #[error("it belongs to cluster {theirs}, we belong to {ours}")]
    Cluster { theirs: ClusterId, ours: ClusterId },
    /// The peer's first frame is not a hello, or contradicts its certificate.
    #[error("invalid hello: {0}")]
    Hello(&'static str),
    /// Not our protocol, or another version of it.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// Its build and ours have no protocol level in common.
    #[error(transparent)]
    Incompatible(#[from] Incompatible),
    /// The attempt timed out.
    #[error("no connection within {}", holdfast_types::readable::duration(*.0))]
    Timeout(Duration),
    /// This process's own identity is unusable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The address is malformed, or does not suit the transport.
    #[error("{address}: {reason}")]
    Address {
        /// The address as given.
        address: String,
        /// The problem.
        reason: &'static str,
    },
}

impl ConnectError {
    /// Whether the host reported that the port is closed. A dead or unreachable host reports nothing.
    pub fn is_refused(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// What the operator of a server can do if this error keeps it from listening.
    pub fn listen_remedy(&self) -> &'static str {
        match self {
            Self::Io { source, .. } => match source.kind() {
                io::ErrorKind::AddrNotAvailable => {
                    "This host has no such address: compare `ip address` with the server's config.toml"
                }
                io::ErrorKind::AddrInUse => "Stop the process that has the port; `ss -tulpn` names it",
                io::ErrorKind::PermissionDenied => "A port below 1024 needs root or CAP_NET_BIND_SERVICE",
                _ => "Check the addresses in the server's config.toml",
            },
            _ => "Check the addresses and certificates in the server's config.toml",
        }
    }
}

/// The reason for which the peer's RPC layer refused a request. The numbers go on the wire and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum Refusal {
    /// The request was dropped without an answer; it may have been executed.
    Abandoned = 1,
    /// The deadline had passed on arrival. Not executed.
    Late = 2,
    /// Too much work is waiting. Not executed.
    Busy = 3,
    /// The server is shutting down. Not executed.
    Closing = 4,
    /// The peer's build does not know the request, or its role does not serve it. Not executed.
    Unsupported = 5,
    /// A reason that this build does not know.
    Other = 6,
}

impl Refusal {
    pub(crate) const fn from_u16(number: u16) -> Self {
        match number {
            1 => Self::Abandoned,
            2 => Self::Late,
            3 => Self::Busy,
            4 => Self::Closing,
            5 => Self::Unsupported,
            _ => Self::Other,
        }
    }
}

/// The reason why a call got no response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RpcError {
    /// The peer cannot be reached. Never sent.
    #[error("{peer} cannot be reached: {source}")]
    Unreachable {
        /// The peer's name.
        peer: Arc<str>,
        /// The connection error.
        source: Arc<ConnectError>,
    },
    /// The connection closed, before or after the request was sent.
    #[error("connection to {peer} closed: {reason}")]
    Closed {
        /// The peer's name.
        peer: Arc<str>,
        /// Whether the request may have been sent.
        sent: bool,
        /// Why the connection closed.
        reason: Arc<str>,
    },
    /// The deadline passed, before or after the request was sent.
    #[error("no answer from {peer} within {}", holdfast_types::readable::duration(*.waited))]
    Deadline {
        /// The peer's name.
        peer: Arc<str>,
        /// Whether the request may have been sent.
        sent: bool,
        /// The call's timeout.
        waited: Duration,
    },
    /// Too many requests are in flight. Never sent.
    #[error("too many requests in flight to {peer}")]
    Full {
        /// The peer's name.
        peer: Arc<str>,
    },
    /// The request exceeds the frame limits, which is the caller's bug. Never sent.
    #[error(transparent)]
    TooLarge(FrameError),
    /// The peer's RPC layer refused the request.
    #[error("{peer} refused: {refusal:?}")]
    Refused {
        /// The peer's name.
        peer: Arc<str>,
        /// The peer's reason.
        refusal: Refusal,
    },
}

impl RpcError {
    /// Whether the request may have been executed: false means it certainly was not.
    pub const fn may_have_executed(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Full { .. } | Self::TooLarge(_) => false,
            Self::Closed { sent, .. } | Self::Deadline { sent, .. } => *sent,
            Self::Refused { refusal, .. } => match refusal {
                Refusal::Abandoned | Refusal::Other => true,
                Refusal::Late | Refusal::Busy | Refusal::Closing | Refusal::Unsupported => false,
            },
        }
    }

    /// The two builds, if the call failed because they have no protocol level in common.
    pub fn incompatible(&self) -> Option<Incompatible> {
        match self {
            Self::Unreachable { source, .. } => match **source {
                ConnectError::Incompatible(builds) => Some(builds),
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether the connection is down, so that the caller should try another server.
    pub const fn is_connection_closed(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Closed { .. } => true,
            Self::Refused { refusal, .. } => matches!(refusal, Refusal::Closing),
            Self::Deadline { .. } | Self::Full { .. } | Self::TooLarge(_) => false,
        }
    }
}

/// The reason why a one-way message was dropped immediately.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CastError {
    /// There is no connection.
    #[error("not connected")]
    NotConnected,
    /// The send queue is full.
    #[error("queue is full")]
    Full,
    /// The message exceeds the frame limits.
    #[error(transparent)]
    TooLarge(#[from] FrameError),
}
