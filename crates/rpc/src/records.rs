//! The two directions of a TLS 1.3 connection over TCP, after its handshake.
//!
//! A rustls connection is one object for both directions, and copies each received byte three times. So we use its
//! parts: its key schedule derives every key, and its ciphers protect every record. This module cuts the stream into
//! records, counts them, and does what [`rustls::kernel`] leaves to its user: key updates and `close_notify`.
//!
//! Invariants:
//! * Each nonce is used once: every record advances the sequence number, and a record is never encrypted twice.
//! * A key protects no more records than its cipher suite's confidentiality limit.
//! * No byte is handed out before its record is authenticated, and only `close_notify` ends the stream cleanly.
//! * An idle connection holds no buffer.

use crate::buffers::POOL;
use crate::segments::Segments;
use holdfast_buffers::Buffer;
use parking_lot::Mutex;
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter, OutboundChunks,
    OutboundPlainMessage,
};
use rustls::kernel::KernelConnection;
use rustls::{
    ConnectionTrafficSecrets, ContentType, Error, ExtractedSecrets, InvalidMessage, ProtocolVersion, Tls13CipherSuite,
};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) const HEADER_BYTES: usize = 5;
/// How the header of every protected record starts (RFC 8446 section 5.2). The length follows.
const HEADER_START: [u8; 3] = [23, 3, 3];
const CONTENT_BYTES_MAX: usize = 1 << 14;
const RECORD_BYTES_MAX: usize = HEADER_BYTES + CONTENT_BYTES_MAX + 256;
/// Bytes in one system call: few calls per MiB, and still within a core's second-level cache.
const BUFFER_BYTES: usize = 256 << 10;

const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;
/// A `KeyUpdate` message that does not ask the peer to update its own key.
const KEY_UPDATED: &[u8] = &[KEY_UPDATE, 0, 0, 1, 0];
/// The alert `close_notify`, at the level of a warning.
const CLOSE_NOTIFY: &[u8] = &[1, 0];

/// Wraps the halves of a socket. No byte after the handshake may have been read or written.
pub(crate) fn protect<R, W, Side: Send + 'static>(
    read: R,
    write: W,
    secrets: ExtractedSecrets,
    schedule: KernelConnection<Side>,
) -> io::Result<(Opener<R>, Sealer<W>)> {
    let suite = schedule.negotiated_cipher_suite().tls13().ok_or_else(unknown_suite)?;
    let session = Arc::new(Session { suite, schedule: Mutex::new(Box::new(schedule)), update_requested: false.into() });
    let receiving = Receiving { key: session.decrypter(secrets.rx)?, session: session.clone(), closed: false };
    let opener = Opener { io: read, receiving, buffer: None, sealed: 0..0, opened: 0..0 };
    let key = session.encrypter(secrets.tx)?;
    let records_per_key = suite.common.confidentiality_limit;
    Ok((opener, Sealer { io: write, key, records_per_key, session, unsent: Segments::default(), closed: false }))
}

/// Wraps a TLS error as tokio-rustls does.
pub(crate) fn broken(error: impl Into<Error>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.into())
}

/// The length of what follows a record's header.
pub(crate) fn body_length(header: &[u8]) -> usize {
    usize::from(u16::from_be_bytes([header[3], header[4]]))
}

fn unknown_suite() -> io::Error {
    broken(Error::General("the cipher suite is unknown".into()))
}

/// A sequence number, and the secrets that protect the record with this number.
type Secrets = (u64, ConnectionTrafficSecrets);

/// rustls's key schedule, of a client or a server.
trait Schedule: Send {
    fn next_to_send(&mut self) -> Result<Secrets, Error>;
    fn next_to_receive(&mut self) -> Result<Secrets, Error>;
}

impl<Side: Send> Schedule for KernelConnection<Side> {
    fn next_to_send(&mut self) -> Result<Secrets, Error> {
        self.update_tx_secret()
    }

    fn next_to_receive(&mut self) -> Result<Secrets, Error> {
        self.update_rx_secret()
    }
}

/// What the two directions share. They lock it only to change a key.
struct Session {
    suite: &'static Tls13CipherSuite,
    schedule: Mutex<Box<dyn Schedule>>,
    /// The peer has asked us to update our key before the next data.
    update_requested: AtomicBool,
}

impl Session {
    fn encrypter(&self, (sequence, secrets): Secrets) -> io::Result<Key<dyn MessageEncrypter>> {
        let (key, iv) = key_and_iv(secrets)?;
        Ok(Key { cipher: self.suite.aead_alg.encrypter(key, iv), sequence })
    }

    fn decrypter(&self, (sequence, secrets): Secrets) -> io::Result<Key<dyn MessageDecrypter>> {
        let (key, iv) = key_and_iv(secrets)?;
        Ok(Key { cipher: self.suite.aead_alg.decrypter(key, iv), sequence })
    }
}

fn key_and_iv(secrets: ConnectionTrafficSecrets) -> io::Result<(AeadKey, Iv)> {
    match secrets {
        ConnectionTrafficSecrets::Aes128Gcm { key, iv }
        | ConnectionTrafficSecrets::Aes256Gcm { key, iv }
        | ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => Ok((key, iv)),
        _ => Err(unknown_suite()),
    }
}

/// The traffic key of one direction, and the number of its next record.
struct Key<Cipher: ?Sized> {
    cipher: Box<Cipher>,
    sequence: u64,
}

impl<Cipher: ?Sized> Key<Cipher> {
    fn take_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence - 1
    }
}

/// The sending direction. It accepts more bytes only when the socket has taken all earlier ones.
pub(crate) struct Sealer<W> {
    io: W,
    key: Key<dyn MessageEncrypter>,
    records_per_key: u64,
    session: Arc<Session>,
    unsent: Segments,
    closed: bool,
}

impl<W: AsyncWrite + Unpin> Sealer<W> {
    fn seal(&mut self, typ: ContentType, payload: OutboundChunks<'_>) -> io::Result<()> {
        let plain = OutboundPlainMessage { typ, version: ProtocolVersion::TLSv1_2, payload };
        let sequence = self.key.take_sequence();
        self.unsent.push(self.key.cipher.encrypt(plain, sequence).map_err(broken)?.encode().into());
        Ok(())
    }

    /// Changes the key if the peer has asked for it, or if the key may protect only one more record (section 4.6.3).
    fn update_key_if_due(&mut self) -> io::Result<()> {
        let is_requested = self.session.update_requested.swap(false, Ordering::Relaxed);
        if is_requested || self.key.sequence + 1 >= self.records_per_key {
            self.seal(ContentType::Handshake, KEY_UPDATED.into())?;
            self.key = self.session.encrypter(self.session.schedule.lock().next_to_send().map_err(broken)?)?;
        }
        Ok(())
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unsent.poll_send(&mut self.io, context, || ())
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for Sealer<W> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(context))?;
        let slices: Vec<&[u8]> = slices.iter().map(|slice| &**slice).collect();
        let (mut rest, _) = OutboundChunks::new(&slices).split_at(BUFFER_BYTES);
        let accepted = rest.len();
        while !rest.is_empty() {
            let content;
            (content, rest) = rest.split_at(CONTENT_BYTES_MAX);
            self.update_key_if_due()?;
            self.seal(ContentType::ApplicationData, content)?;
        }
        Poll::Ready(Ok(accepted))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !std::mem::replace(&mut self.closed, true) {
            self.seal(ContentType::Alert, CLOSE_NOTIFY.into())?;
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

/// The receiving direction. A read returns bytes of one record. After an error, the caller must not read again.
pub(crate) struct Opener<R> {
    io: R,
    receiving: Receiving,
    buffer: Option<Buffer>,
    /// The part of `buffer` that is still encrypted. It starts with a record's header.
    sealed: Range<usize>,
    /// The part of `buffer` that is decrypted, and waits for the caller.
    opened: Range<usize>,
}

/// The state that received records change.
struct Receiving {
    key: Key<dyn MessageDecrypter>,
    session: Arc<Session>,
    closed: bool,
}

impl Receiving {
    /// Decrypts a record's body in place and acts on it. Returns how many bytes at its start are application data.
    fn open(&mut self, body: &mut [u8]) -> io::Result<usize> {
        let sealed = InboundOpaqueMessage::new(ContentType::ApplicationData, ProtocolVersion::TLSv1_2, body);
        let sequence = self.key.take_sequence();
        let InboundPlainMessage { typ, payload, .. } = self.key.cipher.decrypt(sealed, sequence).map_err(broken)?;
        match (typ, payload) {
            (ContentType::ApplicationData, _) => return Ok(payload.len()),
            (ContentType::Alert, [_, 0]) => self.closed = true,
            (ContentType::Alert, [_, description]) => return Err(broken(Error::AlertReceived((*description).into()))),
            (ContentType::Handshake, [_, ..]) => self.handshake(payload)?,
            _ => return Err(broken(InvalidMessage::InvalidContentType)),
        }
        Ok(0)
    }

    /// Acts on messages that follow the handshake. No release splits one across records.
    fn handshake(&mut self, mut messages: &[u8]) -> io::Result<()> {
        loop {
            match messages {
                [] => return Ok(()),
                [KEY_UPDATE, 0, 0, 1, requested @ (0 | 1)] => {
                    self.key =
                        self.session.decrypter(self.session.schedule.lock().next_to_receive().map_err(broken)?)?;
                    self.session.update_requested.fetch_or(*requested == 1, Ordering::Relaxed);
                    return Ok(());
                }
                // Servers of release 0.1.0 send tickets. We never resume a session.
                [NEW_SESSION_TICKET, 0, high, low, rest @ ..] => {
                    let length = usize::from(u16::from_be_bytes([*high, *low]));
                    messages = rest.get(length..).ok_or_else(|| broken(InvalidMessage::MessageTooShort))?;
                }
                _ => return Err(broken(InvalidMessage::UnexpectedMessage("after the handshake"))),
            }
        }
    }
}

impl<R: AsyncRead + Unpin> Opener<R> {
    /// Decrypts the next record. False if it is incomplete.
    fn open(&mut self) -> io::Result<bool> {
        let Some(buffer) = &mut self.buffer else { return Ok(false) };
        let Some((header, rest)) = buffer[self.sealed.clone()].split_at_mut_checked(HEADER_BYTES) else {
            return Ok(false);
        };
        if !header.starts_with(&HEADER_START) {
            return Err(broken(InvalidMessage::InvalidContentType));
        }
        let length = body_length(header);
        if HEADER_BYTES + length > RECORD_BYTES_MAX {
            return Err(broken(Error::PeerSentOversizedRecord));
        }
        let Some(body) = rest.get_mut(..length) else { return Ok(false) };
        let start = self.sealed.start + HEADER_BYTES;
        self.opened = start..start + self.receiving.open(body)?;
        self.sealed.start = start + length;
        Ok(true)
    }

    /// Reads more of the records. All decrypted bytes must have been handed out.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let buffer = self.buffer.get_or_insert_with(|| POOL.take(BUFFER_BYTES));
        if self.sealed.is_empty() || self.sealed.start + RECORD_BYTES_MAX > BUFFER_BYTES {
            buffer.copy_within(self.sealed.clone(), 0);
            self.sealed = 0..self.sealed.len();
        }
        let mut free = ReadBuf::new(&mut buffer[self.sealed.end..]);
        if Pin::new(&mut self.io).poll_read(context, &mut free)?.is_pending() {
            if self.sealed.is_empty() {
                self.buffer = None;
            }
            return Poll::Pending;
        }
        if free.filled().is_empty() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "closed without TLS close_notify")));
        }
        self.sealed.end += free.filled().len();
        Poll::Ready(Ok(()))
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Opener<R> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = out.filled().len();
        while out.filled().len() == before && out.remaining() > 0 && !this.receiving.closed {
            if let Some(buffer) = this.buffer.as_ref().filter(|_| !this.opened.is_empty()) {
                let length = this.opened.len().min(out.remaining());
                out.put_slice(&buffer[this.opened.start..][..length]);
                this.opened.start += length;
            } else if !this.open()? {
                ready!(this.poll_fill(context))?;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
