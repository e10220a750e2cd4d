//! The cluster's certificate authority. `init` creates it, only operators can read it, and it signs the certificate of
//! every process.
//!
//! Signing needs only the cluster id and the key, because the authority's parameters are derived from them.

use crate::error::IdentityError;
use crate::identity::Identity;
use crate::role::PeerIdentity;
use holdfast_types::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A cluster's authority, with its key.
pub struct Authority {
    cluster: ClusterId,
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate chain and its key, as PEM text.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
    /// The authority that signed it.
    pub authority: String,
}

impl Authority {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    /// [`IdentityError::Issue`] when the system has no randomness.
    pub fn create(cluster: ClusterId) -> Result<Self, IdentityError> {
        let key = KeyPair::generate()?;
        let params = authority_params(cluster);
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { cluster, certificate, issuer: Issuer::new(params, key) })
    }

    /// Loads an authority that [`Self::create`] made, from its certificate and key in PEM.
    ///
    /// # Errors
    /// [`IdentityError`] when the key is damaged.
    pub fn open(cluster: ClusterId, certificate: String, key: &str) -> Result<Self, IdentityError> {
        let key = KeyPair::from_pem(key)?;
        Ok(Self { cluster, certificate, issuer: Issuer::new(authority_params(cluster), key) })
    }

    /// Returns the authority's certificate in PEM. Every process trusts it.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the authority's private key in PEM. It gives full control of the cluster.
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Signs a certificate for one process, with a new key.
    ///
    /// # Errors
    /// [`IdentityError::Issue`].
    pub fn issue(&self, who: PeerIdentity) -> Result<Issued, IdentityError> {
        self.sign(who, CertificateParams::new(who.names(self.cluster))?)
    }

    /// Issues an expired certificate.
    #[cfg(test)]
    pub(crate) fn issue_expired(&self, who: PeerIdentity) -> Result<Issued, IdentityError> {
        let mut params = CertificateParams::new(who.names(self.cluster))?;
        (params.not_before, params.not_after) = (rcgen::date_time_ymd(2001, 1, 1), rcgen::date_time_ymd(2002, 1, 1));
        self.sign(who, params)
    }

    fn sign(&self, who: PeerIdentity, mut params: CertificateParams) -> Result<Issued, IdentityError> {
        params.distinguished_name = name(&who.to_string());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A process can be both client and server. The role in its name decides what it may request.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem(), authority: self.certificate.clone() })
    }
}

impl Issued {
    /// Builds an [`Identity`] from the certificates and the key.
    ///
    /// # Errors
    /// [`IdentityError`] if they do not match.
    pub fn identity(&self) -> Result<Identity, IdentityError> {
        Identity::from_pem(&self.certificate, &self.key, &self.authority)
    }

    /// Durably writes `cert.pem`, `key.pem` (mode 0600) and `ca.pem` into an existing directory.
    ///
    /// # Errors
    /// [`IdentityError::File`].
    pub fn write(&self, directory: &Path) -> Result<(), IdentityError> {
        write_durably(&directory.join("key.pem"), &self.key, 0o600)?;
        write_durably(&directory.join("ca.pem"), &self.authority, 0o644)?;
        write_durably(&directory.join("cert.pem"), &self.certificate, 0o644)?;
        sync_directory(directory)
    }

    /// Loads an identity from the files that [`Self::write`] wrote.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn load(directory: &Path) -> Result<Identity, IdentityError> {
        Identity::load(&directory.join("cert.pem"), &directory.join("key.pem"), &directory.join("ca.pem"))
    }
}

fn write_durably(path: &Path, text: &str, mode: u32) -> Result<(), IdentityError> {
    let write = || {
        let mut file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write().map_err(|source| IdentityError::File { path: path.into(), source })
}

fn sync_directory(path: &Path) -> Result<(), IdentityError> {
    std::fs::File::open(path)
        .and_then(|directory| directory.sync_all())
        .map_err(|source| IdentityError::File { path: path.into(), source })
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(&format!("Holdfast cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn name(common: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::role::Role;

    #[test]
    fn invalid_certificate_fails_to_load_with_its_path() {
        let (cluster, me) = (ClusterId(0xfeed), PeerIdentity { role: Role::Metadata, id: 1 });
        let folder = tempfile::tempdir().expect("a folder");
        let ours = Authority::create(cluster).expect("made");
        let load = |issued: &Issued| {
            issued.write(folder.path()).expect("written");
            Issued::load(folder.path())
        };
        assert_eq!(load(&ours.issue(me).expect("issued")).expect("good").me(), me);
        let expired = load(&ours.issue_expired(me).expect("issued")).expect_err("over").to_string();
        assert!(expired.contains("cert.pem") && expired.contains("expired") && !expired.contains("peer"), "{expired}");
        let other = Authority::create(cluster).expect("made");
        let mixed = Issued { authority: other.certificate().to_owned(), ..ours.issue(me).expect("issued") };
        let foreign = load(&mixed).expect_err("another authority's").to_string();
        assert!(foreign.contains("cert.pem") && foreign.contains("ca.pem"), "{foreign}");
    }
}
