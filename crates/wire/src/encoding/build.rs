//! The version handshake: which build a process runs and which protocol levels it speaks.
//!
//! Release 0.1.0 refuses a hello that has a message, but ignores the header's request and trace fields and sends zeros
//! in them. The build is therefore sent in those fields, and the handshake costs no round trip:
//!
//! ```text
//! request id   lowest level (low 32 bits), highest level (high 32 bits)
//! trace id     commit: up to 16 ASCII bytes, padded with zeros
//! span id      version: patch (bits 0-15), minor (16-31), major (32-47)
//! ```

use crate::frame::{Header, TraceContext};
use crate::level::{Feature, Level};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A build of Holdfast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Build {
    pub version: Version,
    /// The commit it was built from.
    pub commit: Commit,
    /// The lowest protocol level it speaks.
    pub lowest: Level,
    /// The highest protocol level it speaks, and the highest feature level it can serve.
    pub highest: Level,
}

/// A release number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// First number.
    pub major: u16,
    /// Second number.
    pub minor: u16,
    /// Third number.
    pub patch: u16,
}

/// An abbreviated commit id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Commit([u8; 16]);

/// Two builds have no protocol level in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it runs holdfast {theirs} with protocol levels {} to {}, and this is holdfast {ours} with levels {} to {}. {}",
    .theirs.lowest, .theirs.highest, .ours.lowest, .ours.highest,
    if .ours.highest < .theirs.lowest {
        "Upgrade this program"
    } else {
        "Upgrade that process: stop it, and start it with this release"
    }
)]
pub struct Incompatible {
    /// This process.
    pub ours: Build,
    /// The peer.
    pub theirs: Build,
}

impl Build {
    /// This build without its commit, which only the program's own crate knows.
    pub const THIS: Self =
        Self { version: Version::THIS, commit: Commit::UNKNOWN, lowest: Level::LOWEST, highest: Level::NEWEST };

    /// Release 0.1.0, whose hello announces nothing.
    const UNANNOUNCED: Self = Self {
        version: Version { major: 0, minor: 1, patch: 0 },
        commit: Commit::UNKNOWN,
        lowest: Level::V1,
        highest: Level::V1,
    };

    /// Release 0.5.0.
    pub const RELEASE_0_5: Self = Self {
        version: Version { major: 0, minor: 5, patch: 0 },
        commit: Commit::UNKNOWN,
        lowest: Level::V1,
        highest: Level::V5,
    };

    /// Whether it understands the messages and data of a level.
    pub fn speaks(&self, level: Level) -> bool {
        level <= self.highest
    }

    /// Whether it knows the messages of a feature.
    pub fn knows(&self, feature: Feature) -> bool {
        self.speaks(feature.level())
    }

    /// The highest level that both builds speak.
    ///
    /// # Errors
    /// [`Incompatible`] if there is none.
    pub fn common_level(self, theirs: Self) -> Result<Level, Incompatible> {
        let level = self.highest.min(theirs.highest);
        if level >= self.lowest.max(theirs.lowest) { Ok(level) } else { Err(Incompatible { ours: self, theirs }) }
    }

    /// Writes this build into a hello.
    pub fn announce(&self, hello: &mut Header) {
        let Version { major, minor, patch } = self.version;
        hello.request = u64::from(self.lowest.0) | u64::from(self.highest.0) << 32;
        hello.trace = TraceContext {
            trace: u128::from_le_bytes(self.commit.0),
            span: u64::from(patch) | u64::from(minor) << 16 | u64::from(major) << 32,
        };
    }

    /// The build that sent a hello.
    pub fn of_hello(hello: &Header) -> Self {
        if hello.request == 0 {
            return Self::UNANNOUNCED;
        }
        let TraceContext { trace, span } = hello.trace;
        Self {
            version: Version { major: (span >> 32) as u16, minor: (span >> 16) as u16, patch: span as u16 },
            commit: Commit(trace.to_le_bytes()),
            lowest: Level(hello.request as u32),
            highest: Level((hello.request >> 32) as u32),
        }
    }
}

impl Version {
    const THIS: Self = Self {
        major: number(env!("CARGO_PKG_VERSION_MAJOR")),
        minor: number(env!("CARGO_PKG_VERSION_MINOR")),
        patch: number(env!("CARGO_PKG_VERSION_PATCH")),
    };
}

const fn number(digits: &str) -> u16 {
    match u16::from_str_radix(digits, 10) {
        Ok(number) => number,
        Err(_) => panic!("each part of the version fits into 16 bits"),
    }
}

impl Commit {
    /// The commit of a build that was made without git, or that does not announce its commit.
    pub const UNKNOWN: Self = Self([0; 16]);

    /// Takes the first 16 bytes of `text`.
    pub fn new(text: &str) -> Self {
        let mut bytes = [0; 16];
        for (to, from) in bytes.iter_mut().zip(text.bytes()) {
            *to = from;
        }
        Self(bytes)
    }

    /// The commit as text, if it is known. Omits unprintable bytes, because the value comes from a peer.
    pub fn text(&self) -> Option<String> {
        let text: String = self.0.iter().copied().filter(u8::is_ascii_graphic).map(char::from).collect();
        (!text.is_empty()).then_some(text)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.commit.text() {
            Some(commit) => write!(f, "{} ({commit})", self.version),
            None => self.version.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameKind;
    use holdfast_types::ClusterId;

    fn future() -> Build {
        let version = Version { major: 1, minor: 2, patch: 3 };
        Build { version, commit: Commit::new("0123abc"), lowest: Level(7), highest: Level(9) }
    }

    #[test]
    fn a_hello_carries_the_build_and_stays_empty() {
        let mut hello = Header::new(FrameKind::Hello, ClusterId(1), 1);
        assert_eq!(Build::of_hello(&hello), Build::UNANNOUNCED);
        future().announce(&mut hello);
        let heard = Header::decode(&hello.encode()).unwrap();
        assert_eq!(Build::of_hello(&heard), future());
        assert_eq!((heard.message_length, heard.payload_length), (0, 0));
    }

    #[test]
    fn a_peer_below_the_lowest_level_is_refused_by_both_ends() {
        for highest in (1..Level::LOWEST.0).map(Level) {
            let old = Build { highest, ..Build::UNANNOUNCED };
            let error = Build::THIS.common_level(old).unwrap_err().to_string();
            assert!(error.ends_with("stop it, and start it with this release"), "{error}");
            assert!(old.common_level(Build::THIS).is_err());
        }
    }

    #[test]
    fn incompatible_builds_error_names_both_and_the_remedy() {
        assert_eq!(Build::THIS.common_level(Build::RELEASE_0_5), Ok(Level::V5));
        assert_eq!(Build::THIS.common_level(Build::THIS), Ok(Level::NEWEST));
        let older = Build::UNANNOUNCED.common_level(future()).unwrap_err().to_string();
        for part in ["1.2.3 (0123abc) with protocol levels 7 to 9", "0.1.0 with levels 1 to 1", "Upgrade this program"]
        {
            assert!(older.contains(part), "{older}");
        }
        assert!(future().common_level(Build::THIS).unwrap_err().to_string().contains("Upgrade that process"));
    }
}
