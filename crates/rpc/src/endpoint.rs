//! The socket of a lane's QUIC connections. It tells a slow server from a dead one.
//!
//! quinn reports nothing until a handshake is complete, but any datagram from the server shows that it is alive, even a
//! late answer to an earlier attempt.

use crate::timers::QuicRuntime;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, UdpPoller};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Requested size of a UDP socket's buffers, to absorb bursts while we are busy. The kernel may grant less.
const UDP_BUFFER_BYTES: usize = 8 << 20;

/// Binds the UDP socket of a caller or a server.
pub(crate) fn quic_socket(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    use socket2::{Domain, Protocol, Socket, Type};
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Smaller buffers only cost retransmissions.
    let _ = socket.set_recv_buffer_size(UDP_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(UDP_BUFFER_BYTES);
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// An endpoint for outgoing QUIC connections, one at a time. Dropping it closes them.
pub(crate) struct Endpoint {
    quinn: quinn::Endpoint,
    socket: Arc<Socket>,
}

impl Endpoint {
    pub fn new() -> io::Result<Self> {
        let bind = |any: IpAddr| quic_socket((any, 0).into());
        let bound = bind(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| bind(Ipv4Addr::UNSPECIFIED.into()))?;
        let socket = Arc::new(Socket { inner: QuicRuntime.wrap_udp_socket(bound)?, last_sender: Mutex::default() });
        let config = quinn::EndpointConfig::default();
        let quinn = quinn::Endpoint::new_with_abstract_socket(config, None, socket.clone(), Arc::new(QuicRuntime))?;
        Ok(Self { quinn, socket })
    }

    /// Resolves `remote` to an address that this socket can reach. An IPv6 socket reaches both families.
    pub async fn resolve(&self, remote: &str) -> io::Result<SocketAddr> {
        let v6 = self.quinn.local_addr()?.is_ipv6();
        let found = tokio::net::lookup_host(remote).await?.find(|address| v6 || address.is_ipv4());
        found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the name has no usable address"))
    }

    /// Begins an attempt.
    pub fn connect(
        &self,
        config: quinn::ClientConfig,
        address: SocketAddr,
        name: &str,
    ) -> Result<quinn::Connecting, quinn::ConnectError> {
        *self.socket.last_sender.lock() = None;
        self.quinn.connect_with(config, address, name)
    }

    /// Whether a host has sent anything since the attempt began.
    pub fn has_heard(&self, host: IpAddr) -> bool {
        *self.socket.last_sender.lock() == Some(host.to_canonical())
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.quinn.close(0u32.into(), b"");
    }
}

#[derive(Debug)]
struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    last_sender: Mutex<Option<IpAddr>>,
}

impl AsyncUdpSocket for Socket {
    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.inner.poll_recv(context, buffers, meta))?;
        if let Some(last) = meta[..count].last() {
            *self.last_sender.lock() = Some(last.addr.ip().to_canonical());
        }
        Poll::Ready(Ok(count))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
