//! Listening sockets and incoming handshakes for each transport.

use crate::admission::Origin;
use crate::dial::{quic_stream, secure, transport_config};
use crate::endpoint::quic_socket;
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::local;
use crate::stream::{Address, Stream, Transport};
use crate::tls;
use quinn::{AsyncUdpSocket, Runtime};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio_rustls::TlsAcceptor;

/// How long a closing QUIC endpoint waits for its peers to acknowledge the close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// A server's initial round-trip estimate. It is long, so that a busy server does not repeat handshake packets whose
/// acknowledgements wait in its socket.
const ROUND_TRIP_FIRST: Duration = Duration::from_millis(100);
/// Milliseconds to wait for a QUIC port to become free. It has never taken more than a few.
const FREE_WAITS: u32 = 1000;

/// The address to which Debian's `/etc/hosts` maps the host's own name.
const DEBIAN_OWN: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);
const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

/// A server's listening sockets: at least one, all with the same port.
pub(crate) struct Listeners(Vec<Listener>);

/// A listening socket.
enum Listener {
    Tls(TcpListener),
    /// The endpoint, and a weak reference to its socket that shows whether a quinn task still holds the socket.
    Quic(quinn::Endpoint, Weak<dyn AsyncUdpSocket>),
}

/// An accepted connection, before any handshake.
pub(crate) enum Accepted {
    Tls(TcpStream, SocketAddr),
    /// On the server's local Unix socket.
    Local(UnixStream),
    Quic(Box<quinn::Incoming>),
}

impl Listeners {
    /// Starts listening, for a name on each of its addresses that this host has. Returns the first of them, with the
    /// actual port if port 0 was requested.
    pub async fn bind(
        identity: &Identity,
        transport: Transport,
        address: &Address,
    ) -> Result<(Self, Address), ConnectError> {
        let broken = |source| ConnectError::Io { address: address.to_string(), source };
        let found: Vec<SocketAddr> = tokio::net::lookup_host(address.as_str()).await.map_err(broken)?.collect();
        let host = std::fs::read_to_string(HOST_NAME_FILE).unwrap_or_default();
        let places = places(address.name(), host.trim(), &found);
        let is_widened = places.iter().any(|place| !found.contains(place));
        if is_widened {
            tracing::info!(%address, "the name is this host's own loopback entry; listening on all addresses");
        }
        let mut listeners = Vec::new();
        let mut first = None::<SocketAddr>;
        let mut skipped = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
        for mut at in places.iter().copied() {
            at.set_port(first.unwrap_or(at).port());
            let bound = match transport {
                Transport::Quic => Listener::quic(identity.tls(), at),
                Transport::Tls => bind(at).await.and_then(|socket| Ok((socket.local_addr()?, Listener::Tls(socket)))),
            };
            match bound {
                Ok((local, listener)) => {
                    first.get_or_insert(local);
                    listeners.push(listener);
                }
                Err(error) if is_not_ours(&error) => skipped = error,
                Err(error) => return Err(broken(error)),
            }
        }
        let mut first = first.ok_or_else(|| broken(skipped))?;
        if is_widened {
            first.set_ip(found[0].ip());
        }
        Ok((Self(listeners), first.into()))
    }

    /// Accepts the next connection on any socket. Returns `None` once an endpoint is closed.
    pub async fn accept(&self) -> io::Result<Option<Accepted>> {
        let mut all: Vec<_> = self.0.iter().map(|listener| Box::pin(listener.accept())).collect();
        std::future::poll_fn(|context| {
            all.iter_mut().map(|one| one.as_mut().poll(context)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }

    /// Frees the port.
    pub async fn close(self) {
        for listener in self.0 {
            listener.close().await;
        }
    }
}

/// The addresses to bind, given those that `name` resolves to on the host called `host`. Other hosts resolve this host's
/// own name to an address that its `/etc/hosts` hides, so such a name means all addresses.
fn places(name: Option<&str>, host: &str, found: &[SocketAddr]) -> Vec<SocketAddr> {
    let label = |text: &str| text.split(['.', ':']).next().unwrap_or_default().to_ascii_lowercase();
    let name = name.filter(|name| !name.to_ascii_lowercase().contains("localhost"));
    let is_host = name.is_some_and(|name| label(name) == label(host));
    let is_own = |ip: IpAddr| ip == DEBIAN_OWN || (is_host && (ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST));
    if let Some(own) = found.iter().find(|at| name.is_some() && is_own(at.ip())) {
        return vec![(Ipv6Addr::UNSPECIFIED, own.port()).into()];
    }
    found.iter().enumerate().filter(|(at, place)| !found[..*at].contains(place)).map(|(_, place)| *place).collect()
}

/// Whether an address could not be bound because it is another host's, or of a family that this host lacks.
fn is_not_ours(error: &io::Error) -> bool {
    use rustix::io::Errno;
    // EINVAL: a link-local address without an interface.
    matches!(Errno::from_io_error(error), Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT | Errno::INVAL))
}

impl Listener {
    fn quic(tls: &tls::Configs, at: SocketAddr) -> io::Result<(SocketAddr, Self)> {
        let mut config = quinn::ServerConfig::with_crypto(tls.quic_server.clone());
        config.transport_config(transport_config(ROUND_TRIP_FIRST));
        let socket = quic_socket(at).or_else(|error| match without_ipv6(&at.to_string(), &error) {
            Some(at) => quic_socket(at),
            None => Err(error),
        })?;
        let runtime = Arc::new(crate::timers::QuicRuntime);
        let socket = runtime.wrap_udp_socket(socket)?;
        let held = Arc::downgrade(&socket);
        let endpoint = quinn::Endpoint::new_with_abstract_socket(tls.quic_endpoint(), Some(config), socket, runtime)?;
        Ok((endpoint.local_addr()?, Self::Quic(endpoint, held)))
    }

    /// Accepts the next connection. Returns `None` once the endpoint is closed.
    async fn accept(&self) -> io::Result<Option<Accepted>> {
        match self {
            Self::Tls(listener) => listener.accept().await.map(|(stream, from)| Some(Accepted::Tls(stream, from))),
            Self::Quic(endpoint, _) => Ok(endpoint.accept().await.map(|incoming| Accepted::Quic(Box::new(incoming)))),
        }
    }

    /// Frees the port.
    async fn close(self) {
        let Self::Quic(endpoint, held) = self else { return };
        endpoint.close(0u32.into(), b"");
        // Dead peers never acknowledge the close, and QUIC would wait three probe timeouts for them.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
        drop(endpoint);
        // quinn's task releases the socket slightly later, without a notification.
        for _ in 0..FREE_WAITS {
            if held.strong_count() == 0 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Binds `address`, falling back to IPv4 on hosts without IPv6.
async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let error = match TcpListener::bind(address).await {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };
    match without_ipv6(&address.to_string(), &error) {
        Some(address) => TcpListener::bind(address).await,
        None => Err(error),
    }
}

/// Returns the IPv4 wildcard address if binding `[::]` failed because the kernel has no IPv6 (`ipv6.disable=1`).
fn without_ipv6(address: &str, error: &io::Error) -> Option<SocketAddr> {
    let port = address.strip_prefix("[::]:")?.parse().ok()?;
    // These errors concern the port, not IPv6, so they must reach the user.
    let is_port_error = matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied);
    (!is_port_error).then(|| (Ipv4Addr::UNSPECIFIED, port).into())
}

impl Accepted {
    /// Returns the remote address, for logs.
    pub fn remote(&self) -> String {
        match self {
            Self::Tls(_, from) => from.to_string(),
            Self::Local(_) => "local".into(),
            Self::Quic(incoming) => incoming.remote_address().to_string(),
        }
    }

    /// Returns the remote IP address; loopback for the local socket.
    pub fn source(&self) -> IpAddr {
        match self {
            Self::Tls(_, from) => from.ip(),
            Self::Local(_) => Ipv4Addr::LOCALHOST.into(),
            Self::Quic(incoming) => incoming.remote_address().ip(),
        }
    }

    /// Returns the queue in which the attempt waits for its handshake.
    pub fn origin(&self, identity: &Identity) -> Origin {
        match self {
            Self::Local(_) => Origin::Local,
            Self::Tls(..) | Self::Quic(_) if identity.directory().has_server_at(self.source()) => Origin::Server,
            Self::Tls(..) | Self::Quic(_) => Origin::Other,
        }
    }

    /// Whether the caller has closed its socket. Over QUIC, only [`Self::put_off`] finds that out.
    pub fn is_abandoned(&self) -> bool {
        let socket = match self {
            Self::Tls(stream, _) => stream.as_fd(),
            Self::Local(stream) => stream.as_fd(),
            Self::Quic(_) => return false,
        };
        rustix::event::poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
    }

    /// Whether this is a QUIC caller's first packet, which may have lain in the socket for any time.
    pub fn is_unconfirmed(&self) -> bool {
        matches!(self, Self::Quic(incoming) if incoming.may_retry())
    }

    /// Drops the attempt, in such a way that a QUIC caller that still waits repeats it: at once after a Retry packet
    /// (RFC 9000, section 8.1.2), or with its next retransmission if it has had one already.
    pub fn put_off(self) {
        if let Self::Quic(incoming) = self
            && let Err(repeated) = (*incoming).retry()
        {
            repeated.into_incoming().ignore();
        }
    }

    /// Runs the transport's handshake. The hello exchange comes next.
    pub async fn admit(self, identity: &Identity) -> Result<Stream, ConnectError> {
        let remote = self.remote();
        match self {
            Self::Local(stream) => local::admit(identity, stream).await,
            Self::Tls(tcp, _) => {
                let acceptor = TlsAcceptor::from(identity.tls().server.clone());
                secure(|socket| acceptor.accept(socket), identity, tcp, &remote).await
            }
            Self::Quic(incoming) => {
                let failed =
                    |e: quinn::ConnectionError| ConnectError::Quic { address: remote.clone(), reason: e.to_string() };
                let connection = (*incoming).await.map_err(failed)?;
                let (write, read) = connection.accept_bi().await.map_err(failed)?;
                quic_stream(identity, connection, write, read, remote)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_bound_on_all_its_addresses_and_the_hosts_own_on_every_address() {
        let parse = |all: &[&str]| all.iter().map(|at| at.parse().expect(at)).collect::<Vec<SocketAddr>>();
        let both = parse(&["[2001:db8::1]:7", "10.9.0.1:7"]);
        assert_eq!(places(Some("store:7"), "box", &[both.clone(), both.clone()].concat()), both);
        for (name, own) in [("store:7", "127.0.1.1:7"), ("box:7", "127.0.0.1:7"), ("Box.example:7", "[::1]:7")] {
            assert_eq!(places(Some(name), "box", &parse(&[own])), parse(&["[::]:7"]));
        }
        for (name, host, only) in [
            (Some("localhost:7"), "localhost", "127.0.0.1:7"),
            (None, "box", "127.0.1.1:7"),
            (Some("box:7"), "box", "127.0.0.2:7"),
            (Some("store:7"), "box", "127.0.0.1:7"),
            (Some("ip6-loopback:7"), "box", "[::1]:7"),
        ] {
            assert_eq!(places(name, host, &parse(&[only])), parse(&[only]));
        }
    }

    #[test]
    fn wildcard_falls_back_to_ipv4() {
        let none = io::Error::from_raw_os_error(97); // EAFNOSUPPORT
        assert_eq!(without_ipv6("[::]:4100", &none), Some(([0, 0, 0, 0], 4100).into()));
        assert_eq!(without_ipv6("[::1]:4100", &none), None, "that is one address, and it is not there");
        assert_eq!(without_ipv6("[::]:4100", &io::ErrorKind::AddrInUse.into()), None);
    }
}
