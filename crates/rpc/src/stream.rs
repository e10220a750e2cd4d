//! Addresses, transports, and the connected stream that every transport produces.

use crate::error::ConnectError;
use crate::role::PeerIdentity;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use tokio::io::{AsyncRead, AsyncWrite};

/// The protocol that carries a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// QUIC over UDP, mutual TLS 1.3: for control, where many small messages share datagrams.
    Quic,
    /// TCP with mutual TLS 1.3: for data, at half of QUIC's cost per byte.
    Tls,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Quic => "quic",
            Self::Tls => "tls",
        })
    }
}

/// A peer's address: `host:port`, resolved at every attempt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    text: String,
    port: u16,
}

impl FromStr for Address {
    type Err = ConnectError;

    fn from_str(text: &str) -> Result<Self, ConnectError> {
        if let Some((host, port)) = text.rsplit_once(':')
            && !host.is_empty()
            && let Ok(port) = port.parse()
        {
            return Ok(Self { text: text.into(), port });
        }
        Err(ConnectError::Address { address: text.into(), reason: "expected host:port" })
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self { text: address.to_string(), port: address.port() }
    }
}

impl Address {
    /// The `host:port`.
    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    /// The IP address, unless the host is a name.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.text.parse::<SocketAddr>().ok().map(|address| address.ip())
    }

    /// The `host:port`, if the host is a name that must be resolved.
    pub(crate) fn name(&self) -> Option<&str> {
        self.ip().is_none().then_some(self.as_str())
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// What a peer has proved in its handshake.
pub(crate) struct Proven {
    pub peer: PeerIdentity,
    /// Its certificates. There is at least one.
    pub chain: Vec<rustls::pki_types::CertificateDer<'static>>,
}

/// An authenticated byte stream, before the hello exchange.
pub(crate) struct Stream {
    pub read: Box<dyn AsyncRead + Send + Unpin>,
    pub write: Box<dyn AsyncWrite + Send + Unpin>,
    /// The identity in the peer's verified certificate.
    pub proven: Proven,
    /// The other end's address, for logs.
    pub remote: String,
    /// Keeps a QUIC connection open.
    pub quic: Option<quinn::Connection>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for good in ["127.0.0.1:80", "[::1]:80", "node-1.storage.svc:7000"] {
            assert_eq!(good.parse::<Address>().expect(good).to_string(), good);
        }
        for bad in ["", "host", ":80", "host:", "host:99999", "/run/holdfast/data"] {
            assert!(bad.parse::<Address>().is_err(), "{bad:?}");
        }
    }
}
