//! The certificate that a process presents and the authorities that it trusts. Both can be replaced while it runs.
//!
//! webpki verifies chains and names. Only the treatment of time is ours:
//! * No wall clock invalidates a certificate of the cluster's authority. All of them are valid at [`ALWAYS`], and are
//!   verified as of then. Certificates from other tools are verified against the wall clock.
//! * A certificate expires by the cluster's age.
//! * A dialler accepts a metadata server's expired certificate, because that is where it learns the age. The server has
//!   the signing key, and replaces the certificate as soon as it has heard the age from a peer.
//!
//! A [retired](crate::retired) authority counts only for the keys that it vouches for. Every process presents the
//! cross-certificates with its own, so a peer that has missed the retirement accepts it.

use crate::error::IdentityError;
use crate::retired;
use crate::role::{self, PeerIdentity, Role};
use holdfast_wire::retirement::{Retirement, Vouched};
use parking_lot::RwLock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// A time in 1976, when every certificate that the cluster's authority has ever issued is valid.
const ALWAYS: Duration = Duration::from_secs(200_000_000);

/// The verifiers of a set of authorities.
#[derive(Debug)]
struct Verifiers {
    roots: Arc<RootCertStore>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Verifiers {
    fn new(authorities: Vec<CertificateDer<'static>>) -> Result<Self, IdentityError> {
        let roots = roots(authorities)?;
        let provider = Arc::new(provider());
        let unusable = |reason: String| IdentityError::Pem { what: "authority", reason };
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider).build();
        Ok(Self {
            roots,
            servers: servers.map_err(|error| unusable(error.to_string()))?,
            clients: clients.map_err(|error| unusable(error.to_string()))?,
        })
    }
}

/// A certificate with its key, and the authorities.
#[derive(Debug)]
pub(crate) struct Keys {
    own: Arc<CertifiedKey>,
    trusted: Verifiers,
    retired: Option<Verifiers>,
    vouched: Vouched,
}

impl Keys {
    pub fn new(
        mut chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        authorities: Vec<CertificateDer<'static>>,
        Retirement { retired, vouched, .. }: Retirement,
    ) -> Result<Self, IdentityError> {
        chain.extend(retired.iter().filter_map(|old| old.cross_certificate.clone()).map(CertificateDer::from));
        let retired: Vec<CertificateDer<'static>> = retired.into_iter().map(|old| old.certificate.into()).collect();
        Ok(Self {
            trusted: Verifiers::new(authorities)?,
            own: Arc::new(CertifiedKey::from_der(chain, key, &provider())?),
            retired: (!retired.is_empty()).then(|| Verifiers::new(retired)).transpose()?,
            vouched,
        })
    }

    /// Runs a verification with the trusted authorities, and then with the retired ones if they vouch for `peer`.
    fn verify<T>(
        &self,
        peer: &CertificateDer<'_>,
        now: UnixTime,
        verify: impl Fn(&Verifiers, UnixTime) -> Result<T, Error>,
    ) -> Result<T, Error> {
        at_any_time(now, |time| verify(&self.trusted, time)).or_else(|error| {
            match self.retired.as_ref().filter(|_| is_vouched(&self.vouched, peer)) {
                Some(retired) => at_any_time(now, |time| verify(retired, time)),
                None => Err(error),
            }
        })
    }
}

/// Whether a certificate counts if a retired authority has signed it.
pub(crate) fn is_vouched(vouched: &Vouched, certificate: &CertificateDer<'_>) -> bool {
    let named = PeerIdentity::from_certificate(certificate).zip(retired::key_in(certificate));
    named.is_some_and(|((peer, _), key)| vouched.admits(peer.into(), key))
}

/// What rustls consults in every handshake.
#[derive(Debug)]
pub(crate) struct Keyring {
    keys: RwLock<Arc<Keys>>,
    /// The cluster's age as last heard, in seconds.
    age: AtomicU64,
    /// Whether an authority was ever dropped. It is set again with each further one.
    has_dropped: watch::Sender<bool>,
}

impl Keyring {
    pub fn new(keys: Keys) -> Self {
        Self { keys: RwLock::new(Arc::new(keys)), age: AtomicU64::new(0), has_dropped: watch::Sender::new(false) }
    }

    /// Uses `keys` for later handshakes. Open connections stay, unless their certificate no longer counts.
    pub fn replace(&self, keys: Keys) {
        let keys = Arc::new(keys);
        let before = std::mem::replace(&mut *self.keys.write(), keys.clone());
        let is_dropped = before.trusted.roots.roots.iter().any(|root| !keys.trusted.roots.roots.contains(root));
        if is_dropped || before.vouched != keys.vouched {
            self.has_dropped.send_replace(true);
        }
    }

    /// Returns once no trusted authority has signed a chain that a handshake has accepted. A peer with a retired
    /// authority's key could otherwise keep a connection under any name.
    pub async fn until_distrusted(&self, chain: &[CertificateDer<'static>]) {
        let is_distrusted = || {
            let verify = |by: &Verifiers, time| by.clients.verify_client_cert(&chain[0], &chain[1..], time);
            self.keys().verify(&chain[0], UnixTime::now(), verify).is_err()
        };
        // `self` has the sender, so the wait cannot fail.
        let _ = self.has_dropped.subscribe().wait_for(|has_dropped| *has_dropped && is_distrusted()).await;
    }

    pub fn set_age(&self, age: u64) {
        self.age.store(age, Ordering::Relaxed);
    }

    fn keys(&self) -> Arc<Keys> {
        self.keys.read().clone()
    }

    fn check_age(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        match role::validity(certificate) {
            Some(validity) if validity.left(self.age.load(Ordering::Relaxed)) == 0 => {
                Err(CertificateError::Expired.into())
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Runs a verification as of [`ALWAYS`], and as of `now` for a certificate that begins later.
fn at_any_time<T>(now: UnixTime, verify: impl Fn(UnixTime) -> Result<T, Error>) -> Result<T, Error> {
    verify(UnixTime::since_unix_epoch(ALWAYS)).or_else(|error| match error {
        Error::InvalidCertificate(CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }) => {
            verify(now)
        }
        other => Err(other),
    })
}

impl ServerCertVerifier for Keyring {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |by: &Verifiers, time| by.servers.verify_server_cert(own, between, name, ocsp, time);
        let verified = self.keys().verify(own, now, verify)?;
        if PeerIdentity::from_certificate(own).is_none_or(|(peer, _)| peer.role != Role::Metadata) {
            self.check_age(own)?;
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.keys().trusted.servers.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.keys().trusted.servers.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.keys().trusted.servers.supported_verify_schemes()
    }
}

impl ClientCertVerifier for Keyring {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.keys().verify(own, now, |by, time| by.clients.verify_client_cert(own, between, time))?;
        self.check_age(own).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.keys().trusted.clients.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.keys().trusted.clients.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.keys().trusted.clients.supported_verify_schemes()
    }
}

impl ResolvesServerCert for Keyring {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.keys().own.clone())
    }
}

impl ResolvesClientCert for Keyring {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.keys().own.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Checks that one of `authorities` has signed `certificate`. Both are PEM. The error is the verifier's reason.
pub(crate) fn check(certificate: &str, authorities: &str) -> Result<(), String> {
    check_with(certificate, authorities, Vec::new())
}

/// Like [`check`], but a retired authority will do. A process starts with such a certificate, and then renews it.
pub(crate) fn check_own(certificate: &str, authorities: &str) -> Result<(), String> {
    let retired = retired::read(authorities).retired.into_iter().map(|old| old.certificate.into());
    check_with(certificate, authorities, retired.collect())
}

fn check_with(certificate: &str, authorities: &str, further: Vec<CertificateDer<'static>>) -> Result<(), String> {
    let parse = |what, pem| certificates(what, pem).map_err(|error| error.to_string());
    let chain = parse("certificate", certificate)?;
    let authorities = [parse("authority", authorities)?, further].concat();
    let roots = roots(authorities).map_err(|error| error.to_string())?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::new(provider())).build();
    let verifier = verifier.map_err(|error| error.to_string())?;
    match at_any_time(UnixTime::now(), |time| verifier.verify_client_cert(&chain[0], &chain[1..], time)) {
        Ok(_) => Ok(()),
        // rustls's message would blame a peer.
        Err(Error::InvalidCertificate(reason)) => Err(reason.to_string()),
        Err(other) => Err(other.to_string()),
    }
}

/// Parses at least one certificate. `what` names the text in errors.
pub(crate) fn certificates(what: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let bad = |reason: String| IdentityError::Pem { what, reason };
    let list: Vec<_> =
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(|e| bad(e.to_string()))?;
    if list.is_empty() {
        return Err(bad("it holds no certificate".into()));
    }
    Ok(list)
}

pub(crate) fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, IdentityError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| IdentityError::Pem { what: "key", reason: error.to_string() })
}

fn roots(authorities: Vec<CertificateDer<'static>>) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    authorities.into_iter().try_for_each(|authority| roots.add(authority))?;
    Ok(Arc::new(roots))
}

/// aws-lc-rs, preferring AES-128: it is cheaper than the default AES-256, and strong enough for a per-connection key.
pub(crate) fn provider() -> CryptoProvider {
    use aws_lc_rs::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
    CryptoProvider {
        cipher_suites: vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256],
        ..aws_lc_rs::default_provider()
    }
}
