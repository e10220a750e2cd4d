//! A blocking connection with TLS 1.3 over TCP, and Holdfast's cipher. A message takes one system call at each end.

use anyhow::{Context, Result};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

pub const BLOCK_BYTES: usize = 4096;
/// A request starts with its kind and an offset. A read is answered with a block, and an append with one byte.
pub const HEADER_BYTES: usize = 9;
pub const READ: u8 = 1;
/// A block follows the header.
pub const APPEND: u8 = 2;

/// The name in every server's certificate.
const NAME: &str = "floor";

pub struct Link {
    tls: Connection,
    /// Buffered, because rustls would read a block's record in two calls.
    socket: BufReader<TcpStream>,
}

/// A server's socket and keys.
pub struct Listener {
    socket: TcpListener,
    config: Arc<ServerConfig>,
}

fn provider() -> Arc<CryptoProvider> {
    let cipher_suites = vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..aws_lc_rs::default_provider() })
}

impl Listener {
    /// Listens, and leaves a new certificate for its caller in `directory`.
    pub fn bind(directory: &Path, address: &str) -> Result<Self> {
        let made = rcgen::generate_simple_self_signed([NAME.to_owned()])?;
        std::fs::write(directory.join(format!("{address}.der")), made.cert.der())?;
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let config = config.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key.into())?;
        let socket = TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
        Ok(Self { socket, config: Arc::new(config) })
    }

    pub fn accept(self) -> Result<Link> {
        Link::new(ServerConnection::new(self.config)?.into(), self.socket.accept()?.0)
    }
}

impl Link {
    /// Connects to a server that has left its certificate in `directory`.
    pub fn connect(directory: &Path, address: &str) -> Result<Self> {
        let socket = TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(std::fs::read(directory.join(format!("{address}.der")))?))?;
        let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        Self::new(ClientConnection::new(Arc::new(config), NAME.try_into()?)?.into(), socket)
    }

    fn new(mut tls: Connection, mut socket: TcpStream) -> Result<Self> {
        socket.set_nodelay(true)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket)?;
        }
        Ok(Self { tls, socket: BufReader::new(socket) })
    }

    pub fn send(&mut self, message: &[u8]) -> io::Result<()> {
        self.tls.writer().write_all(message)?;
        while self.tls.wants_write() {
            self.tls.write_tls(self.socket.get_mut())?;
        }
        Ok(())
    }

    /// Fills `into`. Fails with `UnexpectedEof` once the other end has exited.
    pub fn receive(&mut self, mut into: &mut [u8]) -> io::Result<()> {
        while !into.is_empty() {
            match self.tls.reader().read(into) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(bytes) => into = &mut into[bytes..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.tls.read_tls(&mut self.socket)?;
                    self.tls.process_new_packets().map_err(io::Error::other)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
