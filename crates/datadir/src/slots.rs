//! The file that holds a directory's key, once for each of the operator's keys that may open it.
//!
//! ```text
//! holdfast disk key 1
//! FINGERPRINT NONCE-AND-WRAPPED-KEY      a slot, in hex: AES-256-GCM of 64 bytes, with the fingerprint as associated data
//! sha256 DIGEST                          of all lines before
//! ```
//!
//! Invariants:
//! * There are two copies, because one bad block would otherwise cost the whole directory.
//! * Each is replaced atomically, and every version that is ever written opens with a key that was just read.

use crate::copy::replace_secret;
use crate::fscrypt::KEY_BYTES;
use crate::key::{Key, from_hex};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use holdfast_durable::Replacement;
use holdfast_wire::encryption::Fingerprint;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// The names of the two copies. The first one counts if it is intact.
pub(crate) const FILES: [&str; 2] = ["wrapped-key", "wrapped-key.copy"];
const HEAD: &str = "holdfast disk key 1\n";

/// The key with which the kernel encrypts one directory.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct DirectoryKey(pub [u8; KEY_BYTES]);

impl DirectoryKey {
    pub fn random() -> Self {
        Self(random())
    }
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has a source of randomness");
    bytes
}

fn cipher(key: &Key) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key.wrapping).expect("32 bytes"))
}

/// The wrapped copies of a directory's key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slots(BTreeMap<Fingerprint, Vec<u8>>);

impl Slots {
    /// `None` if neither copy is intact.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        let mut result = Ok(None);
        for name in FILES {
            match std::fs::read(directory.join(name)).map(|bytes| Self::decode(&bytes)) {
                Ok(Some(slots)) => return Ok(Some(slots)),
                Err(error) if error.kind() != io::ErrorKind::NotFound => result = Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        result
    }

    /// Replaces each copy that differs. Durable on return.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        assert!(!self.0.is_empty(), "a directory always has a key that opens it");
        let text = self.encode();
        for path in FILES.map(|name| directory.join(name)) {
            if std::fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
                continue;
            }
            replace_secret(&path, || Replacement::begin(&path, 0o600)?.commit(text.as_bytes()))?;
        }
        Ok(())
    }

    pub fn fingerprints(&self) -> Vec<Fingerprint> {
        self.0.keys().copied().collect()
    }

    pub fn unwrap(&self, key: &Key) -> Option<DirectoryKey> {
        let (nonce, sealed) = self.0.get(&key.fingerprint)?.split_first_chunk::<NONCE_LEN>()?;
        let mut sealed = sealed.to_vec();
        let opened =
            cipher(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(key.fingerprint.0), &mut sealed);
        Some(DirectoryKey((&*opened.ok()?).try_into().ok()?))
    }

    /// Lets `key` open the directory, unless it does already.
    pub fn add(&mut self, key: &Key, inner: &DirectoryKey) {
        if self.unwrap(key).as_ref() == Some(inner) {
            return;
        }
        let nonce: [u8; NONCE_LEN] = random();
        let mut sealed = inner.0.to_vec();
        cipher(key)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(key.fingerprint.0), &mut sealed)
            .expect("a key is short enough");
        self.0.insert(key.fingerprint, [&nonce[..], &sealed].concat());
    }

    pub fn remove(&mut self, key: Fingerprint) {
        self.0.remove(&key);
    }

    fn encode(&self) -> String {
        let slots: String =
            self.0.iter().map(|(key, wrapped)| format!("{key} {}\n", HEXLOWER.encode(wrapped))).collect();
        let body = format!("{HEAD}{slots}");
        format!("{body}sha256 {}\n", HEXLOWER.encode(digest(&SHA256, body.as_bytes()).as_ref()))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, _) = str::from_utf8(bytes).ok()?.strip_prefix(HEAD)?.split_once("sha256 ")?;
        let slot = |line: &str| line.split_once(' ').and_then(|(key, wrapped)| key.parse().ok().zip(from_hex(wrapped)));
        Some(Self(body.lines().map(slot).collect::<Option<_>>()?)).filter(|slots| slots.encode().as_bytes() == bytes)
    }
}
