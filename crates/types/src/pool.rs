//! Storage pools: their names and numbers.

use crate::id::number;
use serde::{Deserialize, Serialize};
use std::fmt;

/// What the user of a volume with one replica must know.
pub const ONE_REPLICA_WARNING: &str = "a volume with one replica spreads over all disks of its pool, so the loss of any \
    one disk damages all such volumes at once. It is no place for the members of a replicated database";

/// The name that always means the default pool.
pub const DEFAULT_POOL: &str = "default";
/// The most pools with volumes, beside the default pool. A volume's id has four bits for the number.
pub const POOLS_MAX: u32 = 15;
/// The most bytes of a pool's name.
const NAME_BYTES_MAX: usize = 32;

number!(
    /// A pool that has groups. It gets its number with its first volume.
    PoolId(u32),
    "p"
);

impl PoolId {
    /// The pool that the cluster was formed in.
    pub const DEFAULT: Self = Self(0);
}

/// Parses a pool's name. A valid one needs no quoting in a terminal, a command or a metric.
///
/// # Errors
/// A message that states the rules for names.
pub fn parse_pool(text: &str) -> Result<String, String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_plain) && !text.starts_with('-') {
        return Ok(text.into());
    }
    Err(format!(
        "{text:?} is not a pool's name: use 1 to {NAME_BYTES_MAX} lowercase letters, digits and '-', with no '-' first"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_plain_text() {
        for name in ["nvme", "hdd-2", "7200", &"x".repeat(32)] {
            assert_eq!(parse_pool(name).as_deref(), Ok(name));
        }
        for name in ["", "NVMe", "-x", "a b", "a\n", "\u{1b}[2J", "ä", "a\"", "$(x)", &"x".repeat(33)] {
            let error = parse_pool(name).expect_err(name);
            assert!(!error.contains(char::is_control), "{error:?}");
        }
    }
}
