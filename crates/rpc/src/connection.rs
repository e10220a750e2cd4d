//! One connection: the hello exchange, then frames in both directions until either end closes. A single task reads,
//! runs the timers, and writes the frames that their senders have not written themselves.

use crate::cork::corked;
use crate::delay::Delay;
use crate::dial::quic_refused;
use crate::error::{ConnectError, Refusal};
use crate::handler::{Handler, HeldBytes, Incoming, Link, Responder};
use crate::port;
use crate::reader::{ReadError, Reader};
use crate::role::{Expect, PeerIdentity, Role};
use crate::shared::Shared;
use crate::stream::Stream;
use crate::table::{End, Response, units};
use crate::writer::{Out, Writer};
use bytes::Bytes;
use holdfast_wire::build::Build;
use holdfast_wire::credential::{self, Caller};
use holdfast_wire::frame::{FrameError, FrameKind, Header};
use holdfast_wire::kind::Kind;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncRead;

/// How long an end that has finished sending waits for the other to close.
const LINGER: Duration = Duration::from_millis(500);
/// The deadline assumed for a request that has none.
const DEADLINE_NONE: Duration = Duration::from_hours(1);

/// Which end of a connection we are.
#[derive(Clone, Copy)]
pub(crate) enum Side {
    /// We dialled, and expect this peer.
    Dialled(Expect),
    /// We accepted the connection.
    Answered,
}

/// A connection after the hello, ready to run.
pub(crate) struct Connection {
    shared: Arc<Shared>,
    peer: PeerIdentity,
    chain: Vec<rustls::pki_types::CertificateDer<'static>>,
    reader: Reader<Box<dyn AsyncRead + Send + Unpin>>,
    writer: Box<Writer>,
    quic: Option<quinn::Connection>,
    remote: String,
}

impl Connection {
    /// Exchanges hellos. Afterwards each end knows the other's build.
    ///
    /// The dialling end sends first. The other end's hello either accepts the connection or reveals the mismatch.
    ///
    /// # Errors
    /// [`ConnectError`] if the other end belongs to another cluster, is not the expected peer, or has no protocol level
    /// in common with us.
    pub async fn introduce(stream: Stream, shared: Arc<Shared>, side: Side) -> Result<Self, ConnectError> {
        let Stream { read, write, proven, remote, quic } = stream;
        #[cfg(feature = "faults")]
        let read: Box<dyn tokio::io::AsyncRead + Send + Unpin> = Box::new(holdfast_faults::late(read));
        let mut reader = Reader::new(read);
        let mut writer = Writer::new(write);
        writer.batch.push(Out::bare(shared.hello()));
        let (peer, build) = match side {
            Side::Dialled(expected) => {
                let sent = writer.write(|| ()).await;
                // A message that the other end sent before closing explains more than our write error.
                let header = read_hello(&mut reader, &remote, sent.err()).await?;
                let (peer, build) = check_hello(&header, &shared, proven.peer)?;
                if !expected.accepts(peer) {
                    return Err(ConnectError::Stranger { address: remote, expected, found: peer });
                }
                (peer, build)
            }
            Side::Answered => {
                let heard = read_hello(&mut reader, &remote, None).await;
                let checked = heard.and_then(|header| check_hello(&header, &shared, proven.peer));
                let may_know = matches!(
                    checked,
                    Ok(_)
                        | Err(ConnectError::Cluster { .. }
                            | ConnectError::Incompatible(_)
                            | ConnectError::Frame(FrameError::Version { .. }))
                );
                if may_know {
                    writer.write(|| ()).await.map_err(|error| refused(&remote, error))?;
                }
                if matches!(checked, Err(ConnectError::Incompatible(_))) {
                    // Closing a QUIC connection discards what is not delivered yet. The dialler closes once it has our hello.
                    let _ = reader.header(|| ()).await;
                }
                checked?
            }
        };
        shared.up(peer, build, proven.chain.first().and_then(crate::retired::key_in));
        Ok(Self { shared, peer, chain: proven.chain, reader, writer, quic, remote })
    }

    /// Runs until either end closes. Then calls `ended`, which must close `shared`, and finally notifies the handler.
    pub async fn run(self, handler: Option<&dyn Handler>, ended: impl FnOnce(End)) {
        let Self { shared, peer, chain, mut reader, writer, quic, remote } = self;
        let link = Link { shared: shared.clone() };
        tracing::debug!(peer = %peer, %remote, connection = shared.id(), "connected");
        if let Some(handler) = handler {
            handler.connected(&peer, &link);
        }
        let _guard = DisconnectGuard { handler, peer, link };
        let reason = {
            // What the handler sends for the frames of one read leaves together.
            let read = corked(read_frames(&mut reader, &shared, peer, handler));
            tokio::pin!(read);
            let exit = async {
                match quic.as_ref().filter(|quic| quic.side().is_client()) {
                    Some(quic) => port::watch(&shared, quic).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                reason = &mut read => reason,
                reason = shared.run_timers() => reason,
                reason = exit => {
                    // The host limits its reports of closed ports, so the next attempt to connect may get none.
                    if let Some(handler) = handler {
                        handler.refused();
                    }
                    reason
                }
                () = shared.identity().tls().keyring.until_distrusted(&chain) => "its authority was retired".into(),
                () = shared.until_stopped() => "closed here".into(),
                result = shared.run_writer(writer) => match result {
                    Err(error) => format!("cannot write: {}", whole(&error)).into(),
                    // Everything is sent. Keep reading until the other end closes, so that its last replies arrive.
                    Ok(()) => tokio::time::timeout(LINGER, read).await.unwrap_or_else(|_| "closed here".into()),
                },
            }
        };
        if let Some(quic) = quic {
            quic.close(0u32.into(), b"");
        }
        tracing::debug!(peer = %peer, %remote, connection = shared.id(), %reason, "disconnected");
        ended(End::Closed(reason));
    }
}

/// Notifies the handler of the disconnect, even if the task is cancelled or the handler panicked.
struct DisconnectGuard<'a> {
    handler: Option<&'a dyn Handler>,
    peer: PeerIdentity,
    link: Link,
}

impl Drop for DisconnectGuard<'_> {
    fn drop(&mut self) {
        // Does nothing if the connection ended normally.
        self.link.shared.close(&End::Closed("the connection was dropped".into()));
        let Some(handler) = self.handler else { return };
        // A second panic during unwinding would abort the process.
        let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            handler.disconnected(&self.peer, &self.link);
        }));
        if told.is_err() {
            tracing::error!(peer = %self.peer, "a handler panicked while handling a disconnect");
        }
    }
}

/// Reads the other end's first header. `earlier` is an error from sending our own hello.
async fn read_hello<R: AsyncRead + Unpin>(
    reader: &mut Reader<R>,
    remote: &str,
    earlier: Option<io::Error>,
) -> Result<Header, ConnectError> {
    reader.header(|| ()).await.map_err(|error| match error {
        ReadError::Frame(error) => error.into(),
        ReadError::Io(error) => refused(remote, error),
        ReadError::End => refused(remote, earlier.unwrap_or_else(|| io::ErrorKind::ConnectionReset.into())),
    })
}

fn check_hello(header: &Header, shared: &Shared, proven: PeerIdentity) -> Result<(PeerIdentity, Build), ConnectError> {
    if header.kind != FrameKind::Hello || header.message_length != 0 || header.payload_length != 0 {
        return Err(ConnectError::Hello("the first frame is not a hello"));
    }
    if header.cluster != shared.identity().cluster() {
        return Err(ConnectError::Cluster { theirs: header.cluster, ours: shared.identity().cluster() });
    }
    let role = Role::from_u16(header.method).ok_or(ConnectError::Hello("unknown role"))?;
    let claimed = PeerIdentity { role, id: header.sender };
    if claimed != proven {
        return Err(ConnectError::Hello("its identity does not match its certificate"));
    }
    let build = Build::of_hello(header);
    shared.identity().build().common_level(build)?;
    Ok((claimed, build))
}

/// Classifies an I/O error during the hello. In TLS 1.3 a client can send before the server has checked its
/// certificate, so a rejection arrives as a read error.
fn refused(remote: &str, error: io::Error) -> ConnectError {
    let address = remote.into();
    let Some(inner) = error.get_ref() else { return ConnectError::Io { address, source: error } };
    if inner.is::<rustls::Error>() {
        return ConnectError::Tls { address, reason: inner.to_string() };
    }
    match (inner.downcast_ref::<quinn::ReadError>(), inner.downcast_ref::<quinn::WriteError>()) {
        (Some(quinn::ReadError::ConnectionLost(lost)), _) | (_, Some(quinn::WriteError::ConnectionLost(lost))) => {
            quic_refused(address, lost)
        }
        _ => ConnectError::Io { address, source: error },
    }
}

/// Formats an error with its sources, where QUIC puts the real cause.
fn whole(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let more = next.to_string();
        if !text.ends_with(&more) {
            text = format!("{text}: {more}");
        }
        cause = next.source();
    }
    text
}

async fn read_frames<R: AsyncRead + Unpin>(
    reader: &mut Reader<R>,
    shared: &Arc<Shared>,
    peer: PeerIdentity,
    handler: Option<&dyn Handler>,
) -> Arc<str> {
    loop {
        let result = read_frame(reader, shared, peer, handler).await;
        match result {
            Ok(()) => shared.until_room().await,
            Err(Broken::Read(ReadError::End)) => return "closed by the other side".into(),
            Err(error) => {
                if !matches!(&error, Broken::Read(ReadError::Io(_))) {
                    tracing::warn!(peer = %peer, %error, "invalid frame; closing the connection");
                }
                return whole(&error).into();
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Broken {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{0}")]
    Rule(&'static str),
}

async fn read_frame<R: AsyncRead + Unpin>(
    reader: &mut Reader<R>,
    shared: &Arc<Shared>,
    peer: PeerIdentity,
    handler: Option<&dyn Handler>,
) -> Result<(), Broken> {
    let progress = || shared.touch_read();
    let header = reader.header(progress).await?;
    if header.cluster != shared.identity().cluster() || header.sender != peer.id {
        return Err(Broken::Rule("a frame's cluster or sender differs from the hello's"));
    }
    if header.message_length > credential::MESSAGE_BYTES_MAX && matches!(peer.caller(), Caller::Issued(_)) {
        return Err(Broken::Rule("a message exceeds the limit of an issued credential"));
    }
    let (message, payload) = reader.bodies(&header, progress).await?;
    match header.kind {
        FrameKind::Hello => return Err(Broken::Rule("the peer sent a second hello")),
        FrameKind::Alive => shared.on_heartbeat(),
        FrameKind::Cancel => shared.cancelled(header.request),
        FrameKind::Response => {
            shared.answered(header.request, Ok(Response { message, payload, delay: Delay::decode(header.trace) }))
        }
        FrameKind::Failure => shared.answered(header.request, Err(Refusal::from_u16(header.method))),
        FrameKind::Request => serve(shared, peer, handler, &header, message, payload).map_err(Broken::Rule)?,
        FrameKind::OneWay => {
            if let Some(handler) = handler {
                let units = units(message.len() as u64 + payload.len() as u64);
                handler.one_way(&peer, incoming(shared, &header, message, payload, units));
            }
        }
    }
    Ok(())
}

fn serve(
    shared: &Arc<Shared>,
    peer: PeerIdentity,
    handler: Option<&dyn Handler>,
    header: &Header,
    message: Bytes,
    payload: Bytes,
) -> Result<(), &'static str> {
    let Some(handler) = handler else {
        shared.refuse_unseen(header.request, Refusal::Unsupported);
        return Ok(());
    };
    if !shared.begin(header.request)? {
        shared.refuse_unseen(header.request, Refusal::Closing);
        return Ok(());
    }
    let units = units(message.len() as u64 + payload.len() as u64);
    let respond = Responder::new(shared.clone(), header.request, header.method, units);
    match Kind::from_u16(header.method) {
        Some(Kind::Probe) => respond.send(Bytes::new(), payload),
        Some(Kind::Locate) => match shared.identity().directory().answer(&message) {
            Some(answer) => respond.send(answer, Bytes::new()),
            None => respond.refuse(Refusal::Unsupported),
        },
        // The responder already accounts for the request's bytes.
        _ => handler.handle(&peer, incoming(shared, header, message, payload, 0), respond),
    }
    Ok(())
}

fn incoming(shared: &Arc<Shared>, header: &Header, message: Bytes, payload: Bytes, units: u64) -> Incoming {
    let left = match header.deadline_us {
        0 => DEADLINE_NONE,
        us => Duration::from_micros(us).min(DEADLINE_NONE),
    };
    Incoming {
        kind: header.method,
        message,
        payload,
        deadline: Instant::now() + left,
        trace: header.trace,
        link: Link { shared: shared.clone() },
        _held: HeldBytes::new(shared.clone(), units),
    }
}
