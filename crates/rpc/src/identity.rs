//! The identity and credentials of this process.

use crate::build::this_build;
use crate::directory::Directory;
use crate::error::IdentityError;
use crate::role::PeerIdentity;
use crate::tls;
use holdfast_types::ClusterId;
use holdfast_wire::build::Build;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// This process's identity and credentials. Cheap to clone.
#[derive(Clone)]
pub struct Identity {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: ClusterId,
    me: PeerIdentity,
    tls: Option<Arc<tls::Configs>>,
    build: Build,
    /// Shared by all servers and peers that use this identity.
    directory: Directory,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({} of {})", self.me(), self.cluster())
    }
}

impl Identity {
    /// Reads `certificate`, `key` and the cluster's `authority`, all PEM files. The certificate supplies the cluster,
    /// role and id.
    ///
    /// # Errors
    /// [`IdentityError`] if a file is missing, malformed or does not match the others. Also if the certificate has
    /// expired or has another issuer: every peer would refuse it, and only their logs would say why.
    pub fn load(certificate: &Path, key: &Path, authority: &Path) -> Result<Self, IdentityError> {
        let read = |path: &Path| {
            std::fs::read_to_string(path).map_err(|source| IdentityError::File { path: path.into(), source })
        };
        let (certificate_text, authority_text) = (read(certificate)?, read(authority)?);
        let identity = Self::from_pem(&certificate_text, &read(key)?, &authority_text)?;
        let roots = certificates("authority", &authority_text)?;
        tls::check(&certificates("certificate", &certificate_text)?, roots).map_err(|error| {
            let reason = match error {
                // rustls's message would blame a peer, but this certificate is ours.
                rustls::Error::InvalidCertificate(reason) => reason.to_string(),
                other => other.to_string(),
            };
            IdentityError::Refused { path: certificate.into(), authority: authority.into(), reason }
        })?;
        Ok(identity)
    }

    /// Like [`Self::load`], from the files' contents.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn from_pem(certificate: &str, key: &str, authority: &str) -> Result<Self, IdentityError> {
        let chain = certificates("certificate", certificate)?;
        let roots = certificates("authority", authority)?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|error| IdentityError::Pem { what: "key", reason: error.to_string() })?;
        let (me, cluster) = PeerIdentity::from_certificate(&chain[0]).ok_or(IdentityError::Nameless)?;
        let tls = tls::Configs::new(chain, key, roots)?;
        Ok(Self {
            inner: Arc::new(Inner {
                cluster,
                me,
                tls: Some(Arc::new(tls)),
                build: this_build(),
                directory: Directory::default(),
            }),
        })
    }

    /// Creates an identity without credentials. Only [`crate::Transport::Plain`] accepts it.
    pub fn unproven(cluster: ClusterId, me: PeerIdentity) -> Self {
        Self { inner: Arc::new(Inner { cluster, me, tls: None, build: this_build(), directory: Directory::default() }) }
    }

    /// Returns an identity whose hello claims to be `me`, contradicting its certificate.
    #[cfg(test)]
    pub(crate) fn claiming(&self, me: PeerIdentity) -> Self {
        Self {
            inner: Arc::new(Inner { me, tls: self.inner.tls.clone(), directory: Directory::default(), ..*self.inner }),
        }
    }

    /// The same identity, announcing another build: for tests that stand in for another release.
    #[must_use]
    pub fn running(&self, build: Build) -> Self {
        Self {
            inner: Arc::new(Inner {
                build,
                tls: self.inner.tls.clone(),
                directory: Directory::default(),
                ..*self.inner
            }),
        }
    }

    /// The build that it announces.
    pub fn build(&self) -> Build {
        self.inner.build
    }

    /// Where this process has seen the cluster's servers.
    pub(crate) fn directory(&self) -> &Directory {
        &self.inner.directory
    }

    /// The cluster it belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster
    }

    /// Its own role and id.
    pub fn me(&self) -> PeerIdentity {
        self.inner.me
    }

    pub(crate) fn tls(&self) -> Result<&tls::Configs, IdentityError> {
        self.inner.tls.as_deref().ok_or(IdentityError::Nameless)
    }
}

fn certificates(what: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let bad = |reason: String| IdentityError::Pem { what, reason };
    let list: Vec<_> =
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(|e| bad(e.to_string()))?;
    if list.is_empty() {
        return Err(bad("it holds no certificate".into()));
    }
    Ok(list)
}
