//! How each server's data directories are encrypted, and the requests that change their keys. Protocol level 5.
//! From level 6, an encrypted cluster also has a [`SealingKey`].
//!
//! Invariants:
//! * No message carries a disk key. Such a key is named by its [`Fingerprint`].
//! * Reports are not in the Raft log: a server that waits for its key must be heard without a quorum.

use crate::authority::Holder;
use crate::extensions::{Extension, Extensions, tag};
pub use crate::map::SealingKey;
use holdfast_types::DiskId;
use serde::{Deserialize, Serialize};
use std::fmt;
use strum::IntoStaticStr;

/// Names an operator's key, and reveals nothing of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 8]);

impl Fingerprint {
    /// The fingerprints as alternatives in a sentence.
    pub fn any_of(all: &[Self]) -> String {
        all.iter().map(Self::to_string).collect::<Vec<_>>().join(" or ")
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

impl std::str::FromStr for Fingerprint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits = Some(text.trim()).filter(|digits| digits.len() == 16 && !digits.starts_with('+'));
        let number = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        number.map(|number| Self(number.to_be_bytes())).ok_or_else(|| {
            "a fingerprint has 16 hexadecimal digits; `holdfast admin disk-key status` lists them".into()
        })
    }
}

/// What keeps a reader of the disk from a directory's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Protection {
    /// Nothing.
    Plain,
    /// The file system encrypts the directory.
    Fscrypt,
    /// All devices below the file system are encrypted.
    DmCrypt,
    /// The operator says that the storage encrypts.
    Declared,
    /// The directory holds no data or cannot be read, as when its disk is not mounted.
    Unknown,
}

/// One data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// `None` for a metadata server's.
    pub disk: Option<DiskId>,
    /// Its path on its host.
    pub path: String,
    /// What protects it.
    pub protection: Protection,
    /// The operator's keys that open it.
    pub keys: Vec<Fingerprint>,
    /// Whether its server cannot open it for lack of a key.
    pub is_locked: bool,
    /// Why it is locked, or has stayed plain.
    pub problem: Option<String>,
    /// Whether the key file is on the same device.
    pub is_beside_key: bool,
}

/// A server's report on its directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directories {
    pub server: Holder,
    /// Orders the reports of this server: the time in milliseconds since 1970.
    pub stamp: u64,
    /// Whether its configuration asks for encryption. One such server makes the cluster an encrypted one.
    pub wants_encryption: bool,
    /// The keys that its source supplied at the last reading, the current one first.
    pub supplied: Vec<Fingerprint>,
    /// Why that reading failed.
    pub source_error: Option<String>,
    pub directories: Vec<Directory>,
    /// Later fields.
    pub extensions: Extensions,
}

impl Directories {
    /// Lets each disk that is not mounted keep the keys that it had in the server's `former` report.
    pub fn recall(&mut self, former: Option<&Self>) {
        let known = former.map_or(&[][..], |former| &former.directories);
        for absent in self.directories.iter_mut().filter(|it| it.protection == Protection::Unknown) {
            absent.keys = known.iter().find(|it| it.disk == absent.disk).map(|it| it.keys.clone()).unwrap_or_default();
        }
    }

    /// Whether this server makes its cluster an encrypted one. One that was started without its key still does.
    pub fn is_encrypting(&self) -> bool {
        self.wants_encryption || self.directories.iter().any(|directory| !directory.keys.is_empty())
    }

    /// Whether the server could not open this directory after a restart.
    pub fn lacks_key_of(&self, directory: &Directory) -> bool {
        let is_encrypted = directory.protection == Protection::Fscrypt && !directory.keys.is_empty();
        is_encrypted && !directory.keys.iter().any(|key| self.supplied.contains(key))
    }
}

/// A request about encrypted directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskKeyRequest {
    /// A server reports to a metadata server. Answer: `Noted`.
    Report(Box<Directories>),
    /// The last report of each server that a metadata server has heard from. Answer: `Directories`.
    List,
    /// The server reads its key source, and then does this. Answer: `Directories`, with its own report.
    Keys(KeyAction),
    // ---- feature level 6 ----
    /// A metadata server computes the secret of one sealed archive. Answer: `Unsealed`.
    Unseal(Seal),
}

/// What a server does with the keys that it has just read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyAction {
    /// What it does every hour: the current key is added to each directory that a supplied key opens.
    Check,
    /// The current key is added to each open directory, even if the former key is lost.
    Rotate,
    /// This key is removed from each directory that another supplied key opens.
    Retire(Fingerprint),
}

/// The open disks of a storage node that are plain and hold nothing: an extension of its heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlankPlainDisks(pub Vec<DiskId>);

impl Extension for BlankPlainDisks {
    const TAG: u16 = tag::BLANK_PLAIN_DISKS;
}

/// A private X25519 key, or the secret that two keys agree on. It does not show itself.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealingSecret(pub [u8; 32]);

impl fmt::Debug for SealingSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// Both halves of a key. A cluster's pair never leaves the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealingPair {
    /// What encrypts.
    pub public: SealingKey,
    /// What decrypts.
    pub private: SealingSecret,
}

/// The public keys from which the secret of one sealed archive derives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The cluster's.
    pub recipient: SealingKey,
    /// The writer's, whose private half it has forgotten.
    pub sender: SealingKey,
}
