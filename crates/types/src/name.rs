//! File names: any bytes but `/` and NUL, 1 to 255 of them, not `.` or `..`.

use crate::limits::NAME_BYTES_MAX;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

/// The longest name that needs no allocation. With its length and the tag, it fills three words.
const INLINE_BYTES_MAX: usize = 22;

/// A name within a directory. It compares and hashes as its bytes.
#[derive(Clone)]
pub struct FileName(Storage);

/// Most names are short, and a listing copies each several times on its way from the leader's table to the kernel.
#[derive(Clone)]
enum Storage {
    Inline { length: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Boxed(Box<[u8]>),
}

/// The reason why a byte string is not a valid file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Longer than 255 bytes.
    #[error("the name has {0} bytes; the limit is {NAME_BYTES_MAX}")]
    TooLong(usize),
    /// Empty, `.`, `..`, or with a `/` or NUL byte.
    #[error("a name must not be empty, '.' or '..', or contain '/' or a NUL byte")]
    Invalid,
}

impl FileName {
    /// Validates `bytes` as a file name.
    ///
    /// # Errors
    /// [`NameError`] if the name is invalid.
    pub fn new(bytes: &[u8]) -> Result<Self, NameError> {
        if bytes.len() > NAME_BYTES_MAX {
            return Err(NameError::TooLong(bytes.len()));
        }
        if bytes.is_empty() || bytes == b"." || bytes == b".." || bytes.iter().any(|b| matches!(b, b'/' | 0)) {
            return Err(NameError::Invalid);
        }
        if bytes.len() > INLINE_BYTES_MAX {
            return Ok(Self(Storage::Boxed(bytes.into())));
        }
        let mut inline = [0; INLINE_BYTES_MAX];
        inline[..bytes.len()].copy_from_slice(bytes);
        Ok(Self(Storage::Inline { length: bytes.len() as u8, bytes: inline }))
    }

    /// Returns the name as bytes.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Storage::Boxed(bytes) => bytes,
        }
    }
}

impl PartialEq for FileName {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for FileName {}

impl PartialOrd for FileName {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for FileName {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl Hash for FileName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl Serialize for FileName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for FileName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(NameVisitor)
    }
}

struct NameVisitor;

impl<'de> Visitor<'de> for NameVisitor {
    type Value = FileName;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the bytes of a file name")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<FileName, E> {
        FileName::new(bytes).map_err(E::custom)
    }

    /// JSON has bytes as an array of numbers.
    fn visit_seq<A: SeqAccess<'de>>(self, bytes: A) -> Result<FileName, A::Error> {
        self.visit_bytes(&Vec::deserialize(de::value::SeqAccessDeserializer::new(bytes))?)
    }
}

impl fmt::Debug for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.as_bytes().escape_ascii())
    }
}

impl TryFrom<Vec<u8>> for FileName {
    type Error = NameError;
    fn try_from(bytes: Vec<u8>) -> Result<Self, NameError> {
        Self::new(&bytes)
    }
}

impl From<FileName> for Vec<u8> {
    fn from(name: FileName) -> Self {
        name.as_bytes().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_any_bytes_but_slash_and_nul() {
        assert!(FileName::new(&[0xff; 255]).is_ok());
        assert_eq!(FileName::new(&[b'a'; 256]), Err(NameError::TooLong(256)));
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0"] {
            assert_eq!(FileName::new(bad), Err(NameError::Invalid));
        }
    }

    #[test]
    fn names_of_any_length_keep_their_bytes_and_their_order() {
        let mut prng = crate::prng::Prng::new(1);
        let mut draw =
            || (0..=prng.below(2 * INLINE_BYTES_MAX as u64)).map(|_| b'a' + u8::from(prng.chance(1, 20))).collect();
        for _ in 0..2000 {
            let [first, second]: [Vec<u8>; 2] = [draw(), draw()];
            let [one, other] = [&first, &second].map(|bytes| FileName::new(bytes).unwrap());
            assert_eq!(
                (one.as_bytes(), one.cmp(&other), one == other),
                (&first[..], first.cmp(&second), first == second)
            );
        }
    }
}
