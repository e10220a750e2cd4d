//! Small files that a node keeps in its disk directories, beside the data.
//!
//! [`KeptFile`] reads and replaces one. Each submodule decides what its file holds, when it is written, and which
//! disk's copy counts. A node starts without any of them, so a damaged file is treated as an absent one.

pub(crate) mod damage;
pub(crate) mod families;
pub(crate) mod map;
pub(crate) mod metadata_copies;
pub(crate) mod operators;
pub(crate) mod records;
pub(crate) mod revocations;
pub(crate) mod scrub;
pub(crate) mod servers;
pub(crate) mod watermark;
pub(crate) mod witnessed;

use holdfast_types::checksum::crc32;
use holdfast_wire::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

/// How a value is stored. A file keeps the format with which it was released.
#[derive(Clone, Copy)]
pub(crate) enum Format {
    /// This magic, a CRC-32 of the rest, and the value in the wire's codec.
    Sealed(&'static [u8; 8]),
    /// Only the value in the wire's codec.
    Bare,
    Toml,
}

/// The name and the format of a file that holds one `T`.
pub(crate) struct KeptFile<T> {
    name: &'static str,
    format: Format,
    value: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> KeptFile<T> {
    pub const fn new(name: &'static str, format: Format) -> Self {
        assert!(name.as_bytes()[0] == b'.', "a dot keeps the file out of the disk's own list of files");
        Self { name, format, value: PhantomData }
    }

    pub fn path(&self, directory: &Path) -> PathBuf {
        directory.join(self.name)
    }

    /// `None` if the file is absent or damaged.
    pub fn read(&self, directory: &Path) -> Option<T> {
        let path = self.path(directory);
        let value = self.decode(&std::fs::read(&path).ok()?);
        if value.is_none() {
            tracing::warn!(path = %path.display(), "ignoring a file that this release cannot read");
        }
        value
    }

    /// Replaces the file atomically and durably.
    pub fn replace(&self, directory: &Path, value: &T) -> io::Result<()> {
        holdfast_durable::replace(&self.path(directory), &self.encode(value)?)
    }

    /// As [`Self::replace`], but only logs a failure. Returns whether the file was saved.
    pub fn save(&self, directory: &Path, value: &T) -> bool {
        let saved = self.replace(directory, value);
        if let Err(error) = &saved {
            tracing::warn!(directory = %directory.display(), file = self.name, %error, "cannot save a file in this directory");
        }
        saved.is_ok()
    }

    /// The file's content.
    pub fn encode(&self, value: &T) -> io::Result<Vec<u8>> {
        Ok(match self.format {
            Format::Sealed(magic) => {
                let encoded = codec::encode(value);
                [&magic[..], &crc32(&encoded).to_le_bytes(), &encoded].concat()
            }
            Format::Bare => codec::encode(value).to_vec(),
            Format::Toml => toml::to_string(value).map_err(io::Error::other)?.into_bytes(),
        })
    }

    /// The value in a file's content, or `None` if that is damaged or of another format.
    pub fn decode(&self, bytes: &[u8]) -> Option<T> {
        match self.format {
            Format::Sealed(magic) => {
                let (sum, encoded) = bytes.strip_prefix(magic)?.split_first_chunk::<4>()?;
                (crc32(encoded) == u32::from_le_bytes(*sum)).then(|| codec::decode(encoded).ok())?
            }
            Format::Bare => codec::decode(bytes).ok(),
            Format::Toml => toml::from_str(str::from_utf8(bytes).ok()?).ok(),
        }
    }
}
