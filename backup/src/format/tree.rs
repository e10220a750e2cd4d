//! Trees: a sequence of values, cut into blobs so that a local change rewrites only the blobs around it.
//!
//! A leaf ends after a value whose key says so, and a node after a child whose id says so. Neither depends on a position.
//! A leaf begins with the key of its first value, so no two leaves of a tree are equal.

use super::keys::{Id, Keys};
use super::segment::NewBlob;
use holdfast_types::prng::mix;
use serde::{Deserialize, Serialize};

pub const LEAF_HEADER_BYTES: usize = 8;
/// A leaf also ends once it has this size.
const LEAF_BYTES: usize = 64 << 10;
/// The average children of a node, and the most.
const CHILDREN: u64 = 16;
const CHILDREN_MAX: usize = 256;

/// A tree's top blob. At height 0 that is a leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    pub id: Id,
    pub height: u8,
}

/// A tree that is being written.
pub struct TreeBuilder {
    keys: Keys,
    /// The average values of a leaf.
    values: u64,
    leaf: Vec<u8>,
    leaves: Vec<Id>,
}

impl TreeBuilder {
    pub fn new(keys: Keys, values: u64) -> Self {
        Self { keys, values, leaf: Vec::new(), leaves: Vec::new() }
    }

    /// Appends a value, whose key stays the same from backup to backup. Returns the leaf that it completes.
    pub fn push(&mut self, key: u64, value: &impl Serialize) -> Option<NewBlob> {
        if self.leaf.is_empty() {
            self.leaf.extend_from_slice(&key.to_le_bytes());
        }
        postcard::to_extend(value, &mut self.leaf).expect("the format's types can be encoded");
        (mix(key).is_multiple_of(self.values) || self.leaf.len() >= LEAF_BYTES).then(|| self.end_leaf())
    }

    fn end_leaf(&mut self) -> NewBlob {
        let id = self.keys.id(&self.leaf);
        self.leaves.push(id);
        NewBlob { id, plain: std::mem::take(&mut self.leaf).into() }
    }

    /// Returns the root, and the blobs that [`Self::push`] has not returned. The tree must have a value.
    pub fn finish(mut self) -> (Root, Vec<NewBlob>) {
        let mut blobs = if self.leaf.is_empty() { Vec::new() } else { vec![self.end_leaf()] };
        let mut level = self.leaves;
        let mut height = 0;
        while level.len() > 1 {
            let mut above = Vec::new();
            let mut node = Vec::new();
            for (at, child) in level.iter().enumerate() {
                node.extend_from_slice(&child.0);
                let count = node.len() / 32;
                let ends = count > 1 && child.prefix().is_multiple_of(CHILDREN);
                if ends || count == CHILDREN_MAX || at + 1 == level.len() {
                    let id = self.keys.id(&node);
                    above.push(id);
                    blobs.push(NewBlob { id, plain: std::mem::take(&mut node).into() });
                }
            }
            level = above;
            height += 1;
        }
        (Root { id: level[0], height }, blobs)
    }
}

/// The children of a node. `None` if the blob is not a node.
pub fn children(node: &[u8]) -> Option<impl Iterator<Item = Id> + '_> {
    let (ids, rest) = node.as_chunks::<32>();
    (rest.is_empty() && (1..=CHILDREN_MAX).contains(&ids.len())).then(|| ids.iter().copied().map(Id))
}
