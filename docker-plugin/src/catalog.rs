//! The names of the cluster's volumes as this host last saw them, so that `Get` can be answered during an outage.
//!
//! The engine takes any error of `Get` for "no such volume". It then drops its record of the volume and, unless the
//! user named the driver, creates an empty local volume that hides ours for good. It also calls `Get` for every new
//! local volume, so the plugin cannot simply claim all names.
//!
//! Invariants:
//! * A name that the cluster last reported is never denied during an outage, also after a restart of the plugin or of
//!   the host.
//! * A name is denied without the cluster only if this process was following the list of volumes when it lost contact.
//! * The plugin *claims* a name when it tells the engine that the volume exists. A claim made without proof stays until
//!   the cluster confirms it, the user removes it, or the cluster denies it and the engine has no record of a request
//!   to create it.

use crate::engine::Engine;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const FILE: &str = "volumes.json";
/// How long after the start of an outage a `Get` of an unknown name waits for the cluster. This time plus one more
/// attempt is less than the engine's timeout of one minute.
pub const UNKNOWN_NAME_WAIT: Duration = Duration::from_secs(45);
/// The most denied names that are remembered for a warning. Chosen by eye.
const DENIED_MAX: usize = 1024;

/// The file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Names {
    /// Reported by the cluster.
    known: BTreeSet<String>,
    /// Claimed during an outage, and not confirmed since.
    assumed: BTreeSet<String>,
    /// The engine that was last told that such a volume exists.
    misled: Option<Engine>,
}

/// What to tell the engine about a name while the cluster does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guess {
    /// The volume exists.
    Exists,
    /// Nothing yet: ask the cluster again.
    Wait,
    /// There is no such volume.
    Absent,
}

/// The names of volumes, and whether the cluster answers.
#[derive(Debug)]
pub struct Catalog {
    path: PathBuf,
    names: Names,
    saved: Names,
    /// When a single name last changed; an older listing must not undo that.
    changed: Option<Instant>,
    /// Whether this process has listed the volumes.
    has_listed: bool,
    outage_since: Option<Instant>,
    denied: BTreeSet<String>,
}

impl Catalog {
    /// Loads the catalog from a directory. A damaged file counts as empty, which is safe: no name is denied before the
    /// first listing.
    pub fn open(directory: &Path) -> Self {
        let path = directory.join(FILE);
        let names = match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(names) => names,
            Err(error) if error.kind() == ErrorKind::NotFound => Names::default(),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the list of known volumes is unreadable and will be rebuilt");
                Names::default()
            }
        };
        let saved = names.clone();
        let denied = BTreeSet::new();
        Self { path, names, saved, changed: None, has_listed: false, outage_since: None, denied }
    }

    /// Records the answer to a listing that was requested at `asked`.
    pub fn listed(&mut self, asked: Instant, names: BTreeSet<String>) {
        for name in std::mem::take(&mut self.denied).intersection(&names) {
            tracing::error!(
                volume = name,
                "this volume was created while the cluster was out of reach, and the engine may have made a local one that hides it; \
                 check its driver with `docker volume ls`"
            );
        }
        self.names.assumed.retain(|name| !names.contains(name));
        if self.changed.is_some_and(|changed| changed >= asked) {
            self.names.known.extend(names);
        } else {
            self.names.known = names;
        }
        self.has_listed = true;
        self.outage_since = None;
    }

    /// Records the cluster's answer about one name.
    pub fn answered(&mut self, name: &str, exists: bool, now: Instant) {
        self.outage_since = None;
        if !exists {
            self.names.known.remove(name);
        } else if self.names.known.insert(name.to_owned()) {
            self.names.assumed.remove(name);
            self.changed = Some(now);
        }
    }

    /// Forgets a name: the user has removed the volume, or its claim was wrong.
    pub fn removed(&mut self, name: &str) {
        self.names.known.remove(name);
        self.names.assumed.remove(name);
    }

    /// Records that a request made at `asked` got no answer.
    pub fn failed(&mut self, asked: Instant) {
        self.outage_since.get_or_insert(asked);
    }

    /// Whether the last request got no answer.
    pub fn is_in_outage(&self) -> bool {
        self.outage_since.is_some()
    }

    /// Whether a name was claimed without proof.
    pub fn is_assumed(&self, name: &str) -> bool {
        self.names.assumed.contains(name)
    }

    /// The names that were claimed without proof.
    pub fn assumed(&self) -> BTreeSet<String> {
        self.names.assumed.clone()
    }

    /// Records the engine that was told, without proof, that a volume exists.
    pub fn claimed_to(&mut self, engine: Engine) {
        self.names.misled = Some(engine);
    }

    /// The engine that was last told of an unproven name. It knows whether the user asked to create that volume.
    pub fn misled(&self) -> Option<Engine> {
        self.names.misled
    }

    /// All names that are claimed.
    pub fn names(&self) -> BTreeSet<String> {
        &self.names.known | &self.names.assumed
    }

    /// Decides how to answer a `Get` that arrived at `asked`, when the cluster does not answer.
    pub fn guess(&mut self, name: &str, asked: Instant, now: Instant) -> Guess {
        if self.names.known.contains(name) || self.is_assumed(name) {
            return Guess::Exists;
        }
        if is_anonymous(name) {
            return Guess::Absent;
        }
        if now < self.outage_since.unwrap_or(asked).min(asked) + UNKNOWN_NAME_WAIT {
            return Guess::Wait;
        }
        if !self.has_listed {
            self.names.assumed.insert(name.to_owned());
            return Guess::Exists;
        }
        if self.denied.len() < DENIED_MAX {
            self.denied.insert(name.to_owned());
        }
        Guess::Absent
    }

    /// Writes the names durably if they have changed. A failure is logged, and the next call tries again.
    pub fn save(&mut self) {
        if self.names != self.saved {
            match crate::state_file::replace(&self.path, &self.names) {
                Ok(()) => self.saved = self.names.clone(),
                Err(error) => {
                    tracing::warn!(path = %self.path.display(), %error, "cannot save the list of known volumes")
                }
            }
        }
    }
}

/// Whether the name looks like one that the engine generates for an anonymous volume: 64 hexadecimal digits.
fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_current_catalog_claims_known_names_and_denies_others_after_a_wait() {
        let folder = tempfile::tempdir().expect("a folder");
        let start = Instant::now();
        let mut catalog = Catalog::open(folder.path());
        catalog.listed(start, names(&["db", "deleted"]));
        catalog.listed(start, names(&["db"]));
        catalog.failed(start);
        let late = start + UNKNOWN_NAME_WAIT;
        assert_eq!(catalog.guess("db", start, start), Guess::Exists);
        assert_eq!(catalog.guess(&"a1".repeat(32), start, start), Guess::Absent);
        assert_eq!(catalog.guess("deleted", start, late - SECOND), Guess::Wait);
        assert_eq!(catalog.guess("local", late, late), Guess::Absent, "a long outage delays no local volume");
    }

    #[test]
    fn a_start_during_an_outage_claims_every_name_until_settled() {
        let folder = tempfile::tempdir().expect("a folder");
        let start = Instant::now();
        let mut catalog = Catalog::open(folder.path());
        catalog.listed(start, names(&["db"]));
        catalog.save();
        let mut catalog = Catalog::open(folder.path());
        assert_eq!(catalog.guess("db", start, start), Guess::Exists);
        for name in ["new", "local"] {
            assert_eq!(catalog.guess(name, start, start), Guess::Wait);
            assert_eq!(catalog.guess(name, start, start + UNKNOWN_NAME_WAIT), Guess::Exists);
        }
        catalog.save();
        let mut catalog = Catalog::open(folder.path());
        catalog.listed(start, names(&["db", "new"]));
        catalog.answered("local", false, start);
        assert!(catalog.is_assumed("local") && !catalog.is_assumed("new"));
        catalog.removed("local");
        assert_eq!(catalog.names(), names(&["db", "new"]));
    }

    #[test]
    fn a_listing_in_flight_does_not_drop_a_new_volume_and_a_damaged_file_is_rebuilt() {
        let folder = tempfile::tempdir().expect("a folder");
        let start = Instant::now();
        std::fs::write(folder.path().join(FILE), "{").expect("written");
        let mut catalog = Catalog::open(folder.path());
        catalog.answered("new", true, start + SECOND);
        catalog.listed(start, names(&["db"]));
        catalog.save();
        assert_eq!(Catalog::open(folder.path()).names(), names(&["db", "new"]));
    }
}
