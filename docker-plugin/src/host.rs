//! Derives this host's default node id. The id identifies the holder of a single-writer volume, so it must be unique.
//! Host names often are not: many hosts are `localhost`, or clones of one disk.
//!
//! The id is the host name, for readability, and a digest of `/etc/machine-id` and of a random number kept in the state
//! directory. Either of the two may have been cloned with a disk, or be missing in a container.
//!
//! Mounts outlive the plugin and are attached under the id that it had then. With a new id the plugin would take their
//! volumes over and fence its own host. So an id is kept until the next boot, even if the host is renamed. Older
//! releases used the bare host name as the id. The plugin keeps that id if such a release may have left a mount.

use crate::requests::Requests;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

/// The file's name in the state directory.
const FILE: &str = "host.json";
/// Yields a new value at each read.
const RANDOM: &str = "/proc/sys/kernel/random/uuid";
const MACHINE: &str = "/etc/machine-id";
/// Hexadecimal digits of the digest: enough for all hosts that ever share a name.
const DIGITS: usize = 12;

/// The file's content.
#[derive(Debug, Serialize, Deserialize)]
struct HostFile {
    /// Drawn at random, once.
    number: String,
    /// The boot id for which `node` is valid.
    boot: String,
    node: String,
}

/// Returns the node id and saves it in the directory `state`: the `given` one, else the one used since boot, else a new
/// one. `mounts` is the parent of the plugin's mount points.
///
/// # Errors
/// When the directory cannot be read or written.
pub fn node_id(given: Option<String>, state: &Path, mounts: &Path, requests: &Requests) -> io::Result<String> {
    let before: Option<HostFile> = match std::fs::read(state.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        // An unreadable file was torn by a power cut, which no mount survives.
        read => serde_json::from_slice(&read?).ok(),
    };
    let (number, held) = match before {
        Some(HostFile { number, boot, node }) => (number, (boot == requests.boot()).then_some(node)),
        None => (std::fs::read_to_string(RANDOM)?.trim().to_owned(), None),
    };
    let node = match given.or(held) {
        Some(node) => node,
        None if may_have_mounts(mounts, requests) => holdfast_mounts::host_name(),
        None => {
            // In a container the file may be missing, or be the image's.
            let machine = std::fs::read_to_string(MACHINE).unwrap_or_default();
            let digest = holdfast_volume::digest(&format!("{}/{number}", machine.trim()));
            format!("{}-{}", holdfast_mounts::host_name(), &digest[..DIGITS])
        }
    };
    crate::state_file::replace(
        &state.join(FILE),
        &HostFile { number, boot: requests.boot().to_owned(), node: node.clone() },
    )?;
    Ok(node)
}

/// Whether an earlier plugin may have left a mount on this host.
fn may_have_mounts(mounts: &Path, requests: &Requests) -> bool {
    // Resolve the path to the form that the kernel's mount table uses.
    let below = holdfast_mounts::absolute(mounts).unwrap_or_else(|_| mounts.to_path_buf());
    let ours = |there: &holdfast_mounts::Mounted| there.is_holdfast() && there.point.starts_with(&below);
    requests.volumes().next().is_some() || holdfast_mounts::mounted().iter().any(ours)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The node id of a plugin that starts with this state.
    fn named(state: &Path, boot: &str, given: Option<&str>) -> String {
        let requests = Requests::open_in_boot(state, boot).expect("opens");
        node_id(given.map(str::to_owned), state, &state.join("mounts"), &requests).expect("named")
    }

    #[test]
    fn hosts_with_the_same_hostname_get_distinct_stable_names() {
        let [one, other] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let first = named(one.path(), "first", None);
        assert!(first.starts_with(&holdfast_mounts::host_name()), "{first}");
        assert_eq!(named(one.path(), "first", None), first, "after a restart");
        assert_eq!(named(one.path(), "second", None), first, "and after one of the machine");
        assert_ne!(named(other.path(), "first", None), first);
    }

    #[test]
    fn the_host_name_is_stable_until_reboot() {
        let state = tempfile::tempdir().expect("a folder");
        let first = named(state.path(), "first", None);
        assert_eq!(named(state.path(), "first", Some("otherwise")), "otherwise", "who says it is believed");
        assert_eq!(named(state.path(), "first", None), "otherwise");
        assert_eq!(named(state.path(), "second", None), first);
    }

    #[test]
    fn mounts_of_an_older_release_keep_the_hostname_until_reboot() {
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
