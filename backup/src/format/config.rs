//! A repository's configuration, which leads from the user's key to the master key.
//!
//! ```text
//! format 1:  master = PBKDF2(key, salt)
//! format 2:  master = PBKDF2(key, salt) XOR mask        after a change of the key, with a new salt each time
//! ```
//! Invariant: the master key and the id never change.

use super::keys::{Keys, random};
use crate::error::{Error, Result};
use aws_lc_rs::pbkdf2;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;
use std::string::FromUtf16Error;

const FORMAT_MAX: u64 = 2;
/// OWASP's figure for PBKDF2-HMAC-SHA256.
const ITERATIONS: u32 = 600_000;
/// Keeps a forged configuration from costing more than some seconds.
const ITERATIONS_MAX: u32 = 20_000_000;
/// The digits at the start of the salt that are the repository's id. The others have 192 bits.
const ID_DIGITS: usize = 16;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The only object that is never encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    format: u64,
    salt: String,
    /// Of PBKDF2. 0: the repository is not encrypted.
    iterations: u32,
    /// Tells a wrong key from damage.
    key_check: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    changed: Option<Changed>,
    checksum: String,
}

/// What format 2 adds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Changed {
    /// How often the key was changed.
    times: u64,
    mask: String,
}

impl Config {
    /// The configuration of a new repository.
    pub fn new(secret: Option<&[u8]>) -> Result<Self> {
        let salt = hex(random());
        let iterations = secret.map_or(0, |_| ITERATIONS);
        let mut config = Self {
            format: 1,
            salt,
            iterations,
            key_check: Default::default(),
            changed: None,
            checksum: Default::default(),
        };
        config.key_check = check_of(&config.stretch(&secret.map(new_key).transpose()?.unwrap_or_default()));
        config.checksum = config.checksum();
        Ok(config)
    }

    /// The same repository's configuration for another key.
    pub fn with_key(&self, old: Option<&[u8]>, new: &[u8]) -> Result<Self> {
        if self.iterations == 0 {
            return Err(Error::Key("this repository is not encrypted; use a new URL for encrypted backups"));
        }
        let master = self.master(old)?;
        let salt = self.id() + &hex(random())[ID_DIGITS..];
        let mut config = Self { format: 2, salt, iterations: ITERATIONS, ..self.clone() };
        let mask = hex(xor(config.stretch(&new_key(new)?), &master));
        config.changed = Some(Changed { times: self.key_changes().saturating_add(1), mask });
        config.checksum = config.checksum();
        Ok(config)
    }

    /// `None` if it is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>> {
        let Ok(value) = serde_json::from_slice::<serde_json::Value>(bytes) else { return Ok(None) };
        if let Some(format) = value["format"].as_u64().filter(|format| *format > FORMAT_MAX) {
            return Err(Error::Format(format));
        }
        let is_sound = |config: &Self| config.checksum == config.checksum() && config.iterations <= ITERATIONS_MAX;
        Ok(serde_json::from_value(value).ok().filter(is_sound))
    }

    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("it has only strings and numbers").into()
    }

    /// The repository's id, which no other repository has unless it is a copy.
    pub fn id(&self) -> String {
        self.salt.chars().take(ID_DIGITS).collect()
    }

    /// Whether both lead to the same master key.
    pub fn is_same_repository(&self, other: &Self) -> bool {
        self.key_check == other.key_check
    }

    pub fn key_changes(&self) -> u64 {
        self.changed.as_ref().map_or(0, |changed| changed.times)
    }

    /// Derives the keys, which takes a tenth of a second with encryption.
    pub fn unlock(&self, secret: Option<&[u8]>) -> Result<Keys> {
        Ok(Keys::derive(&self.master(secret)?, self.iterations > 0))
    }

    fn master(&self, secret: Option<&[u8]>) -> Result<[u8; 32]> {
        let spellings = match (self.iterations > 0, secret) {
            (true, None) => {
                return Err(Error::Key("the backups are encrypted; pass --key-file or set HOLDFAST_BACKUP_KEY"));
            }
            // Going on would let any writer of the bucket turn encryption off.
            (false, Some(_)) => {
                return Err(Error::Key(
                    "a key is given, but this repository is not encrypted; omit the key, or use a new URL for \
                     encrypted backups",
                ));
            }
            (false, None) => vec![Vec::new()],
            (true, Some(secret)) => spellings(secret),
        };
        let mask = self.changed.as_ref().and_then(|changed| blake3::Hash::from_hex(&changed.mask).ok());
        let mut masters = spellings.iter().map(|key| xor(self.stretch(key), &mask.map_or([0; 32], Into::into)));
        masters.find(|master| check_of(master) == self.key_check).ok_or(Error::Key(match self.changed {
            None => "wrong encryption key; use the key of this repository's first backup",
            Some(_) => "wrong encryption key; this repository's key was changed, so use the newest",
        }))
    }

    fn stretch(&self, key: &[u8]) -> [u8; 32] {
        let mut stretched = *blake3::hash(self.salt.as_bytes()).as_bytes();
        if let Some(iterations) = NonZeroU32::new(self.iterations) {
            pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, self.salt.as_bytes(), key, &mut stretched);
        }
        stretched
    }

    fn checksum(&self) -> String {
        let Self { format, salt, iterations, key_check, changed, .. } = self;
        let more = changed.as_ref().map(|Changed { times, mask }| format!(" {times} {mask}")).unwrap_or_default();
        hex(*blake3::hash(format!("{format} {salt} {iterations} {key_check}{more}").as_bytes()).as_bytes())
    }
}

/// The key that a user means: without the byte-order mark that an editor has added, and in UTF-8.
fn meant(secret: &[u8]) -> Vec<u8> {
    let decode = |bytes: &[u8], from_utf16: fn(&[u8]) -> Result<String, FromUtf16Error>| {
        // A zero is left over if a final line break was cut off.
        let (units, [] | [0]) = bytes.as_chunks::<2>() else { return None };
        let text = from_utf16(units.as_flattened()).ok()?;
        Some(text.trim_end_matches(['\r', '\n']).into())
    };
    let decoded = match secret {
        [0xff, 0xfe, rest @ ..] => decode(rest, String::from_utf16le),
        [0xfe, 0xff, rest @ ..] => decode(rest, String::from_utf16be),
        _ => secret.strip_prefix(BYTE_ORDER_MARK).map(Vec::from),
    };
    decoded.unwrap_or_else(|| secret.into())
}

fn new_key(secret: &[u8]) -> Result<Vec<u8>> {
    let empty = Error::Key("the new key is empty; make one with `openssl rand -hex 32`");
    Some(meant(secret)).filter(|key| !key.is_empty()).ok_or(empty)
}

/// The keys to try. Release 0.2.0 took a byte-order mark for a part of the key.
fn spellings(secret: &[u8]) -> Vec<Vec<u8>> {
    let key = meant(secret);
    let marked = [BYTE_ORDER_MARK, &key].concat();
    let mut all = vec![key, secret.into(), marked];
    all.dedup();
    all
}

fn xor(a: [u8; 32], b: &[u8; 32]) -> [u8; 32] {
    std::array::from_fn(|at| a[at] ^ b[at])
}

fn check_of(master: &[u8; 32]) -> String {
    hex(blake3::derive_key("holdfast backup 1 check", master))
}

fn hex(bytes: [u8; 32]) -> String {
    blake3::Hash::from_bytes(bytes).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_means_the_same_however_an_editor_has_saved_it() {
        for saved in
            [&b"k\xc3\xa9"[..], b"\xef\xbb\xbfk\xc3\xa9", b"\xff\xfek\0\xe9\0\r\0\n\0", b"\xfe\xff\0k\0\xe9\0\r\0"]
        {
            assert_eq!(meant(saved), "k\u{e9}".as_bytes(), "{saved:?}");
        }
        assert_eq!(meant(b"\xff\xfe\x01"), b"\xff\xfe\x01");
        assert!(new_key(BYTE_ORDER_MARK).is_err());
    }
}
