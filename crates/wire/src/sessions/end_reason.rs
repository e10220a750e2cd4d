//! Why a session has ended.
//!
//! The frozen messages, commands and rows carry the reason as text. That text is the encoding: this module alone
//! writes and reads it, and everything else decides by the variant. Users see the same text, except that a generation
//! is a bare number.
//!
//! Invariants:
//! * Any text decodes, and encodes to the same text again.
//! * A released text never changes, because `apply` acts on the reasons in old logs.

use crate::access::roles::is_denial;
use holdfast_types::InstanceGeneration;
use serde::{Deserialize, Serialize};
use std::fmt;
use strum::VariantArray;

/// Why a session has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum EndReason {
    /// Its mount has left by itself.
    Detached,
    /// An administrator has fenced it.
    Fenced,
    /// This higher generation of its instance has replaced it.
    Superseded(InstanceGeneration),
    /// It did not attach in time.
    NeverAttached,
    /// It was silent for a day.
    Expired,
    /// It was silent while another session wanted something that it held.
    Displaced(Wanted),
    /// Its credential is not valid, or not the one that opened it. The text is a [`crate::permission::denial`].
    Denied(String),
    /// Any reason on which nothing depends.
    Other(String),
}

/// What another session wanted of a silent one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub enum Wanted {
    /// To mount the volume.
    Volume,
    /// The volume lease, as the only mount that is left.
    VolumeLease,
    /// A write lease or a delegation.
    WriteLease,
    /// A delegation. Only release 0.1.0 writes this.
    Delegation,
    /// A size reservation.
    EndOfFile,
    Lock,
    /// To open a file.
    Open,
    /// To take a snapshot.
    Snapshot,
    /// To change a file that it holds. Feature level 5.
    Change,
    /// To change anything, while it had `strict_fence`. Feature level 5.
    AnyChange,
    /// To take its place, as the next mount on its host. Feature level 5.
    Place,
    /// A name that it had made exclusively. Feature level 6.
    Name,
}

impl EndReason {
    /// Whether the session was ended for silence. Only then may its mount resume.
    pub fn is_silence(&self) -> bool {
        matches!(self, Self::Expired | Self::Displaced(_))
    }

    fn encoded(&self) -> String {
        match self {
            Self::Superseded(by) => format!("superseded by generation inst{}", by.0),
            _ => self.to_string(),
        }
    }
}

impl fmt::Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Detached => "detached",
            Self::Fenced => "fenced by an administrator",
            Self::Superseded(by) => return write!(f, "superseded by generation {}", by.0),
            Self::NeverAttached => "opened but never attached",
            Self::Expired => "silent for a day",
            Self::Displaced(wanted) => match wanted {
                Wanted::Volume => "silent while another session wanted the volume",
                Wanted::VolumeLease => "silent for minutes while another session wanted to cache the volume",
                Wanted::WriteLease => "silent while another session wanted a file or directory that it was writing to",
                Wanted::Delegation => "silent while another session wanted a file that it was writing to",
                Wanted::EndOfFile => "silent while another session wanted the end of a file",
                Wanted::Lock => "silent while another session wanted a lock of its",
                Wanted::Open => "silent while another session wanted to open a file that it has open",
                Wanted::Snapshot => "silent while another session wanted a snapshot",
                Wanted::Change => "silent while another session wanted to change a file that it holds",
                Wanted::AnyChange => "silent under strict_fence while another session changed the volume",
                Wanted::Place => "silent while its host, or a clone of that, mounted the volume again",
                Wanted::Name => "silent while another session replaced a name that it holds",
            },
            Self::Denied(text) | Self::Other(text) => text,
        })
    }
}

impl From<EndReason> for String {
    fn from(reason: EndReason) -> Self {
        reason.encoded()
    }
}

impl From<String> for EndReason {
    /// Decodes a reason: finds the variant that encodes to this text.
    fn from(text: String) -> Self {
        if is_denial(&text) {
            return Self::Denied(text);
        }
        let last_number = text.rsplit(|c: char| !c.is_ascii_digit()).next().and_then(|digits| digits.parse().ok());
        let superseded = last_number.map(|by| Self::Superseded(InstanceGeneration(by)));
        let displaced = Wanted::VARIANTS.iter().copied().map(Self::Displaced);
        let plain = [Self::Detached, Self::Fenced, Self::NeverAttached, Self::Expired];
        let mut candidates = plain.into_iter().chain(displaced).chain(superseded);
        candidates.find(|reason| reason.encoded() == text).unwrap_or(Self::Other(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn users_see_the_generation_that_they_gave() {
        assert_eq!(EndReason::Superseded(InstanceGeneration(17)).to_string(), "superseded by generation 17");
    }

    #[test]
    fn released_texts_keep_their_meaning() {
        use EndReason::{Denied, Displaced, Other};
        let revoked = "permission denied: credential 7 was revoked";
        let texts = [
            ("detached", EndReason::Detached),
            ("fenced by an administrator", EndReason::Fenced),
            ("superseded by generation inst17", EndReason::Superseded(InstanceGeneration(17))),
            ("opened but never attached", EndReason::NeverAttached),
            ("silent for a day", EndReason::Expired),
            ("silent while another session wanted the volume", Displaced(Wanted::Volume)),
            ("silent for minutes while another session wanted to cache the volume", Displaced(Wanted::VolumeLease)),
            (
                "silent while another session wanted a file or directory that it was writing to",
                Displaced(Wanted::WriteLease),
            ),
            ("silent while another session wanted a file that it was writing to", Displaced(Wanted::Delegation)),
            ("silent while another session wanted the end of a file", Displaced(Wanted::EndOfFile)),
            ("silent while another session wanted a lock of its", Displaced(Wanted::Lock)),
            ("silent while another session wanted to open a file that it has open", Displaced(Wanted::Open)),
            (revoked, Denied(revoked.into())),
            ("cannot resume: silent for a day", Other("cannot resume: silent for a day".into())),
            ("another host has locked 17", Other("another host has locked 17".into())),
        ];
        for (text, reason) in texts {
            let bytes = codec::encode(text);
            assert_eq!(codec::decode::<EndReason>(&bytes).unwrap(), reason);
            assert_eq!(codec::encode(&reason), bytes, "{text}");
            // Mounts of the releases decide by this prefix.
            assert_eq!(reason.is_silence(), text.starts_with("silent"), "{text}");
        }
    }
}
