//! What an inode records about its used blocks. See [`crate::blocks`].

use crate::blocks::whole_blocks;
use crate::namespace::{Attributes, FileKind};
use holdfast_types::InodeId;
use holdfast_types::limits::BLOCK_BYTES;

/// How a regular file's blocks are counted.
///
/// Released types cannot gain a field, so it is stored in the one for a directory's parent. Release 0.1.0 writes 0
/// there for a file, and never reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allocation {
    /// By its size. If the file is `sparse`, it dates from feature level 1 and has yet to be recounted.
    Plain,
    /// By its size, although the file is `sparse`.
    Full,
    /// By its block map, which holds this many bytes. The file is `sparse`.
    Mapped(u64),
}

impl Allocation {
    /// Decodes the `parent` field of an inode of this kind.
    pub fn decode(kind: FileKind, field: InodeId) -> Self {
        match (kind, field.0) {
            (FileKind::File, 1) => Self::Full,
            (FileKind::File, number @ 2..) => Self::Mapped((number - 2).saturating_mul(BLOCK_BYTES)),
            _ => Self::Plain,
        }
    }

    /// The value of a regular file's `parent` field.
    pub fn encode(self) -> InodeId {
        InodeId(match self {
            Self::Plain => 0,
            Self::Full => 1,
            Self::Mapped(bytes) => 2 + bytes / BLOCK_BYTES,
        })
    }

    /// Whether the file has a block map.
    pub fn is_mapped(self) -> bool {
        matches!(self, Self::Mapped(_))
    }

    /// The bytes that a file of this size counts with.
    pub fn bytes(self, size: u64) -> u64 {
        if let Self::Mapped(bytes) = self { bytes } else { whole_blocks(size) }
    }
}

impl Attributes {
    /// How the inode's blocks are counted.
    pub fn allocation(&self) -> Allocation {
        Allocation::decode(self.kind, self.parent)
    }

    /// Whether the file may have holes that only storage nodes know of.
    pub fn awaits_recount(&self) -> bool {
        self.sparse && self.allocation() == Allocation::Plain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_allocation_survives_its_encoding() {
        let largest = Allocation::Mapped(whole_blocks(u64::MAX));
        for allocation in [Allocation::Plain, Allocation::Full, Allocation::Mapped(0), largest] {
            assert_eq!(Allocation::decode(FileKind::File, allocation.encode()), allocation);
            assert_eq!(Allocation::decode(FileKind::Directory, allocation.encode()), Allocation::Plain);
        }
    }
}
