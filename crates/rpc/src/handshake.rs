//! Runs rustls's handshake on a TCP socket, and hands the socket and the keys to [`crate::records`].
//!
//! Invariant: the handshake reads no byte beyond its last record, so rustls holds no application data at the end.

use crate::records::{self, HEADER_BYTES, broken};
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::kernel::KernelConnection;
use rustls::pki_types::CertificateDer;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, UnbufferedStatus};
use rustls::{CommonState, Error, ExtractedSecrets, InvalidMessage};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Limit on the records of one unfinished message. rustls accepts messages of up to 64 KiB.
const INCOMING_BYTES_MAX: usize = 128 << 10;

/// The client or the server of a handshake. rustls gives both the same methods, but no common trait.
pub(crate) trait Party: Send {
    type Side: Send + 'static;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Side>;
    fn state(&self) -> &CommonState;
    fn into_keys(self) -> Result<(ExtractedSecrets, KernelConnection<Self::Side>), Error>;
}

macro_rules! party {
    ($connection:ty, $side:ty) => {
        impl Party for $connection {
            type Side = $side;

            fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, $side> {
                self.process_tls_records(incoming)
            }

            fn state(&self) -> &CommonState {
                self
            }

            fn into_keys(self) -> Result<(ExtractedSecrets, KernelConnection<$side>), Error> {
                self.dangerous_into_kernel_connection()
            }
        }
    };
}
party!(UnbufferedClientConnection, ClientConnectionData);
party!(UnbufferedServerConnection, ServerConnectionData);

/// The result of a handshake.
pub(crate) struct Agreed<Side> {
    /// The peer's certificates, which rustls has verified.
    pub chain: Option<Vec<CertificateDer<'static>>>,
    pub secrets: ExtractedSecrets,
    /// Derives the keys that follow an update.
    pub schedule: KernelConnection<Side>,
}

/// Runs the handshake to its end.
///
/// # Errors
/// The socket's error, or one that wraps a [`rustls::Error`]. In that case the peer has been sent an alert.
pub(crate) async fn run<P: Party>(
    mut party: P,
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<Agreed<P::Side>> {
    let mut incoming = Vec::new();
    let mut body = 0;
    loop {
        let mut outgoing = Vec::new();
        let processed = process(&mut party, &mut incoming, &mut outgoing);
        let sent = socket.write_all(&outgoing).await;
        processed.map_err(broken).and(sent)?;
        if !party.state().is_handshaking() {
            let chain = party.state().peer_certificates().map(<[_]>::to_vec);
            let (secrets, schedule) = party.into_keys().map_err(broken)?;
            return Ok(Agreed { chain, secrets, schedule });
        }
        // rustls sees each header before we wait for its body, and so refuses another protocol at once.
        let start = incoming.len();
        incoming.resize(start + if body == 0 { HEADER_BYTES } else { body }, 0);
        if incoming.len() > INCOMING_BYTES_MAX {
            return Err(broken(InvalidMessage::HandshakePayloadTooLarge));
        }
        socket.read_exact(&mut incoming[start..]).await?;
        body = if body == 0 { records::body_length(&incoming[start..]) } else { 0 };
    }
}

/// Lets rustls consume `incoming` until it needs more. Appends its records to `outgoing`: after an error, the alert.
fn process(party: &mut impl Party, incoming: &mut Vec<u8>, outgoing: &mut Vec<u8>) -> Result<(), Error> {
    let mut result = Ok(());
    while result.is_ok() || party.state().wants_write() {
        let UnbufferedStatus { discard, state } = party.process(incoming);
        let mut is_waiting = false;
        match state {
            Ok(ConnectionState::EncodeTlsData(record)) => append(record, outgoing),
            Ok(ConnectionState::TransmitTlsData(transmit)) => transmit.done(),
            Ok(ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_)) => is_waiting = true,
            Ok(_) => return Err(Error::HandshakeNotComplete),
            Err(error) => result = result.and(Err(error)),
        }
        incoming.drain(..discard);
        if is_waiting {
            break;
        }
    }
    result
}

fn append<Side>(mut record: EncodeTlsData<'_, Side>, outgoing: &mut Vec<u8>) {
    // rustls tells a record's length only by refusing a shorter buffer.
    if let Err(EncodeError::InsufficientSize(short)) = record.encode(&mut []) {
        let start = outgoing.len();
        outgoing.resize(start + short.required_size, 0);
        record.encode(&mut outgoing[start..]).expect("the buffer has the required size");
    }
}
