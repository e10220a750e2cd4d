//! Both directions against a whole rustls connection, which release 0.1.0 uses.

use super::{BUFFER_BYTES, CONTENT_BYTES_MAX, HEADER_BYTES, Opener, Sealer, protect};
use crate::ca::Authority;
use crate::handshake;
use crate::keyring::provider;
use crate::{Expect, PeerIdentity, Role};
use holdfast_types::ClusterId;
use holdfast_types::prng::Prng;
use rustls::client::UnbufferedClientConnection;
use rustls::crypto::CryptoProvider;
use rustls::server::{ServerSessionMemoryCache, UnbufferedServerConnection};
use rustls::{ClientConfig, Error, SupportedCipherSuite};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// What a record adds to its content: the header, the content type and the tag.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + 16;

struct Pair {
    opener: Opener<ReadHalf<DuplexStream>>,
    sealer: Sealer<WriteHalf<DuplexStream>>,
    rustls: TlsStream<DuplexStream>,
}

/// Connects us to rustls over a pipe that holds `capacity` bytes.
async fn pair(we_dial: bool, suite: SupportedCipherSuite, capacity: usize) -> Pair {
    let cluster = ClusterId(5);
    let me = PeerIdentity { role: Role::Storage, id: 1 };
    let identity = Authority::create(cluster).expect("keys").issue(me).expect("issued").identity().expect("usable");
    let configs = identity.tls();
    let name = Expect::Exactly(me).server_name(cluster);
    let mut client =
        ClientConfig::builder_with_provider(CryptoProvider { cipher_suites: vec![suite], ..provider() }.into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("supported")
            .dangerous()
            .with_custom_certificate_verifier(configs.keyring.clone())
            .with_client_cert_resolver(configs.keyring.clone());
    client.enable_secret_extraction = true;
    let (mut ours, theirs) = tokio::io::duplex(capacity);
    if we_dial {
        // As release 0.1.0 does.
        let mut server = (*configs.server).clone();
        server.session_storage = ServerSessionMemoryCache::new(4);
        server.send_tls13_tickets = 2;
        let party = UnbufferedClientConnection::new(Arc::new(client), name).expect("valid");
        let accept = TlsAcceptor::from(Arc::new(server)).accept(theirs);
        let (agreed, rustls) = tokio::join!(handshake::run(party, &mut ours), accept);
        let agreed = agreed.expect("agreed");
        let (read, write) = tokio::io::split(ours);
        let (opener, sealer) = protect(read, write, agreed.secrets, agreed.schedule).expect("keys");
        Pair { opener, sealer, rustls: rustls.expect("accepted").into() }
    } else {
        let party = UnbufferedServerConnection::new(configs.server.clone()).expect("valid");
        let connect = TlsConnector::from(Arc::new(client)).connect(name, theirs);
        let (agreed, rustls) = tokio::join!(handshake::run(party, &mut ours), connect);
        let agreed = agreed.expect("agreed");
        let (read, write) = tokio::io::split(ours);
        let (opener, sealer) = protect(read, write, agreed.secrets, agreed.schedule).expect("keys");
        Pair { opener, sealer, rustls: rustls.expect("connected").into() }
    }
}

async fn usual_pair() -> Pair {
    pair(false, provider().cipher_suites[0], 1 << 20).await
}

/// Sends random bytes that end with zeros, which look like padding, and reads them in pieces of `step` bytes.
async fn carry(from: &mut (impl AsyncWrite + Unpin), to: &mut (impl AsyncRead + Unpin), length: usize, step: usize) {
    let mut sent = vec![0; length];
    let mut received = vec![1; length];
    Prng::new(length as u64).fill(&mut sent[..length.saturating_sub(3)]);
    let write = async {
        from.write_all(&sent).await?;
        from.flush().await
    };
    let read = async {
        for piece in received.chunks_mut(step) {
            to.read_exact(piece).await?;
        }
        io::Result::Ok(())
    };
    let both = async { tokio::try_join!(write, read) };
    tokio::time::timeout(Duration::from_secs(30), both).await.expect("no byte is stuck").expect("carried");
    assert!(sent == received, "{length} bytes in pieces of {step}");
}

#[tokio::test]
async fn rustls_and_we_understand_each_other_however_the_bytes_are_cut() {
    for (suite, we_dial) in provider().cipher_suites.into_iter().flat_map(|suite| [(suite, true), (suite, false)]) {
        for capacity in [1021, 1 << 20] {
            let Pair { mut opener, mut sealer, mut rustls } = pair(we_dial, suite, capacity).await;
            for length in [1, 100, CONTENT_BYTES_MAX, CONTENT_BYTES_MAX + 1, 2 * BUFFER_BYTES + 5] {
                for step in [999, length] {
                    carry(&mut rustls, &mut opener, length, step).await;
                    carry(&mut sealer, &mut rustls, length, step).await;
                }
            }
            sealer.shutdown().await.expect("sent");
            assert_eq!(rustls.read(&mut [0]).await.expect("a clean end"), 0);
            rustls.shutdown().await.expect("sent");
            assert_eq!(opener.read(&mut [0]).await.expect("a clean end"), 0);
        }
    }
}

#[tokio::test]
async fn keys_change_when_they_are_used_up_and_when_the_peer_asks() {
    for we_dial in [true, false] {
        let Pair { mut opener, mut sealer, mut rustls } = pair(we_dial, provider().cipher_suites[0], 1 << 20).await;
        for _ in 0..3 {
            carry(&mut sealer, &mut rustls, 5 * CONTENT_BYTES_MAX, 4096).await;
            match &mut rustls {
                TlsStream::Client(stream) => stream.get_mut().1.refresh_traffic_keys().expect("queued"),
                TlsStream::Server(stream) => stream.get_mut().1.refresh_traffic_keys().expect("queued"),
            }
            carry(&mut rustls, &mut opener, 100, 100).await;
            carry(&mut sealer, &mut rustls, 100, 100).await;
            assert_eq!((opener.receiving.key.sequence, sealer.key.sequence), (1, 1));
        }
        assert_eq!(sealer.records_per_key, 1 << 24);
        sealer.records_per_key = 4;
        for _ in 0..3 {
            carry(&mut sealer, &mut rustls, 20 * CONTENT_BYTES_MAX, 4096).await;
            assert!(sealer.key.sequence < 4);
        }
    }
}

#[tokio::test]
async fn an_idle_connection_holds_no_buffer() {
    let Pair { mut opener, mut rustls, .. } = usual_pair().await;
    carry(&mut rustls, &mut opener, 100_000, 999).await;
    assert!(tokio::time::timeout(Duration::ZERO, opener.read(&mut [0])).await.is_err());
    assert!(opener.buffer.is_none());
}

/// Lets `damage` change a record of ten bytes on its way to us. Returns the bytes that we read, and the error.
async fn read_damaged(room: usize, damage: impl FnOnce(&mut Vec<u8>)) -> (usize, io::Error) {
    let Pair { opener: Opener { mut io, receiving, .. }, mut rustls, .. } = usual_pair().await;
    rustls.write_all(&[7; 10]).await.expect("sent");
    let mut record = vec![0; 10 + OVERHEAD_BYTES];
    io.read_exact(&mut record).await.expect("one record");
    damage(&mut record);
    let mut opener = Opener { io: &record[..], receiving, buffer: None, sealed: 0..0, opened: 0..0 };
    let mut total = 0;
    loop {
        match opener.read(&mut vec![0; room]).await {
            Ok(0) => panic!("the peer has sent no close_notify"),
            Ok(read) => total += read,
            Err(error) => return (total, error),
        }
    }
}

#[tokio::test]
async fn a_damaged_repeated_or_cut_record_is_an_error() {
    let cause = |(read, error): (usize, io::Error)| (read, error.downcast::<Error>().expect("an error of TLS"));
    for room in [4, 100] {
        for at in 0..10 + OVERHEAD_BYTES {
            assert_eq!(read_damaged(room, |record| record[at] ^= 2).await.0, 0, "byte {at}");
        }
        let repeated = read_damaged(room, |record| record.extend_from_within(..)).await;
        assert_eq!(cause(repeated), (10, Error::DecryptError));
        assert_eq!(cause(read_damaged(room, |record| record[3] = 0x42).await), (0, Error::PeerSentOversizedRecord));
        assert_eq!(cause(read_damaged(room, |record| record[4] = 3).await), (0, Error::DecryptError));
        let (read, error) = read_damaged(room, |record| record.truncate(20)).await;
        assert_eq!((read, error.kind()), (0, ErrorKind::UnexpectedEof));
    }
}
