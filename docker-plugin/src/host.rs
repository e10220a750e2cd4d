//! What this host is called on the cluster's record, if nobody says: the record says by it who holds a volume that one host at a time may write, so no
//! two hosts may be called the same. Many call themselves the same: `localhost`, or as the machine whose disk they were copied from.
//!
//! The name is the host's own, for people to read, and a digest of what tells it from others of that name: `/etc/machine-id`, and a number drawn at random
//! that stays in the directory of the plugin's state. Either may have been copied with a disk, or be missing in a container.
//!
//! Mounts outlive the plugin, and are on record under the name that it had when it made them: under another one it would take their volumes over from its
//! own host, and fence them. So a name holds until the machine starts again, whatever the host is called by then. Releases that kept no name used the
//! host's own alone; where one of them may have left a mount, that holds.

use crate::requests::Requests;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

/// In the directory of the state.
const FILE: &str = "host.json";
/// Another one at each look.
const RANDOM: &str = "/proc/sys/kernel/random/uuid";
const MACHINE: &str = "/etc/machine-id";
/// Hexadecimal digits: enough for all hosts that ever had one name.
const DIGITS: usize = 12;

/// The file.
#[derive(Debug, Serialize, Deserialize)]
struct Kept {
    /// Drawn at random, once.
    number: String,
    /// In which the name holds; as the requests have it.
    boot: String,
    /// The name.
    node: String,
}

/// The name of this host: the one that is `given`, or else the one that it has had since the machine started, or else a new one. It is kept in the
/// directory `state` when this returns. `mounts` is where the plugin mounts, `requests` what containers use.
///
/// # Errors
/// When the directory cannot be read or written.
pub fn node_id(given: Option<String>, state: &Path, mounts: &Path, requests: &Requests) -> io::Result<String> {
    let before: Option<Kept> = match std::fs::read(state.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        // One that makes no sense was cut off when the machine lost its power: no mount is that old.
        read => serde_json::from_slice(&read?).ok(),
    };
    let (number, held) = match before {
        Some(Kept { number, boot, node }) => (number, Some(node).filter(|_| boot == requests.boot())),
        None => (std::fs::read_to_string(RANDOM)?.trim().to_owned(), None),
    };
    let node = match given.or(held) {
        Some(node) => node,
        None if may_have_mounts(mounts, requests) => holdfast_mounts::host_name(),
        None => {
            // In a container there may be none, or that of the image.
            let machine = std::fs::read_to_string(MACHINE).unwrap_or_default();
            let digest = holdfast_volume::digest(&format!("{}/{number}", machine.trim()));
            format!("{}-{}", holdfast_mounts::host_name(), &digest[..DIGITS])
        }
    };
    keep(state, &Kept { number, boot: requests.boot().to_owned(), node: node.clone() })?;
    Ok(node)
}

/// Whether a plugin before this one may have left a mount on this host.
fn may_have_mounts(mounts: &Path, requests: &Requests) -> bool {
    // As the kernel's table has it.
    let below = holdfast_mounts::absolute(mounts).unwrap_or_else(|_| mounts.to_path_buf());
    let ours = |there: &holdfast_mounts::Mounted| there.is_holdfast() && there.point.starts_with(&below);
    requests.volumes().next().is_some() || holdfast_mounts::mounted().iter().any(ours)
}

/// Whole or not at all. Need not be durable: a host that has lost its power has no container that anybody would take for another host's.
fn keep(state: &Path, kept: &Kept) -> io::Result<()> {
    let new = state.join("host.new");
    std::fs::write(&new, serde_json::to_vec_pretty(kept)?)?;
    std::fs::rename(&new, state.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a plugin that starts there calls its host.
    fn named(state: &Path, boot: &str, given: Option<&str>) -> String {
        let requests = Requests::open_in_boot(state, boot).expect("opens");
        node_id(given.map(str::to_owned), state, &state.join("mounts"), &requests).expect("named")
    }

    #[test]
    fn hosts_that_call_themselves_the_same_are_told_apart_and_each_keeps_its_name() {
        let [one, other] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let first = named(one.path(), "first", None);
        assert!(first.starts_with(&holdfast_mounts::host_name()), "{first}");
        assert_eq!(named(one.path(), "first", None), first, "after a restart");
        assert_eq!(named(one.path(), "second", None), first, "and after one of the machine");
        assert_ne!(named(other.path(), "first", None), first);
    }

    #[test]
    fn a_name_holds_until_the_machine_starts_again_whatever_the_host_is_called_by_then() {
        let state = tempfile::tempdir().expect("a folder");
        let first = named(state.path(), "first", None);
        assert_eq!(named(state.path(), "first", Some("otherwise")), "otherwise", "who says it is believed");
        assert_eq!(named(state.path(), "first", None), "otherwise");
        assert_eq!(named(state.path(), "second", None), first);
    }

    #[test]
    fn what_a_release_without_names_has_mounted_keeps_the_hosts_own_until_the_machine_starts_again() {
        let state = tempfile::tempdir().expect("a folder");
        let mut requests = Requests::open_in_boot(state.path(), "first").expect("opens");
        requests.add("db", "one", None).expect("kept");
        drop(requests);
        assert_eq!(named(state.path(), "first", None), holdfast_mounts::host_name());
        let mut requests = Requests::open_in_boot(state.path(), "first").expect("opens");
        requests.remove("db", "one").expect("taken back");
        drop(requests);
        assert_eq!(named(state.path(), "first", None), holdfast_mounts::host_name(), "other mounts may be there");
        assert_ne!(named(state.path(), "second", None), holdfast_mounts::host_name());
    }
}
