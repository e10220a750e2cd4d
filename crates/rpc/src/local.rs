//! The fast path to a server on this host: a Unix socket that carries clear text after a mutual TLS handshake.
//!
//! ```text
//! dialler                                         server
//!    │ connect to a name made of cluster, role, id and port
//!    │◀──────────── TLS 1.3, both certificates ─────────▶│
//!    │◀──────────── let in; its user, if asked ──────────│
//!    │◀═══════════ frames, in the clear ════════════════▶│
//! ```
//!
//! Peers authenticate as they do over the network. A handshake also succeeds through a relay, and only the record layer
//! would bind later data to it. So each end checks by `SO_PEERCRED` who is at the other end of its socket. The data then
//! stays in kernel memory, where encryption would protect nothing and dominate the cost.
//!
//! Invariant: clear text goes only to root, to the own user, or from a root dialler to the user that the authenticated
//! server names as its own. Every other pair uses the network transport, which keeps the record layer.
//!
//! * The socket has an abstract name. It is visible in one network namespace, like loopback, and disappears with its
//!   process. Any process can take the name, so a dialler tries it only for a server at one of this host's addresses.
//! * The server sends the last byte of the handshake and the dialler the first byte after it, so no clear text is read
//!   as TLS or the reverse. The server sends no session tickets, which could arrive after the switch.

use crate::dial::proven;
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::role::{Expect, PeerIdentity};
use crate::stream::{Address, Proven, Stream};
use crate::tls::ALPN_LOCAL_NAMED;
use holdfast_types::ClusterId;
use socket2::SockRef;
use std::ffi::OsStr;
use std::io;
use std::net::UdpSocket;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The byte that a server sends once it has accepted the client's certificate.
const LET_IN: u8 = 1;
/// The default of `kernel.overflowuid`.
const OVERFLOW_UID: u32 = 65_534;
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

/// Whether an address belongs to this network namespace. Sends nothing to it.
pub(crate) async fn is_on_this_host(address: &Address) -> bool {
    let found = crate::resolver::find(address).await;
    found.is_ok_and(|found| found.iter().any(|at| UdpSocket::bind((at.ip(), 0)).is_ok()))
}

/// The users at the two ends of a socket.
#[derive(Clone, Copy)]
struct Users {
    own: u32,
    /// `None` if our user namespace may have no id for it: the kernel then reports the overflow id, which users share.
    peer: Option<u32>,
}

impl Users {
    fn of(socket: &UnixStream) -> Self {
        Self::new(rustix::process::geteuid().as_raw(), socket.peer_cred().ok().map(|peer| peer.uid()))
    }

    fn new(own: u32, peer: Option<u32>) -> Self {
        let overflow = std::fs::read_to_string("/proc/sys/kernel/overflowuid").ok();
        let overflow = overflow.and_then(|text| text.trim().parse().ok()).unwrap_or(OVERFLOW_UID);
        Self { own, peer: peer.filter(|user| *user != overflow) }
    }

    /// Whether the peer could read this process's keys anyway.
    fn is_peer_trusted(self) -> bool {
        self.peer.is_some_and(|peer| peer == 0 || peer == self.own)
    }
}

/// A user's id with the kernel and the namespaces in which it is valid. `None` without `/proc`.
fn full_name(user: u32) -> Option<String> {
    let users = std::fs::metadata("/proc/thread-self/ns/user").ok()?;
    Some(format!("{}/{}/{user}", crate::kernel_label()?, users.ino()))
}

/// Connects to a server if it is on this host.
pub(crate) async fn dial(identity: &Identity, server: PeerIdentity, port: u16) -> Result<Stream, ConnectError> {
    let name = name(identity.cluster(), server, port);
    let broken = |source| ConnectError::Io { address: shown(server), source };
    let socket = UnixStream::connect(OsStr::from_bytes(name.as_bytes())).await.map_err(broken)?;
    let users = Users::of(&socket);
    dial_on(identity, server, socket, users).await
}

async fn dial_on(
    identity: &Identity,
    server: PeerIdentity,
    socket: UnixStream,
    users: Users,
) -> Result<Stream, ConnectError> {
    let broken = |source| ConnectError::Io { address: shown(server), source };
    let untrusted = || ConnectError::Hello("another user holds the local socket");
    // A server usually runs as a user of its own, and its mounts as root. Such a server must name its user.
    let (config, claim_needed) = if users.is_peer_trusted() {
        (&identity.tls().local_client, None)
    } else if users.own == 0 {
        (&identity.tls().local_named_client, Some(users.peer.and_then(full_name).ok_or_else(untrusted)?))
    } else {
        return Err(untrusted());
    };
    let connector = TlsConnector::from(config.clone());
    let expected = Expect::Exactly(server).server_name(identity.cluster());
    let mut tls = connector.connect(expected, socket).await.map_err(broken)?;
    if tls.read_u8().await.map_err(broken)? != LET_IN {
        return Err(ConnectError::Hello("the local socket speaks another protocol"));
    }
    if let Some(needed) = claim_needed {
        let mut claim = vec![0; tls.read_u8().await.map_err(broken)?.into()];
        tls.read_exact(&mut claim).await.map_err(broken)?;
        if claim != needed.as_bytes() {
            return Err(untrusted());
        }
    }
    let (socket, session) = tls.into_inner();
    let proven = proven(session.peer_certificates(), identity, &shown(server))?;
    stream(socket, proven, shown(server)).map_err(broken)
}

/// Accepts a connection if the client authenticates as a member of our cluster, and runs as root or as our user.
pub(crate) async fn admit(identity: &Identity, socket: UnixStream) -> Result<Stream, ConnectError> {
    let users = Users::of(&socket);
    admit_on(identity, socket, users).await
}

async fn admit_on(identity: &Identity, socket: UnixStream, users: Users) -> Result<Stream, ConnectError> {
    let broken = |source| ConnectError::Io { address: "local".into(), source };
    if !users.is_peer_trusted() {
        return Err(ConnectError::Hello("another user has dialled the local socket; it must use the network"));
    }
    let acceptor = TlsAcceptor::from(identity.tls().local_server.clone());
    let mut tls = acceptor
        .accept(socket)
        .await
        .map_err(|error| ConnectError::Tls { address: "local".into(), reason: error.to_string() })?;
    let proven = proven(tls.get_ref().1.peer_certificates(), identity, "local")?;
    let mut last = vec![LET_IN];
    if tls.get_ref().1.alpn_protocol() == Some(ALPN_LOCAL_NAMED) {
        let claim = full_name(users.own).unwrap_or_default();
        last.push(u8::try_from(claim.len()).expect("a boot id and three numbers are short"));
        last.extend(claim.bytes());
    }
    tls.write_all(&last).await.map_err(broken)?;
    tls.flush().await.map_err(broken)?;
    stream(tls.into_inner().0, proven, "local".into()).map_err(broken)
}

fn shown(server: PeerIdentity) -> String {
    format!("{server} on this host")
}

fn stream(socket: UnixStream, proven: Proven, remote: String) -> io::Result<Stream> {
    // Smaller buffers only cost more system calls.
    let _ = SockRef::from(&socket).set_send_buffer_size(BUFFER_BYTES);
    let (read, write) = socket.into_split();
    Ok(Stream { read: Box::new(read), write: Box::new(write), proven, remote, quic: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::Authority;
    use crate::role::Role;

    const USER: u32 = 1000;
    const STRANGER: u32 = 1001;
    const SERVER: PeerIdentity = PeerIdentity { role: Role::Storage, id: 1 };

    /// Whether the dialler and the server go on in clear text, if they run as these users and a `relay` is between them.
    async fn goes_clear(dialler: u32, relay: Option<u32>, server: u32) -> [bool; 2] {
        let authority = Authority::create(ClusterId(7)).expect("keys");
        let identity = |who| authority.issue(who).expect("issued").identity().expect("usable");
        let ours = identity(PeerIdentity { role: Role::Client, id: 2 });
        let theirs = identity(SERVER);
        let (near, far) = UnixStream::pair().expect("a pair");
        let (dialled, admitted) = tokio::join!(
            dial_on(&ours, SERVER, near, Users::new(dialler, relay.or(Some(server)))),
            admit_on(&theirs, far, Users::new(server, relay.or(Some(dialler))))
        );
        [dialled.is_ok(), admitted.is_ok()]
    }

    #[tokio::test]
    async fn clear_text_goes_only_to_a_trusted_user() {
        assert_eq!(goes_clear(0, None, 0).await, [true, true]);
        assert_eq!(goes_clear(USER, None, USER).await, [true, true]);
        assert_eq!(goes_clear(0, None, USER).await, [true, true], "the server names its user");
        assert_eq!(goes_clear(USER, None, 0).await, [false, false]);
        assert_eq!(goes_clear(OVERFLOW_UID, None, OVERFLOW_UID).await, [false, false], "it may be any user");
        for (dialler, server) in [(0, 0), (0, USER), (USER, USER)] {
            assert_eq!(goes_clear(dialler, Some(STRANGER), server).await, [false, false]);
        }
    }

    #[tokio::test]
    async fn a_root_dialler_refuses_a_user_that_the_server_does_not_name() {
        let authority = Authority::create(ClusterId(7)).expect("keys");
        let identity = authority.issue(SERVER).expect("issued").identity().expect("usable");
        let (near, far) = UnixStream::pair().expect("a pair");
        let (dialled, _admitted) = tokio::join!(
            dial_on(&identity, SERVER, near, Users::new(0, Some(STRANGER))),
            admit_on(&identity, far, Users::new(USER, Some(0)))
        );
        assert!(matches!(dialled, Err(ConnectError::Hello(_))));
    }

    #[tokio::test]
    async fn only_this_hosts_addresses_count_as_local() {
        assert!(is_on_this_host(&"127.0.0.1:1".parse().expect("an address")).await);
        // Reserved for documentation (RFC 5737).
        assert!(!is_on_this_host(&"203.0.113.9:1".parse().expect("an address")).await);
    }
}
