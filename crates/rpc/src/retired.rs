//! The retired authorities in the text of a `ca.pem`, and the ids of public keys.
//!
//! They are in a block of their own, so they travel and are stored wherever the trusted authorities are. PEM parsers
//! skip it, so another tool or an older release does not trust them at all.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_wire::authority::{Holder, Trust};
use holdfast_wire::codec;
use holdfast_wire::retirement::{KeyId, Retirement};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

const BEGIN: &str = "-----BEGIN HOLDFAST RETIRED AUTHORITIES-----\n";
const END: &str = "-----END HOLDFAST RETIRED AUTHORITIES-----\n";
/// The bytes that make a line of 64 characters.
const LINE_BYTES: usize = 48;

/// What `roots` says about retired authorities. If that is damaged, they vouch for nothing.
pub fn read(roots: &str) -> Retirement {
    let parse = || {
        let text: String = roots.split_once(BEGIN)?.1.split_once(END)?.0.split_whitespace().collect();
        codec::decode(&STANDARD.decode(text).ok()?).ok()
    };
    parse().unwrap_or_default()
}

/// The same text, with `retirement` in place of what it had.
pub fn write(roots: &str, retirement: &Retirement) -> String {
    let (before, rest) = roots.split_once(BEGIN).unwrap_or((roots, END));
    let after = rest.split_once(END).map_or("", |(_, after)| after);
    if *retirement == Retirement::default() {
        return format!("{before}{after}");
    }
    let lines: Vec<String> = codec::encode(retirement).chunks(LINE_BYTES).map(|line| STANDARD.encode(line)).collect();
    format!("{before}{after}{BEGIN}{}\n{END}", lines.join("\n"))
}

/// Whether `roots` has retired the first authority of `other`. Both are texts of a `ca.pem`.
pub fn is_retired_in(other: &str, roots: &str) -> bool {
    let first = CertificateDer::from_pem_slice(other.as_bytes());
    first.is_ok_and(|first| read(roots).retired.iter().any(|old| old.certificate == *first))
}

/// The authorities as `holder` gets them. Every mount polls for them, and needs no other client's key.
pub fn for_holder(trust: Trust, holder: Holder) -> Trust {
    if holder.is_server() {
        return trust;
    }
    let all = read(&trust.current);
    Trust { current: write(&trust.current, &Retirement { vouched: all.vouched.clone().of_servers(), ..all }), ..trust }
}

/// The id of a public key in the form of X.509 (`SubjectPublicKeyInfo`).
pub(crate) fn key_id(info: &[u8]) -> KeyId {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, info);
    KeyId(u128::from_be_bytes(*digest.as_ref().first_chunk().expect("a SHA-256 has 32 bytes")))
}

/// The id of a certificate's key.
pub(crate) fn key_in(certificate: &CertificateDer<'_>) -> Option<KeyId> {
    Some(key_id(&webpki::EndEntityCert::try_from(certificate).ok()?.subject_public_key_info()))
}
