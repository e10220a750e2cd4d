//! The cluster's certificate authority, which signs the certificate of every process, and the keys that it signs.
//!
//! Signing needs only the cluster id and the key, because the authority's parameters are derived from them.
//!
//! The text of a key may go on with further keys: those of the retired authorities, which cross-sign each new one, and
//! that of a successor. So they are stored wherever the signing key is.

use crate::error::IdentityError;
use crate::files::{self, Files, PRIVATE, PUBLIC};
use crate::identity::Identity;
use crate::keyring;
use crate::retired;
use crate::role::{self, PeerIdentity, Role};
use holdfast_types::ClusterId;
use holdfast_wire::authority::{Application, Certified, Trust, Validity};
use holdfast_wire::retirement::{KeyId, Retired};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The Unix times from which an X.509 end date may be counted: the years 2020 to about 3900.
const WALL: RangeInclusive<u64> = 1_577_836_800..=61_000_000_000;
/// The length of an uncompressed point on the curve P-256.
const PUBLIC_KEY_BYTES: usize = 65;
/// The last line of a key in PEM.
const KEY_END: &str = "-----END PRIVATE KEY-----";
/// The most retired authorities. Each adds 0.4 KB to every handshake, whose first flight QUIC buffers up to 16 KiB.
pub const RETIRED_MAX: usize = 24;

/// Makes a key on the curve P-256, the only one that an authority of any release signs.
pub(crate) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// A cluster's authority, with its key.
pub struct Authority {
    cluster: ClusterId,
    certificate: String,
    /// The text of its key.
    keys: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate chain and its key, as PEM text.
#[derive(Clone, PartialEq, Eq)]
pub struct Issued {
    pub certificate: String,
    /// Its private key.
    pub key: String,
    /// The authorities to trust, one of which signed it.
    pub authority: String,
}

/// A private key that waits for its certificate.
pub struct Applicant {
    key: String,
    application: Application,
}

impl Applicant {
    /// Makes a new key.
    ///
    /// # Errors
    /// [`IdentityError::Issue`] when the system has no randomness.
    pub fn new() -> Result<Self, IdentityError> {
        Self::with_key(new_key()?.serialize_pem(), wall_clock())
    }

    pub(crate) fn with_key(key: String, wall: u64) -> Result<Self, IdentityError> {
        let public_key = KeyPair::from_pem(&key)?.der_bytes().to_vec();
        Ok(Self { key, application: Application { public_key, wall } })
    }

    /// The private key, in PEM.
    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    /// The public part, for the authority.
    pub fn application(&self) -> Application {
        self.application.clone()
    }

    /// Joins the key with the certificate that the authority has returned.
    pub fn complete(self, certified: Certified) -> Issued {
        Issued { certificate: certified.certificate, key: self.key, authority: certified.roots }
    }
}

/// An applicant's key, as rcgen needs it.
struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

fn id_of(key: &impl PublicKeyData) -> KeyId {
    retired::key_id(&key.subject_public_key_info())
}

/// The id of an applicant's key.
pub fn key_id(application: &Application) -> KeyId {
    id_of(&PublicKey(&application.public_key))
}

/// The id of the first private key in a PEM text.
pub fn key_id_of(key: &str) -> Option<KeyId> {
    Some(id_of(&KeyPair::from_pem(key).ok()?))
}

/// The Unix time, within the range that certificates can state.
pub fn wall_clock() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since.as_secs().clamp(*WALL.start(), *WALL.end())
}

/// Unpredictable bits.
///
/// # Errors
/// [`IdentityError::Issue`] when the system has no randomness.
pub fn random() -> Result<u128, IdentityError> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| rcgen::Error::RingUnspecified)?;
    Ok(u128::from_le_bytes(bytes))
}

/// The SHA-256 of the first certificate in a PEM text, in hexadecimal.
///
/// # Errors
/// [`IdentityError::Pem`].
pub fn fingerprint(pem: &str) -> Result<String, IdentityError> {
    Ok(sha256(&keyring::certificates("certificate", pem)?[0]))
}

/// The SHA-256 of some bytes, in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    data_encoding::HEXLOWER.encode(digest.as_ref())
}

impl Authority {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    /// [`IdentityError::Issue`] when the system has no randomness.
    pub fn create(cluster: ClusterId) -> Result<Self, IdentityError> {
        let key = new_key()?;
        let params = authority_params(cluster);
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { cluster, certificate, keys: key.serialize_pem(), issuer: Issuer::new(params, key) })
    }

    /// Loads an authority that [`Self::create`] made, from its certificate and key in PEM.
    ///
    /// # Errors
    /// [`IdentityError`] when the key is damaged, or is not that of a certificate in `certificate`.
    pub fn open(cluster: ClusterId, certificate: String, key: &str) -> Result<Self, IdentityError> {
        let issuer = Issuer::new(authority_params(cluster), KeyPair::from_pem(key)?);
        let authority = Self { cluster, certificate, keys: key.into(), issuer };
        let sample = authority.issue(PeerIdentity { role: Role::Client, id: 0 })?;
        keyring::check(&sample.certificate, &authority.certificate)
            .map_err(|_| IdentityError::Unfit("the key is not that of the cluster's certificate authority".into()))?;
        Ok(authority)
    }

    /// Returns the authority's certificate in PEM. Every process trusts it.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the authority's private key in PEM. It gives full control of the cluster.
    pub fn key(&self) -> String {
        self.keys.clone()
    }

    pub fn key_id(&self) -> KeyId {
        id_of(self.issuer.key())
    }

    /// Retires the authorities of `roots`, the text of a `ca.pem`, for the one with the certificate `successor`. `keys`
    /// has the keys of all. Returns that authority, and the retired ones with the newest first.
    ///
    /// # Errors
    /// [`IdentityError`] if a certificate is damaged, or `keys` lacks the successor's.
    pub fn succeed(
        cluster: ClusterId,
        roots: &str,
        successor: &str,
        keys: &str,
    ) -> Result<(Self, Vec<Retired>), IdentityError> {
        let key_of = |certificate: &[u8]| {
            let mut all = keys.split_inclusive(KEY_END).filter_map(|text| KeyPair::from_pem(text).ok());
            all.find(|key| Some(id_of(key)) == retired::key_in(&certificate.into()))
        };
        let own = key_of(&keyring::certificates("authority", successor)?[0]);
        let own = own.ok_or_else(|| IdentityError::Unfit("the key of the next authority is missing".into()))?;
        let trusted = keyring::certificates("authority", roots)?.into_iter().map(|root| root.to_vec());
        let earlier = retired::read(roots).retired.into_iter().map(|old| old.certificate);
        let mut kept = own.serialize_pem();
        let mut all = Vec::new();
        for certificate in trusted.chain(earlier).take(RETIRED_MAX) {
            let mut cross_certificate = None;
            if let Some(key) = key_of(&certificate) {
                kept.push_str(&key.serialize_pem());
                let issuer = Issuer::new(authority_params(cluster), key);
                cross_certificate = Some(authority_params(cluster).signed_by(&own, &issuer)?.der().to_vec());
            }
            all.push(Retired { certificate, cross_certificate });
        }
        Ok((Self::open(cluster, successor.into(), &kept)?, all))
    }

    /// Signs a certificate that does not expire, with a new key.
    ///
    /// # Errors
    /// [`IdentityError::Issue`].
    pub fn issue(&self, who: PeerIdentity) -> Result<Issued, IdentityError> {
        self.issue_for(who, None)
    }

    /// Signs a certificate with a new key.
    ///
    /// # Errors
    /// [`IdentityError::Issue`].
    pub fn issue_for(&self, who: PeerIdentity, validity: Option<Validity>) -> Result<Issued, IdentityError> {
        let applicant = Applicant::new()?;
        let certificate = self.sign(who, &applicant.application.public_key, validity)?;
        Ok(applicant.complete(Certified { certificate, roots: self.certificate.clone() }))
    }

    /// The same key, signing for another cluster.
    #[cfg(test)]
    pub(crate) fn misused_for(&self, cluster: ClusterId) -> Self {
        let key = KeyPair::from_pem(&self.key()).expect("our own key");
        let issuer = Issuer::new(authority_params(cluster), key);
        Self { cluster, certificate: self.certificate.clone(), keys: self.key(), issuer }
    }

    /// Issues a certificate as another tool would have done long ago.
    #[cfg(test)]
    pub(crate) fn issue_expired(&self, who: PeerIdentity) -> Result<Issued, IdentityError> {
        let mut params = CertificateParams::new(who.names(self.cluster))?;
        let key = new_key()?;
        params.not_before = rcgen::date_time_ymd(2001, 1, 1);
        params.not_after = rcgen::date_time_ymd(2002, 1, 1);
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem(), authority: self.certificate.clone() })
    }

    /// Signs a certificate for an applicant's key, and returns it in PEM. It begins in 1975, so that no clock is behind it.
    ///
    /// # Errors
    /// [`IdentityError::Unfit`] for a key of another kind.
    pub fn sign(
        &self,
        who: PeerIdentity,
        public_key: &[u8],
        validity: Option<Validity>,
    ) -> Result<String, IdentityError> {
        if public_key.len() != PUBLIC_KEY_BYTES {
            return Err(IdentityError::Unfit("the key is not an ECDSA key on the curve P-256".into()));
        }
        let validity = validity.map(|given| Validity { wall: given.wall.clamp(*WALL.start(), *WALL.end()), ..given });
        let names: Vec<String> = who.names(self.cluster).into_iter().chain(validity.map(role::validity_name)).collect();
        let mut params = CertificateParams::new(names)?;
        if let Some(Validity { wall, lifetime, .. }) = validity {
            params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(wall + lifetime);
        }
        // rcgen would derive it from the key, which a client keeps when it gets another certificate.
        params.serial_number = Some(SerialNumber::from_slice(&random()?.to_be_bytes()));
        params.distinguished_name = name(&who.to_string());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A process can be both client and server. The role in its name decides what it may request.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(&PublicKey(public_key), &self.issuer)?.pem())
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
        let Files { certificate, key, authority } = Files::within(directory);
        files::replace(&key, self.key.as_bytes(), PRIVATE)?;
        files::replace(&authority, self.authority.as_bytes(), PUBLIC)?;
        files::replace(&certificate, self.certificate.as_bytes(), PUBLIC)
    }

    /// Reads the files, without checking them.
    ///
    /// # Errors
    /// [`IdentityError::File`].
    pub fn read(from: &Files) -> Result<Self, IdentityError> {
        let certificate = files::read(&from.certificate)?;
        let authority = files::read(&from.authority)?;
        Ok(Self { certificate, key: files::read(&from.key)?, authority })
    }

    /// The generation of its authorities.
    pub fn generation(&self) -> u64 {
        Trust::parse_roots(&self.authority).0
    }

    /// When the certificate expires. `None` if it never does.
    pub fn validity(&self) -> Option<Validity> {
        role::validity(&keyring::certificates("certificate", &self.certificate).ok()?[0])
    }

    /// Whether an authority in this PEM text has signed the certificate.
    pub fn is_signed_by(&self, authority: &str) -> bool {
        keyring::check(&self.certificate, authority).is_ok()
    }

    pub fn key_id(&self) -> Option<KeyId> {
        retired::key_in(&keyring::certificates("certificate", &self.certificate).ok()?[0])
    }

    /// Whether a server with the `ca.pem` whose text is `roots` accepts the certificate.
    pub fn is_accepted_by(&self, roots: &str) -> bool {
        let chain = keyring::certificates("certificate", &self.certificate);
        let is_vouched = chain.is_ok_and(|chain| keyring::is_vouched(&retired::read(roots).vouched, &chain[0]));
        self.is_signed_by(roots) || (is_vouched && keyring::check_own(&self.certificate, roots).is_ok())
    }

    /// Loads an identity from the files that [`Self::write`] wrote.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn load(directory: &Path) -> Result<Identity, IdentityError> {
        Identity::load(&directory.join("cert.pem"), &directory.join("key.pem"), &directory.join("ca.pem"))
    }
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

    #[test]
    fn a_certificate_states_its_validity_and_loads_after_its_end_date() {
        let authority = Authority::create(ClusterId(1)).expect("made");
        let me = PeerIdentity { role: Role::Storage, id: 1 };
        let validity = Validity { issued: 7, lifetime: 60, wall: *WALL.start() };
        let issued = authority.issue_for(me, Some(validity)).expect("issued");
        assert_eq!((issued.validity(), authority.issue(me).expect("issued").validity()), (Some(validity), None));
        assert!(issued.is_signed_by(authority.certificate()));
        let other = Authority::create(ClusterId(1)).expect("made");
        assert!(!issued.is_signed_by(other.certificate()));
        assert!(issued.is_signed_by(&format!("Generation: 1\n{}{}", other.certificate(), authority.certificate())));
        assert!(Authority::open(ClusterId(1), other.certificate().into(), &authority.key()).is_err());
    }

    #[test]
    fn invalid_certificate_fails_to_load_with_its_path() {
        let cluster = ClusterId(0xfeed);
        let me = PeerIdentity { role: Role::Metadata, id: 1 };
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
