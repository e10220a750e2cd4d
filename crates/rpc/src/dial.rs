//! Outgoing connections over QUIC and TLS.

use crate::endpoint::Endpoint;
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::port;
use crate::read_ahead::{BUFFER_BYTES, ReadAhead};
use crate::role::{Expect, PeerIdentity};
use crate::stream::{Proven, Stream};
use quinn::crypto::rustls::QuicClientConfig;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Join;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::{TlsConnector, TlsStream};

/// A caller's initial round-trip estimate. With RFC 9002's default of 333 ms, a first packet that arrives before the
/// server is up would be retransmitted only after a second.
const ROUND_TRIP_FIRST: Duration = Duration::from_millis(10);
/// The estimate for a server that may be overloaded. With the short one, each attempt sends it a dozen first packets.
const ROUND_TRIP_SLOW: Duration = Duration::from_millis(333);

/// What carries TLS.
type TcpSocket = Join<ReadAhead<OwnedReadHalf>, OwnedWriteHalf>;

/// Connects to one address over TCP.
pub(crate) async fn tls(identity: &Identity, remote: &str, expected: Expect) -> Result<Stream, ConnectError> {
    let tcp = TcpStream::connect(remote).await.map_err(|source| ConnectError::Io { address: remote.into(), source })?;
    let name = expected.server_name(identity.cluster());
    let connector = TlsConnector::from(identity.tls().client.clone());
    secure(|socket| connector.connect(name, socket), identity, tcp, remote).await
}

/// Runs the TLS handshake on a TCP socket, as its client or its server.
pub(crate) async fn secure<Handshake: Future<Output = io::Result<impl Into<TlsStream<TcpSocket>>>>>(
    handshake: impl FnOnce(TcpSocket) -> Handshake,
    identity: &Identity,
    tcp: TcpStream,
    remote: &str,
) -> Result<Stream, ConnectError> {
    let failed = |error: io::Error| match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(reason) => ConnectError::Tls { address: remote.into(), reason: reason.to_string() },
        None => ConnectError::Io { address: remote.into(), source: error },
    };
    tcp.set_nodelay(true).map_err(failed)?;
    let (read, write) = tcp.into_split();
    let mut tls = handshake(tokio::io::join(ReadAhead::new(read), write)).await.map_err(failed)?.into();
    match &mut tls {
        TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES)),
        TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES)),
    }
    let proven = proven(tls.get_ref().1.peer_certificates(), identity, remote)?;
    let (read, write) = tokio::io::split(tls);
    Ok(Stream { read: Box::new(read), write: Box::new(write), proven, remote: remote.into(), quic: None })
}

/// Returns the identity in the peer's certificate. TLS has already verified that our cluster's authority signed it.
pub(crate) fn proven(
    chain: Option<&[rustls::pki_types::CertificateDer<'static>]>,
    identity: &Identity,
    remote: &str,
) -> Result<Proven, ConnectError> {
    let no = |reason: &str| ConnectError::Tls { address: remote.into(), reason: reason.into() };
    let certificate = chain.and_then(<[_]>::first).ok_or_else(|| no("the peer sent no certificate"))?;
    let (peer, cluster) =
        PeerIdentity::from_certificate(certificate).ok_or_else(|| no("its certificate names no role and id"))?;
    if cluster != identity.cluster() {
        return Err(ConnectError::Cluster { theirs: cluster, ours: identity.cluster() });
    }
    Ok(Proven { peer, chain: chain.unwrap_or_default().to_vec() })
}

/// Connects to one address over QUIC. `is_slow` says that the last attempt has found the server silent or overloaded.
pub(crate) async fn quic(
    identity: &Identity,
    endpoint: &Endpoint,
    remote: &str,
    expected: Expect,
    is_slow: bool,
) -> Result<Stream, ConnectError> {
    let round_trip = if is_slow { ROUND_TRIP_SLOW } else { ROUND_TRIP_FIRST };
    let failed = |reason: String| ConnectError::Quic { address: remote.into(), reason };
    let address = endpoint.resolve(remote).await.map_err(|e| failed(e.to_string()))?;
    let config: Arc<QuicClientConfig> = identity.tls().quic_client.clone();
    let mut config = quinn::ClientConfig::new(config);
    config.transport_config(transport_config(round_trip));
    let name = expected.server_name(identity.cluster());
    let connecting = endpoint.connect(config, address, &name.to_str()).map_err(|e| failed(e.to_string()))?;
    let connection = tokio::select! {
        connected = connecting => connected.map_err(|error| quic_refused(remote.into(), &error))?,
        // Otherwise dialling a dead server would take the full timeout.
        Ok(Some(source)) = port::closed(address, round_trip, || true) => {
            return Err(ConnectError::Io { address: remote.into(), source });
        }
    };
    let (write, read) = connection.open_bi().await.map_err(|error| quic_refused(remote.into(), &error))?;
    quic_stream(identity, connection, write, read, remote.into())
}

/// Distinguishes a rejected identity from other failures. TLS alerts have their own range of QUIC error codes.
pub(crate) fn quic_refused(address: String, error: &quinn::ConnectionError) -> ConnectError {
    let code = match error {
        quinn::ConnectionError::TransportError(ours) => ours.code.into(),
        quinn::ConnectionError::ConnectionClosed(theirs) => theirs.error_code.into(),
        _ => 0u64,
    };
    let reason = error.to_string();
    if (0x100..0x200).contains(&code) {
        ConnectError::Tls { address, reason }
    } else {
        ConnectError::Quic { address, reason }
    }
}

/// Wraps the single stream of a QUIC connection.
pub(crate) fn quic_stream(
    identity: &Identity,
    connection: quinn::Connection,
    write: quinn::SendStream,
    read: quinn::RecvStream,
    remote: String,
) -> Result<Stream, ConnectError> {
    let chain = connection
        .peer_identity()
        .and_then(|any| any.downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>().ok());
    let proven = proven(chain.as_deref().map(Vec::as_slice), identity, &remote)?;
    Ok(Stream { read: Box::new(read), write: Box::new(write), proven, remote, quic: Some(connection) })
}

/// One stream per connection, large windows, quick to notice a dead peer. `round_trip` is the initial estimate.
pub(crate) fn transport_config(round_trip: Duration) -> Arc<quinn::TransportConfig> {
    let mut config = quinn::TransportConfig::default();
    let mut mtu = quinn::MtuDiscoveryConfig::default();
    // quinn passes ten datagrams to the kernel at once. With a larger MTU, such a batch can exceed 64 KiB and is then
    // lost without an error.
    mtu.upper_bound(6000);
    let idle = Duration::from_secs(5).try_into().expect("five seconds fit into a QUIC timeout");
    // quinn's ten packets would cost a new mount a further round trip for its first listing of a thousand names.
    let mut congestion = quinn::congestion::CubicConfig::default();
    congestion.initial_window(64 << 10);
    config
        .initial_rtt(round_trip)
        .congestion_controller_factory(Arc::new(congestion))
        .mtu_discovery_config(Some(mtu))
        .max_concurrent_bidi_streams(1u32.into())
        .max_concurrent_uni_streams(0u32.into())
        .stream_receive_window((16u32 << 20).into())
        .receive_window((32u32 << 20).into())
        .send_window(32 << 20)
        // Heartbeat frames come sooner, unless flow control holds them back.
        .keep_alive_interval(Some(Duration::from_secs(3)))
        .max_idle_timeout(Some(idle));
    Arc::new(config)
}
