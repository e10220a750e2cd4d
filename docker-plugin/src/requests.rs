//! The open mount requests. The engine sends a Mount with a separate id for each container, and later an Unmount with
//! the same id. A volume stays mounted while it has an open request.
//!
//! * Requests survive the plugin and the engine. Each change atomically replaces one small file, which is synced before
//!   the engine gets its answer.
//! * Each Mount needs its own Unmount, also under an id that is open already: `docker cp` sends both with a running
//!   container's id. The file stores the repeats as `ID#2`, `ID#3`, which keeps the first release's format.
//! * Podman counts its containers itself. It has one request for all of them, which outlives the process that sent it.
//! * No container survives a reboot, so requests of an earlier boot are void.

use crate::engine::Engine;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "requests.json";
const LOCK: &str = "lock";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// The version of the file format.
const VERSION: u32 = 1;
/// The id of all of Podman's requests. Podman sends Mount only for a volume that it takes for unmounted, and gives the
/// answer's path to later containers without asking again.
const PODMAN_ID: &str = "2f73349cfc4630255319c6c8dfc1b46a8996ace9d14d8e07563b165915918ec2";

/// The file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestsFile {
    version: u32,
    /// The kernel's boot id.
    boot: String,
    /// Open requests by volume and id, each with its engine if known. Every listed volume has at least one.
    volumes: BTreeMap<String, BTreeMap<String, Option<Engine>>>,
}

/// Why the file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RequestsError {
    /// It cannot be read or written.
    #[error("cannot {what} {path}: {source}")]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Another plugin has locked the directory.
    #[error("{0} is in use by another docker-plugin; give each its own --state-dir")]
    Locked(PathBuf),
    /// The file has an unknown format.
    #[error(
        "{path} cannot be understood: {reason}; if no container uses a volume of this plugin, remove the file and start again"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
}

/// Open requests of this host's containers.
#[derive(Debug)]
pub struct Requests {
    directory: PathBuf,
    kept: RequestsFile,
    /// Volumes and ids that an earlier plugin process counted, and that the engine has not named since.
    inherited: BTreeSet<(String, String)>,
    /// Locks the directory until dropped.
    _lock: File,
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RequestsError {
    let path = path.to_path_buf();
    move |source| RequestsError::Io { what, path, source }
}

impl Requests {
    /// Creates and locks the directory, and loads the open requests.
    ///
    /// # Errors
    /// [`RequestsError`]
    pub fn open(directory: &Path) -> Result<Self, RequestsError> {
        let boot = std::fs::read_to_string(BOOT_ID).map_err(failed("read", Path::new(BOOT_ID)))?;
        Self::open_in_boot(directory, boot.trim())
    }

    pub(crate) fn open_in_boot(directory: &Path, boot: &str) -> Result<Self, RequestsError> {
        std::fs::create_dir_all(directory).map_err(failed("create", directory))?;
        let lock_path = directory.join(LOCK);
        let lock = File::create(&lock_path).map_err(failed("create", &lock_path))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| RequestsError::Locked(directory.into()))?;
        let path = directory.join(FILE);
        let nothing = RequestsFile { version: VERSION, boot: boot.to_owned(), volumes: BTreeMap::new() };
        let kept = match std::fs::read(&path) {
            Ok(bytes) => {
                let damaged = |reason| RequestsError::Damaged { path: path.clone(), reason };
                let kept: RequestsFile = serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
                if kept.version != VERSION {
                    return Err(damaged(format!("it has version {}, this program knows {VERSION}", kept.version)));
                }
                if kept.boot == boot { kept } else { nothing }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => nothing,
            Err(source) => return Err(failed("read", &path)(source)),
        };
        let inherited = kept.volumes.iter().flat_map(|(volume, ids)| ids.keys().map(|id| (volume.clone(), id.clone())));
        Ok(Self { directory: directory.into(), inherited: inherited.collect(), kept, _lock: lock })
    }

    /// The kernel's boot id.
    pub fn boot(&self) -> &str {
        &self.kept.boot
    }

    /// How many ids have an open request for a volume.
    pub fn count(&self, volume: &str) -> usize {
        let keys = self.kept.volumes.get(volume).into_iter().flat_map(BTreeMap::keys);
        keys.map(|key| id_of(key)).collect::<BTreeSet<_>>().len()
    }

    /// The engines that have open requests for a volume.
    pub fn engines(&self, volume: &str) -> Vec<Engine> {
        let mut engines: Vec<Engine> =
            self.kept.volumes.get(volume).into_iter().flat_map(BTreeMap::values).flatten().copied().collect();
        engines.dedup();
        engines
    }

    /// Whether an id was open when this plugin started, so that its Unmount may have been sent while no plugin ran.
    pub fn is_inherited(&self, volume: &str, id: &str) -> bool {
        self.inherited.contains(&(volume.to_owned(), id.to_owned()))
    }

    /// Volumes with open requests.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.kept.volumes.keys().map(String::as_str)
    }

    /// Whether all engines with requests for a volume have ended, so that no Unmount will come.
    pub fn are_left_behind(&self, volume: &str) -> bool {
        let mut requests = self.kept.volumes.get(volume).into_iter().flatten();
        requests.all(|(id, engine)| id != PODMAN_ID && engine.is_some_and(|engine| !engine.is_alive()))
    }

    /// Closes all requests for a volume, durably.
    ///
    /// # Errors
    /// [`RequestsError::Io`]; then they are still open.
    pub fn forget(&mut self, volume: &str) -> Result<(), RequestsError> {
        let mut next = self.kept.clone();
        if next.volumes.remove(volume).is_some() { self.replace(next) } else { Ok(()) }
    }

    /// Closes all requests of one id, durably.
    ///
    /// # Errors
    /// [`RequestsError::Io`]; then they are still open.
    pub fn forget_id(&mut self, volume: &str, id: &str) -> Result<(), RequestsError> {
        self.change(volume, id, |ids| ids.retain(|key, _| id_of(key) != id))
    }

    /// Opens one more request of an id, durably. Podman's replaces its earlier one, for which no Unmount will come.
    ///
    /// # Errors
    /// [`RequestsError::Io`]; then it is not open.
    pub fn add(&mut self, volume: &str, id: &str, by: Option<Engine>) -> Result<(), RequestsError> {
        self.change(volume, id, |ids| {
            let free = keys_of(id).find(|key| id == PODMAN_ID || !ids.contains_key(key));
            ids.extend(free.map(|key| (key, by)));
        })
    }

    /// Closes the latest request of an id, if it has one, durably. Returns how many ids have open requests then.
    ///
    /// # Errors
    /// [`RequestsError::Io`]; then it is still open.
    pub fn remove(&mut self, volume: &str, id: &str) -> Result<usize, RequestsError> {
        self.change(volume, id, |ids| {
            if let Some(latest) = keys_of(id).take_while(|key| ids.contains_key(key)).last() {
                ids.remove(&latest);
            }
        })?;
        Ok(self.count(volume))
    }

    fn change(
        &mut self,
        volume: &str,
        id: &str,
        change: impl FnOnce(&mut BTreeMap<String, Option<Engine>>),
    ) -> Result<(), RequestsError> {
        self.inherited.remove(&(volume.to_owned(), id.to_owned()));
        let mut next = self.kept.clone();
        change(next.volumes.entry(volume.to_owned()).or_default());
        next.volumes.retain(|_, ids| !ids.is_empty());
        if next == self.kept { Ok(()) } else { self.replace(next) }
    }

    fn replace(&mut self, next: RequestsFile) -> Result<(), RequestsError> {
        let path = self.directory.join(FILE);
        crate::state_file::replace(&path, &next).map_err(failed("write", &path))?;
        self.kept = next;
        Ok(())
    }
}

/// The keys of an id's requests in the file, in the order in which they are used.
fn keys_of(id: &str) -> impl Iterator<Item = String> {
    std::iter::once(id.to_owned()).chain((2u64..).map(move |repeat| format!("{id}#{repeat}")))
}

fn id_of(key: &str) -> &str {
    key.rsplit_once('#').map_or(key, |(id, _)| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder() -> tempfile::TempDir {
        tempfile::tempdir().expect("a temporary folder")
    }

    #[test]
    fn podmans_request_outlives_its_process_and_ends_with_one_unmount() {
        let folder = folder();
        let mut requests = Requests::open(folder.path()).expect("opens");
        requests.add("db", "container", Some(Engine::dead())).expect("kept");
        assert!(requests.are_left_behind("db"));
        for _ in 0..2 {
            requests.add("logs", PODMAN_ID, Some(Engine::dead())).expect("kept");
        }
        assert!(!requests.are_left_behind("logs"));
        assert_eq!(requests.remove("logs", PODMAN_ID).expect("kept"), 0);
    }

    #[test]
    fn each_mount_of_an_id_needs_its_unmount_and_all_survive_a_restart() {
        let folder = folder();
        let mut requests = Requests::open(folder.path()).expect("opens");
        requests.add("db", "one", None).expect("kept");
        requests.add("db", "one", None).expect("kept");
        requests.add("db", "two", None).expect("kept");
        requests.add("logs", "one", None).expect("kept");
        drop(requests);
        let mut requests = Requests::open(folder.path()).expect("opens again");
        assert_eq!((requests.count("db"), requests.count("logs"), requests.count("none")), (2, 1, 0));
        assert_eq!(requests.remove("db", "one").expect("kept"), 2, "it was mounted twice");
        assert_eq!(requests.remove("db", "one").expect("kept"), 1);
        assert_eq!(requests.remove("db", "one").expect("was taken back"), 1);
        assert_eq!(requests.remove("none", "one").expect("never was"), 0);
        assert_eq!(requests.remove("db", "two").expect("kept"), 0);
        drop(requests);
        let requests = Requests::open(folder.path()).expect("opens again");
        assert_eq!(requests.volumes().collect::<Vec<_>>(), ["logs"]);
    }

    #[test]
    fn requests_of_an_earlier_boot_are_void() {
        let folder = folder();
        Requests::open_in_boot(folder.path(), "first").expect("opens").add("db", "one", None).expect("kept");
        assert_eq!(Requests::open_in_boot(folder.path(), "first").expect("opens").count("db"), 1);
        assert_eq!(Requests::open_in_boot(folder.path(), "second").expect("opens").count("db"), 0);
    }

    #[test]
    fn requests_are_stale_once_all_their_callers_exit() {
        let folder = folder();
        let itself = Engine::of(std::process::id().cast_signed());
        let mut requests = Requests::open(folder.path()).expect("opens");
        requests.add("db", "one", Some(Engine::dead())).expect("kept");
        assert!(requests.are_left_behind("db"));
        for (id, by) in [("two", itself), ("three", None)] {
            requests.add("db", id, by).expect("kept");
            assert!(!requests.are_left_behind("db"), "{by:?}");
            requests.remove("db", id).expect("taken back");
        }
        // A restarted engine repeats the request.
        requests.add("db", "one", itself).expect("kept");
        assert!(!requests.are_left_behind("db"));
        requests.forget("db").expect("forgotten");
        drop(requests);
        assert_eq!(Requests::open(folder.path()).expect("opens").count("db"), 0);
    }

    #[test]
    fn only_one_plugin_can_lock_the_directory() {
        let folder = folder();
        let _first = Requests::open(folder.path()).expect("opens");
        let error = Requests::open(folder.path()).expect_err("locked").to_string();
        assert!(error.contains("--state-dir"), "{error}");
    }

    #[test]
    fn an_unparsable_file_is_an_error_that_names_it() {
        let folder = folder();
        for text in ["", "{", "{\"version\": 1}", "{\"version\": 9, \"boot\": \"x\", \"volumes\": {}}"] {
            std::fs::write(folder.path().join(FILE), text).expect("written");
            let error = Requests::open(folder.path()).expect_err("damaged").to_string();
            assert!(error.contains(FILE), "{error}");
        }
    }

    #[test]
    fn a_request_that_cannot_be_saved_is_not_open() {
        let folder = folder();
        let mut requests = Requests::open(folder.path()).expect("opens");
        // A directory where the new file would be: not even root can write there.
        std::fs::create_dir(folder.path().join("requests.json.new")).expect("made");
        assert!(requests.add("db", "one", None).is_err());
        assert_eq!(requests.count("db"), 0);
    }
}
