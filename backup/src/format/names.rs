//! The names of a repository's objects. An object with any other name is never read or deleted.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The largest size at which a pack is closed. Its last blob may go beyond it.
pub const PACK_BYTES_MAX: u64 = 64 << 20;

/// The configuration and its copy. Without it, no other object can be read.
pub const CONFIGS: [&str; 2] = ["holdfast-backup.json", "holdfast-backup.copy.json"];

/// A kind of object. All but packs and manifests are empty markers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Folder {
    Packs,
    /// A manifest keeps its blobs from being pruned.
    Manifests,
    /// The backup is complete.
    Backups,
    /// The backup was not aborted. If its manifest is missing, that is damage.
    Confirmed,
    /// A prune may delete the manifest at any time, unless the backup was complete before.
    Aborted,
    /// The backup is being removed. Any prune finishes that. Release 0.2.0 ignores it.
    Removed,
    /// A prune may delete the pack at any time.
    Condemned,
    /// A blob in the pack has failed its check.
    Damaged,
    /// Rewritten regularly while a command runs.
    Running,
    /// The operator has given up what a break has lost of this state. Releases before 0.4.0 ignore it.
    Accepted,
}

impl Folder {
    pub const ALL: [Self; 10] = [
        Self::Packs,
        Self::Manifests,
        Self::Backups,
        Self::Confirmed,
        Self::Aborted,
        Self::Removed,
        Self::Condemned,
        Self::Damaged,
        Self::Running,
        Self::Accepted,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Packs => "packs",
            Self::Manifests => "manifests",
            Self::Backups => "backups",
            Self::Confirmed => "confirmed",
            Self::Aborted => "aborted",
            Self::Removed => "removed",
            Self::Condemned => "condemned",
            Self::Damaged => "damaged",
            Self::Running => "running",
            Self::Accepted => "accepted",
        }
    }

    pub fn path(self, name: impl fmt::Display) -> String {
        format!("{}/{name}", self.name())
    }
}

/// Parses numbers of these many lower-case hexadecimal digits, separated by `-`.
fn fields<const N: usize>(text: &str, widths: [usize; N]) -> Option<[u64; N]> {
    let mut parts = text.split('-');
    let mut numbers = [0; N];
    for (number, width) in numbers.iter_mut().zip(widths) {
        let is_exact =
            |part: &&str| part.len() == width && part.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
        *number = u64::from_str_radix(parts.next().filter(is_exact)?, 16).ok()?;
    }
    parts.next().is_none().then_some(numbers)
}

/// A backup's random id, written as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BackupId(pub u64);

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for BackupId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        fields(text, [16]).map(|[id]| Self(id)).ok_or_else(|| format!("{text:?} is not 16 hexadecimal digits"))
    }
}

/// The random id of one run of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunId(pub u64);

/// The name of a run's marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunName {
    pub run: RunId,
    /// For a backup, a hash of the volume's key. For a restore, the backup's id.
    pub subject: u64,
}

impl fmt::Display for RunName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}", self.run.0, self.subject)
    }
}

impl FromStr for RunName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        fields(text, [16, 16]).map(|[run, subject]| Self { run: RunId(run), subject }).ok_or(())
    }
}

/// A pack's name. It is never reused, and states the sizes so that a listing reveals a truncated pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PackName {
    /// The run that wrote it.
    pub run: RunId,
    pub nonce: u64,
    /// The bytes of its blobs.
    pub body: u32,
    /// The bytes of the table that follows them.
    pub table: u32,
}

impl PackName {
    pub fn bytes(self) -> u64 {
        u64::from(self.body) + u64::from(self.table)
    }
}

impl fmt::Display for PackName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}-{:08x}-{:08x}", self.run.0, self.nonce, self.body, self.table)
    }
}

impl FromStr for PackName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let [run, nonce, body, table] = fields(text, [16, 16, 8, 8]).ok_or(())?;
        let is_sound = table > 0 && body + table <= 2 * PACK_BYTES_MAX;
        is_sound.then_some(Self { run: RunId(run), nonce, body: body as u32, table: table as u32 }).ok_or(())
    }
}
