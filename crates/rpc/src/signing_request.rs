//! An applicant's public key as a PKCS #10 request, the form in which Kubernetes carries it.

use crate::ca::{Applicant, wall_clock};
use crate::error::IdentityError;
use holdfast_wire::authority::Application;
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;

/// The DER that precedes the point in every SubjectPublicKeyInfo of the curve P-256.
const KEY_PREFIX: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
const POINT_BYTES: usize = 65;

/// The request of an applicant, in PEM.
///
/// # Errors
/// [`IdentityError::Issue`].
pub fn write(applicant: &Applicant) -> Result<String, IdentityError> {
    Ok(CertificateParams::default().serialize_request(&KeyPair::from_pem(applicant.key())?)?.pem()?)
}

/// The key in a request. Nothing else in it is used, and the caller must know who sent it.
///
/// # Errors
/// [`IdentityError::Unfit`].
pub fn read(pem: &[u8]) -> Result<Application, IdentityError> {
    let point = CertificateSigningRequestDer::from_pem_slice(pem).ok().and_then(|der| {
        der.windows(KEY_PREFIX.len() + POINT_BYTES).find_map(|key| Some(key.strip_prefix(KEY_PREFIX)?.to_vec()))
    });
    let unfit = || IdentityError::Unfit("the request has no ECDSA key on the curve P-256".into());
    Ok(Application { public_key: point.ok_or_else(unfit)?, wall: wall_clock() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_carries_the_applicants_key() {
        let applicant = Applicant::new().expect("a key");
        let pem = write(&applicant).expect("written");
        assert_eq!(read(pem.as_bytes()).expect("read").public_key, applicant.application().public_key);
        let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
        let other = CertificateParams::default().serialize_request(&other).expect("signed").pem().expect("PEM");
        assert!([&pem[..100], "", &other].iter().all(|bad| read(bad.as_bytes()).is_err()));
    }
}
