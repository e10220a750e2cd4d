//! Addresses, transports, and the connected stream that every transport produces.

use crate::error::ConnectError;
use crate::role::PeerIdentity;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use tokio::io::{AsyncRead, AsyncWrite};

/// The protocol that carries a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// QUIC over UDP, mutual TLS 1.3: for control, where many small messages share datagrams.
    Quic,
    /// TCP with mutual TLS 1.3: for data, at half of QUIC's cost per byte.
    Tls,
    /// Clear text over TCP or a Unix socket. TCP peers are not authenticated, so it suits only trusted networks, and
    /// the server logs a warning. On a Unix socket, both ends must run as the same user, or one of them as root.
    Plain,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Quic => "quic",
            Self::Tls => "tls",
            Self::Plain => "plain",
        })
    }
}

/// A peer's address: `host:port`, resolved at every attempt, or `unix:/path`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    /// A host name or IP address, and a port.
    Network(String),
    /// A socket file on this host; [`Transport::Plain`] only.
    Unix(PathBuf),
}

impl FromStr for Address {
    type Err = ConnectError;

    fn from_str(text: &str) -> Result<Self, ConnectError> {
        let bad = |reason| Err(ConnectError::Address { address: text.into(), reason });
        if let Some(path) = text.strip_prefix("unix:") {
            return if path.starts_with('/') {
                Ok(Self::Unix(path.into()))
            } else {
                bad("a socket path must be absolute")
            };
        }
        match text.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(Self::Network(text.into())),
            _ => bad("expected host:port or unix:/path"),
        }
    }
}

impl From<std::net::SocketAddr> for Address {
    fn from(address: std::net::SocketAddr) -> Self {
        Self::Network(address.to_string())
    }
}

impl Address {
    /// The IP address, unless this is a name or a socket file.
    pub(crate) fn ip(&self) -> Option<std::net::IpAddr> {
        match self {
            Self::Network(text) => text.parse::<std::net::SocketAddr>().ok().map(|address| address.ip()),
            Self::Unix(_) => None,
        }
    }

    /// The `host:port`, if the host is a name that must be resolved.
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Network(text) if self.ip().is_none() => Some(text),
            Self::Network(_) | Self::Unix(_) => None,
        }
    }

    /// The port, where there is one.
    pub(crate) fn port(&self) -> Option<u16> {
        match self {
            Self::Network(text) => text.rsplit_once(':')?.1.parse().ok(),
            Self::Unix(_) => None,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(text) => f.write_str(text),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// A connected byte stream, before the hello exchange.
pub(crate) struct Stream {
    pub read: Box<dyn AsyncRead + Send + Unpin>,
    pub write: Box<dyn AsyncWrite + Send + Unpin>,
    /// The peer's identity, if a certificate authenticated it.
    pub proven: Option<PeerIdentity>,
    /// Whether the transport detects corruption itself, as TLS does, so that payloads need no checksum.
    pub covered: bool,
    /// The other end's address, for logs.
    pub remote: String,
    /// Keeps a QUIC connection open.
    pub quic: Option<quinn::Connection>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port_or_a_socket_file() {
        for good in ["127.0.0.1:80", "[::1]:80", "node-1.storage.svc:7000", "unix:/run/holdfast/data"] {
            assert_eq!(good.parse::<Address>().expect(good).to_string(), good);
        }
        for bad in ["", "host", ":80", "host:", "host:99999", "unix:relative"] {
            assert!(bad.parse::<Address>().is_err(), "{bad:?}");
        }
    }
}
