//! Small files that a node keeps in its disk directories, beside the data.

use holdfast_types::checksum::crc32;
use holdfast_wire::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;

/// A file's content: the magic, a checksum of the rest, and the encoded value.
pub(crate) fn seal(magic: &[u8; 8], value: &impl Serialize) -> Vec<u8> {
    let encoded = codec::encode(value);
    [&magic[..], &crc32(&encoded).to_le_bytes(), &encoded].concat()
}

/// Reads what [`seal`] made. `None` if the file is absent or damaged.
pub(crate) fn read_sealed<T: DeserializeOwned>(path: &Path, magic: &[u8; 8]) -> Option<T> {
    let bytes = std::fs::read(path).ok()?;
    let kept = bytes.strip_prefix(magic).and_then(|rest| {
        let (sum, encoded) = rest.split_first_chunk::<4>()?;
        (crc32(encoded) == u32::from_le_bytes(*sum)).then(|| codec::decode(encoded).ok())?
    });
    if kept.is_none() {
        tracing::warn!(path = %path.display(), "ignoring a file that this release cannot read");
    }
    kept
}
