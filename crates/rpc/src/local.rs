//! The fast path to a server on this host: a Unix socket that carries clear text after a mutual TLS handshake.
//!
//! ```text
//! dialler                                         server
//!    │ connect to a name made of cluster, role, id and port
//!    │◀──────────── TLS 1.3, both certificates ─────────▶│
//!    │◀──────────── one byte: let in ────────────────────│
//!    │◀═══════════ frames, in the clear ════════════════▶│
//! ```
//!
//! Peers authenticate as they do over the network. The data then stays in kernel memory, where other processes cannot
//! read or change it, so encryption would protect nothing and dominate the cost.
//!
//! * The socket has an abstract name. It is visible in one network namespace, like loopback, and disappears with its
//!   process.
//! * Any process can take the name, but it cannot authenticate as the server. The dialler then uses the network.
//! * The server sends the last byte of the handshake and the dialler the first byte after it, so no clear text is read
//!   as TLS or the reverse. The server sends no session tickets, which could arrive after the switch.

use crate::dial::proven;
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::role::{Expect, PeerIdentity};
use crate::stream::Stream;
use holdfast_types::ClusterId;
use socket2::SockRef;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The byte that a server sends once it has accepted the client's certificate.
const LET_IN: u8 = 1;
/// Requested socket buffer size, so that a large request needs few writes. The kernel may grant less.
const BUFFER_BYTES: usize = 1 << 20;

/// Returns the local socket's name for a server with this port. The leading zero byte makes it abstract.
fn name(cluster: ClusterId, server: PeerIdentity, port: u16) -> String {
    format!("\0holdfast-{cluster}-{server}-{port}")
}

/// Listens on the local socket for `port`. Returns `None` if another process has the name.
pub(crate) fn listen(identity: &Identity, port: u16) -> Option<UnixListener> {
    let name = name(identity.cluster(), identity.me(), port);
    UnixListener::bind(OsStr::from_bytes(name.as_bytes()))
        .inspect_err(|error| tracing::warn!(port, %error, "cannot bind the local socket; using the network"))
        .ok()
}

/// Connects to a server if it is on this host.
pub(crate) async fn dial(identity: &Identity, server: PeerIdentity, port: u16) -> Result<Stream, ConnectError> {
    let name = name(identity.cluster(), server, port);
    let broken = |source| ConnectError::Io { address: shown(server), source };
    let socket = UnixStream::connect(OsStr::from_bytes(name.as_bytes())).await.map_err(broken)?;
    let connector = TlsConnector::from(identity.tls()?.local_client.clone());
    let expected = Expect::Exactly(server).server_name(identity.cluster());
    let mut tls = connector.connect(expected, socket).await.map_err(broken)?;
    if tls.read_u8().await.map_err(broken)? != LET_IN {
        return Err(ConnectError::Hello("the local socket speaks another protocol"));
    }
    let (socket, session) = tls.into_inner();
    let proven = proven(session.peer_certificates(), identity, &shown(server))?;
    stream(socket, proven, shown(server)).map_err(broken)
}

/// Accepts a connection if the client authenticates as a member of our cluster.
pub(crate) async fn admit(identity: &Identity, socket: UnixStream) -> Result<Stream, ConnectError> {
    let broken = |source| ConnectError::Io { address: "local".into(), source };
    let acceptor = TlsAcceptor::from(identity.tls()?.local_server.clone());
    let mut tls = acceptor
        .accept(socket)
        .await
        .map_err(|error| ConnectError::Tls { address: "local".into(), reason: error.to_string() })?;
    let proven = proven(tls.get_ref().1.peer_certificates(), identity, "local")?;
    tls.write_u8(LET_IN).await.map_err(broken)?;
    tls.flush().await.map_err(broken)?;
    stream(tls.into_inner().0, proven, "local".into()).map_err(broken)
}

fn shown(server: PeerIdentity) -> String {
    format!("{server} on this host")
}

fn stream(socket: UnixStream, proven: PeerIdentity, remote: String) -> io::Result<Stream> {
    // Smaller buffers only cost more system calls.
    let _ = SockRef::from(&socket).set_send_buffer_size(BUFFER_BYTES);
    let (read, write) = socket.into_split();
    // Kernel memory is as reliable as our own, so payloads need no checksum here.
    Ok(Stream { read: Box::new(read), write: Box::new(write), proven: Some(proven), covered: true, remote, quic: None })
}
