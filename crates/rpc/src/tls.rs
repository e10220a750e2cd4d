//! Mutual TLS 1.3 with the cluster's own authority, for TCP and QUIC.

use crate::error::IdentityError;
use crate::keyring::{Keyring, Keys, provider};
use aws_lc_rs::hmac;
use holdfast_wire::retirement::Retirement;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};
use std::sync::Arc;

/// The ALPN protocol name. It makes a connection to an unrelated service fail in the handshake.
const ALPN: &[u8] = b"holdfast/1";
/// The ALPN name of the local socket, which switches to clear text after the handshake.
const ALPN_LOCAL: &[u8] = b"holdfast/1/local";
/// The same, but the server names its user before the switch. Releases up to 0.2.0 refuse it.
pub(crate) const ALPN_LOCAL_NAMED: &[u8] = b"holdfast/1/local-named";

/// The TLS configurations of one identity, built once.
pub(crate) struct Configs {
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
    /// For the local socket. Its own ALPN name keeps it from being confused with the network protocol.
    pub local_client: Arc<ClientConfig>,
    pub local_named_client: Arc<ClientConfig>,
    pub local_server: Arc<ServerConfig>,
    pub quic_client: Arc<QuicClientConfig>,
    pub quic_server: Arc<QuicServerConfig>,
    pub keyring: Arc<Keyring>,
    secret: hmac::Key,
}

impl Configs {
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        authorities: Vec<CertificateDer<'static>>,
        retirement: Retirement,
    ) -> Result<Self, IdentityError> {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, key.secret_der());
        let keyring = Arc::new(Keyring::new(Keys::new(chain, key, authorities, retirement)?));
        let provider = Arc::new(provider());
        let versions = &[&rustls::version::TLS13];

        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)?
            .dangerous()
            .with_custom_certificate_verifier(keyring.clone())
            .with_client_cert_resolver(keyring.clone());
        client.alpn_protocols = vec![ALPN.to_vec()];

        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)?
            .with_client_cert_verifier(keyring.clone())
            .with_cert_resolver(keyring.clone());
        server.alpn_protocols = vec![ALPN.to_vec()];

        // A resumed session would skip the verifier, and so outlive its certificate or its authority. On the local
        // socket, a ticket could also arrive after the switch to clear text.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let mut local_client = client.clone();
        let mut local_server = server.clone();
        local_client.alpn_protocols = vec![ALPN_LOCAL.to_vec()];
        local_server.alpn_protocols = vec![ALPN_LOCAL.to_vec(), ALPN_LOCAL_NAMED.to_vec()];
        let mut local_named_client = client.clone();
        local_named_client.alpn_protocols = vec![ALPN_LOCAL_NAMED.to_vec()];
        let local_named_client = Arc::new(local_named_client);

        // Both fail only without the cipher suite for initial packets, which `provider` includes.
        let suite = |_| IdentityError::Tls(rustls::Error::General("no cipher suite for QUIC".into()));
        let quic_client = Arc::new(QuicClientConfig::try_from(client.clone()).map_err(suite)?);
        let quic_server = Arc::new(QuicServerConfig::try_from(server.clone()).map_err(suite)?);
        let client = Arc::new(client);
        let server = Arc::new(server);
        let local_client = Arc::new(local_client);
        let local_server = Arc::new(local_server);
        Ok(Self {
            client,
            server,
            local_client,
            local_named_client,
            local_server,
            quic_client,
            quic_server,
            keyring,
            secret,
        })
    }

    /// Returns a QUIC endpoint configuration whose stateless reset key survives restarts.
    ///
    /// The key is derived from the configured key, which no renewal changes, so a restarted server can reset its predecessor's connections. With
    /// a random key, their clients would wait for the idle timeout.
    pub fn quic_endpoint(&self) -> quinn::EndpointConfig {
        let reset = hmac::sign(&self.secret, b"holdfast quic reset");
        let mut config = quinn::EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, reset.as_ref())));
        config.cid_generator(|| Box::new(RandomIds));
        config
    }
}

/// Generates random QUIC connection ids. quinn's default ids carry a per-process tag, and packets without that tag get
/// no stateless reset.
struct RandomIds;

/// Length of a connection id: enough to avoid collisions on one server.
const ID_BYTES: usize = 8;

impl quinn::ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        let mut bytes = [0; ID_BYTES];
        aws_lc_rs::rand::fill(&mut bytes).expect("the system has randomness");
        quinn::ConnectionId::new(&bytes)
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}
