//! A repository's keys: hashing, compression and encryption.
//!
//! ```text
//! payload:    0 | bytes                  or  1 | length u32 | zstd frame
//! encrypted:  salt (16) | AES-256-GCM of the payload | tag (16)        the key is a hash of the salt, the nonce zero
//! blob:       the payload, or the encrypted payload                    checked against its id
//! object:     the same, then a hash of the object's name and those bytes (32)
//! ```
//!
//! Invariant: every hash is keyed. With encryption, no hash reveals whether the repository holds a known file.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The largest blob, before compression.
pub const BLOB_BYTES_MAX: usize = 1 << 20;
/// zstd's default level.
const LEVEL: i32 = 3;
const SALT_BYTES: usize = 16;

/// Random bytes from the operating system.
pub fn random<const N: usize>() -> [u8; N] {
    #[cfg(test)]
    if let Some(bytes) = seeded::next() {
        return bytes;
    }
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has a source of randomness");
    bytes
}

/// The keyed BLAKE3 hash of a blob's plain bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id(pub [u8; 32]);

impl Id {
    /// Its first 64 bits.
    pub fn prefix(&self) -> u64 {
        u64::from_be_bytes(*self.0.first_chunk().expect("an id has 32 bytes"))
    }
}

/// The keys of an open repository.
#[derive(Clone)]
pub struct Keys {
    blob: [u8; 32],
    object: [u8; 32],
    cipher: Option<[u8; 32]>,
}

impl Keys {
    pub(super) fn derive(master: &[u8; 32], is_encrypted: bool) -> Self {
        Self {
            blob: blake3::derive_key("holdfast backup 1 blob", master),
            object: blake3::derive_key("holdfast backup 1 object", master),
            cipher: is_encrypted.then(|| blake3::derive_key("holdfast backup 1 cipher", master)),
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.cipher.is_some()
    }

    pub fn id(&self, plain: &[u8]) -> Id {
        Id(*blake3::keyed_hash(&self.blob, plain).as_bytes())
    }

    pub fn seal_blob(&self, plain: &[u8]) -> Bytes {
        assert!(plain.len() <= BLOB_BYTES_MAX, "a blob of {} bytes could not be read back", plain.len());
        self.seal(plain).into()
    }

    /// `None` if it is damaged.
    pub fn open_blob(&self, id: &Id, sealed: &[u8]) -> Option<Bytes> {
        self.open(sealed, BLOB_BYTES_MAX).filter(|plain| self.id(plain) == *id).map(Bytes::from)
    }

    /// Seals a value so that it is valid only under this name.
    pub fn seal_object(&self, name: &str, value: &impl Serialize) -> Bytes {
        let mut sealed = self.seal(&postcard::to_vec(value).expect("the format's types can be encoded"));
        let hash = self.object_hash(name, &sealed);
        sealed.extend_from_slice(hash.as_bytes());
        sealed.into()
    }

    /// `None` if it is damaged, or its plain form has more than `limit` bytes.
    pub fn open_object<T: DeserializeOwned>(&self, name: &str, bytes: &[u8], limit: usize) -> Option<T> {
        let (sealed, hash) = bytes.split_last_chunk::<32>()?;
        if self.object_hash(name, sealed) != *hash {
            return None;
        }
        postcard::from_bytes(&self.open(sealed, limit)?).ok()
    }

    fn object_hash(&self, name: &str, sealed: &[u8]) -> blake3::Hash {
        blake3::Hasher::new_keyed(&self.object).update(name.as_bytes()).update(&[0]).update(sealed).finalize()
    }

    fn seal(&self, plain: &[u8]) -> Vec<u8> {
        let mut payload = match zstd::bulk::compress(plain, LEVEL) {
            Ok(frame) if frame.len() + 4 < plain.len() => {
                [&[1][..], &(plain.len() as u32).to_le_bytes()[..], &frame[..]].concat()
            }
            Ok(_) | Err(_) => [&[0][..], plain].concat(),
        };
        let Some(cipher) = &self.cipher else { return payload };
        let salt = random::<SALT_BYTES>();
        let (key, nonce) = one_time_key(cipher, &salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut payload).expect("it is far below 64 GiB");
        [&salt[..], &payload[..], tag.as_ref()].concat()
    }

    fn open(&self, sealed: &[u8], limit: usize) -> Option<Vec<u8>> {
        let mut buffer;
        let payload = match &self.cipher {
            None => sealed,
            Some(cipher) => {
                let (salt, rest) = sealed.split_first_chunk::<SALT_BYTES>()?;
                let (key, nonce) = one_time_key(cipher, salt);
                buffer = rest.to_vec();
                &*key.open_in_place(nonce, Aad::empty(), &mut buffer).ok()?
            }
        };
        match payload.split_first()? {
            (0, plain) if plain.len() <= limit => Some(plain.to_vec()),
            (1, rest) => {
                let (length, frame) = rest.split_first_chunk::<4>()?;
                let length = Some(u32::from_le_bytes(*length) as usize).filter(|length| *length <= limit)?;
                zstd::bulk::decompress(frame, length).ok().filter(|plain| plain.len() == length)
            }
            _ => None,
        }
    }
}

/// A key for each message, because GCM's random nonces would limit a repository to 2^32 blobs.
fn one_time_key(cipher: &[u8; 32], salt: &[u8; SALT_BYTES]) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&AES_256_GCM, blake3::keyed_hash(cipher, salt).as_bytes()).expect("it has 256 bits");
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
}

/// Lets a test fix the names of objects, so that a failing seed fails again.
#[cfg(test)]
pub mod seeded {
    use holdfast_types::prng::Prng;
    use std::cell::RefCell;

    thread_local! {
        static SOURCE: RefCell<Option<Prng>> = const { RefCell::new(None) };
    }

    /// From now on, this thread's random bytes follow from `seed`.
    pub fn start(seed: u64) {
        SOURCE.set(Some(Prng::new(seed)));
    }

    /// Whether this thread has a seed.
    pub fn is_started() -> bool {
        SOURCE.with_borrow(Option::is_some)
    }

    pub(super) fn next<const N: usize>() -> Option<[u8; N]> {
        SOURCE.with_borrow_mut(|source| source.as_mut().map(|prng| std::array::from_fn(|_| prng.below(256) as u8)))
    }
}
