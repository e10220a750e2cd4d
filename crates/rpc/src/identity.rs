//! The identity and credentials of this process.

use crate::build::this_build;
use crate::directory::Directory;
use crate::error::IdentityError;
use crate::files;
use crate::keyring::{self, Keys, certificates, private_key};
use crate::retired;
use crate::role::PeerIdentity;
use crate::tls;
use holdfast_types::ClusterId;
use holdfast_wire::build::Build;
use holdfast_wire::retirement::Retirement;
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
    tls: Arc<tls::Configs>,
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
    /// another issuer: every peer would refuse it, and only their logs would say why.
    pub fn load(certificate: &Path, key: &Path, authority: &Path) -> Result<Self, IdentityError> {
        let certificate_text = files::read(certificate)?;
        let authority_text = files::read(authority)?;
        let identity = Self::from_pem(&certificate_text, &files::read(key)?, &authority_text)?;
        keyring::check_own(&certificate_text, &authority_text).map_err(|reason| IdentityError::Refused {
            path: certificate.into(),
            authority: authority.into(),
            reason,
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
        Self::from_der(chain, private_key(key)?, roots, retired::read(authority))
    }

    /// `chain` must not be empty.
    pub(crate) fn from_der(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: Vec<CertificateDer<'static>>,
        retirement: Retirement,
    ) -> Result<Self, IdentityError> {
        let (me, cluster) = PeerIdentity::from_certificate(&chain[0]).ok_or(IdentityError::Nameless)?;
        let tls = tls::Configs::new(chain, key, roots, retirement)?;
        Ok(Self {
            inner: Arc::new(Inner {
                cluster,
                me,
                tls: Arc::new(tls),
                build: this_build(),
                directory: Directory::default(),
            }),
        })
    }

    /// Uses another certificate with the same name, and these authorities, for later connections.
    pub(crate) fn replace(&self, certificate: &str, key: &str, authority: &str) -> Result<(), IdentityError> {
        let chain = certificates("certificate", certificate)?;
        if PeerIdentity::from_certificate(&chain[0]) != Some((self.me(), self.cluster())) {
            return Err(IdentityError::Unfit(format!("it does not name {} of {}", self.me(), self.cluster())));
        }
        keyring::check_own(certificate, authority).map_err(IdentityError::Unfit)?;
        let roots = certificates("authority", authority)?;
        self.tls().keyring.replace(Keys::new(chain, private_key(key)?, roots, retired::read(authority))?);
        Ok(())
    }

    /// Sets the cluster's age, by which the certificates of peers expire.
    pub(crate) fn set_age(&self, age: u64) {
        self.tls().keyring.set_age(age);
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

    pub(crate) fn tls(&self) -> &tls::Configs {
        &self.inner.tls
    }
}
