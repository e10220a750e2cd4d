//! Counts a cluster's rotations from its `ca.pem`, so that Helm's values can name each by a number. Pure.

use holdfast_wire::authority::Trust;

/// How many rotations there have been. At most one is unfinished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rotations {
    /// How many have begun.
    pub begun: u64,
    /// How many of those have finished.
    pub finished: u64,
}

impl Rotations {
    /// `roots` is the text of a `ca.pem`. Its generation rises when a rotation begins, and again when that finishes.
    pub fn of(roots: &str) -> Self {
        let (generation, _) = Trust::parse_roots(roots);
        Self { begun: generation.div_ceil(2), finished: generation / 2 }
    }
}
