//! Open policies: implicit locks that decide which hosts may have a file open at the same time.
//!
//! The policy is set for a whole volume or for a file, which inherits it from its directory at creation. `open(2)`
//! enforces it, so it also separates programs that know nothing of it. Processes of the same session (one mount on one
//! host) never exclude each other.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Extended attribute that holds a file's or directory's [`OpenRule`].
pub const OPEN_XATTR: &[u8] = b"holdfast.open";
/// Extended attribute that holds how many seconds `open(2)` waits for a live session to close the file.
pub const OPEN_WAIT_XATTR: &[u8] = b"holdfast.open_wait";
/// Read-only attribute with the policy of a file or directory that has its own, as `RULE WAIT`. Backups read it.
pub const OWN_OPEN_XATTR: &[u8] = b"holdfast.own_open";
/// Write-only attribute by which a mount gives SQLite's WAL index its policy (feature level 5). With `XattrMode::Create`,
/// a file whose own rule is `shared` keeps that.
pub const WAL_INDEX_XATTR: &[u8] = b"holdfast.wal_index";
/// Read-only attribute that says, for a mount's log, which other sessions keep it from a file.
pub const HELD_BY_XATTR: &[u8] = b"holdfast.held_by";
/// The prefix of virtual attributes. They are not listed, so that tools do not copy them by accident.
pub const XATTR_PREFIX: &[u8] = b"holdfast.";

/// Longest wait, in seconds: an hour.
pub const OPEN_WAIT_MAX: u16 = 3600;
/// The wait, in seconds, for a file that no user's policy keeps on one host. It is the busy timeout that most bindings
/// of SQLite set, so programs are used to it.
pub const GUARD_WAIT_DEFAULT: u16 = 5;
/// Marks the wait of an inode's own policy that has no rule (feature level 5). Rows and backups have no other spare bit.
const WITHOUT_RULE: u16 = 1 << 15;
const _: () = assert!(OPEN_WAIT_MAX < WITHOUT_RULE);

/// What a session opens a file for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    /// `O_RDONLY`.
    Read,
    /// `O_WRONLY`, `O_RDWR`.
    Write,
}

/// Which sessions may have a file open at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpenRule {
    /// Any number of sessions.
    #[default]
    Shared,
    /// One session for writing; any for reading.
    SingleWriter,
    /// One session.
    Exclusive,
}

impl OpenRule {
    /// The rules' names, as users write them.
    pub const NAMES: [&str; 3] = ["shared", "single-writer", "exclusive"];

    /// Whether one session's open for `held` blocks another session's open for `wanted`.
    pub fn excludes(self, held: Access, wanted: Access) -> bool {
        match self {
            Self::Shared => false,
            Self::SingleWriter => (held, wanted) == (Access::Write, Access::Write),
            Self::Exclusive => true,
        }
    }
}

impl fmt::Display for OpenRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Shared => "shared",
            Self::SingleWriter => "single-writer",
            Self::Exclusive => "exclusive",
        })
    }
}

impl FromStr for OpenRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "shared" => Ok(Self::Shared),
            "single-writer" => Ok(Self::SingleWriter),
            "exclusive" => Ok(Self::Exclusive),
            _ => Err(format!("{text:?} is not one of {}", Self::NAMES.join(", "))),
        }
    }
}

/// An open rule and its timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPolicy {
    /// Which sessions may have a file open at the same time.
    pub rule: OpenRule,
    /// Seconds that `open(2)` waits for a live session to close the file before it fails with `EBUSY`; 0 fails at once.
    /// If the holder is dead, the open always waits until it is fenced, and then succeeds.
    /// An inode's own policy may be [`Self::only_wait`], so read that one through [`Self::over`].
    pub wait: u16,
}

impl OpenPolicy {
    /// The own policy of an inode on which only the wait was set. The volume's rule applies to it.
    pub fn only_wait(wait: u16) -> Self {
        Self { rule: OpenRule::default(), wait: wait | WITHOUT_RULE }
    }

    /// The rule, unless only the wait was set.
    pub fn own_rule(self) -> Option<OpenRule> {
        (self.wait & WITHOUT_RULE == 0).then_some(self.rule)
    }

    /// What an inode's own policy amounts to on a volume with this rule.
    #[must_use]
    pub fn over(self, of_volume: OpenRule) -> Self {
        Self { rule: self.own_rule().unwrap_or(of_volume), wait: self.wait & !WITHOUT_RULE }
    }

    /// The value of one of the two policy attributes; `None` for any other name, and for a rule that was not set.
    pub fn attribute(&self, name: &[u8]) -> Option<String> {
        match name {
            OPEN_XATTR => self.own_rule().map(|rule| rule.to_string()),
            OPEN_WAIT_XATTR => Some((self.wait & !WITHOUT_RULE).to_string()),
            _ => None,
        }
    }

    /// The value of [`OWN_OPEN_XATTR`].
    pub fn to_own_attribute(self) -> String {
        format!("{} {}", self.rule, self.wait)
    }

    /// Parses the value of [`OWN_OPEN_XATTR`].
    pub fn from_own_attribute(value: &[u8]) -> Option<Self> {
        let (rule, wait) = std::str::from_utf8(value).ok()?.split_once(' ')?;
        Some(Self { rule: rule.parse().ok()?, wait: wait.parse().ok()? })
    }

    /// Sets one of the two policy attributes. Ignores a trailing newline, such as `echo` adds.
    ///
    /// # Errors
    /// If the name is not a policy attribute, or the value is invalid.
    pub fn set_attribute(&mut self, name: &[u8], value: &[u8]) -> Result<(), String> {
        let text = std::str::from_utf8(value).map_err(|error| error.to_string())?.trim_end_matches('\n');
        match name {
            OPEN_XATTR => self.rule = text.parse()?,
            OPEN_WAIT_XATTR => {
                let wait: u16 = text.parse().map_err(|_| format!("{text:?} is not a number of seconds"))?;
                if wait > OPEN_WAIT_MAX {
                    return Err(format!("{wait} is more than {OPEN_WAIT_MAX} seconds"));
                }
                self.wait = wait;
            }
            _ => return Err("there is no such attribute".into()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_policies_define_conflicts() {
        use Access::{Read, Write};
        let all = [(Read, Read), (Read, Write), (Write, Read), (Write, Write)];
        let excluded = |rule: OpenRule| all.map(|(held, wanted)| rule.excludes(held, wanted));
        assert_eq!(excluded(OpenRule::Shared), [false; 4]);
        assert_eq!(excluded(OpenRule::SingleWriter), [false, false, false, true]);
        assert_eq!(excluded(OpenRule::Exclusive), [true; 4]);
    }

    #[test]
    fn a_backup_of_a_wait_without_a_rule_restores_no_rule() {
        for wait in [0, 7, OPEN_WAIT_MAX] {
            let saved = OpenPolicy::only_wait(wait).to_own_attribute();
            let own = OpenPolicy::from_own_attribute(saved.as_bytes()).unwrap();
            assert_eq!((own.attribute(OPEN_XATTR), own.attribute(OPEN_WAIT_XATTR)), (None, Some(wait.to_string())));
            assert_eq!(own.over(OpenRule::Exclusive), OpenPolicy { rule: OpenRule::Exclusive, wait });
        }
    }

    #[test]
    fn attribute_values_round_trip_and_invalid_ones_fail() {
        for name in OpenRule::NAMES {
            let mut policy = OpenPolicy::default();
            policy.set_attribute(OPEN_XATTR, format!("{name}\n").as_bytes()).unwrap();
            policy.set_attribute(OPEN_WAIT_XATTR, b"17").unwrap();
            assert_eq!(policy.attribute(OPEN_XATTR).unwrap(), name);
            assert_eq!(policy.attribute(OPEN_WAIT_XATTR).unwrap(), "17");
        }
        let mut policy = OpenPolicy::default();
        for (name, value) in [
            (OPEN_XATTR, &b"exclusiv"[..]),
            (OPEN_XATTR, b""),
            (OPEN_WAIT_XATTR, b"3601"),
            (OPEN_WAIT_XATTR, b"-1"),
            (OPEN_WAIT_XATTR, b"\xff"),
            (b"holdfast.opne", b"shared"),
        ] {
            assert!(policy.set_attribute(name, value).is_err(), "{value:?}");
        }
        assert_eq!((policy, policy.attribute(b"user.a")), (OpenPolicy::default(), None));
    }
}
