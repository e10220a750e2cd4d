//! A mount's record of its session on its host, by which the next mount of that volume finds a dead predecessor.
//!
//! ```text
//! name:    CLUSTER-VOLUME_HASH-RANDOM
//! content: SESSION PID BOOT_ID/DEVICE/INODE
//! ```
//! Invariants:
//! * A record with content is locked for as long as its mount can use the session. The supervisor holds the lock too, so
//!   it outlasts a worker.
//! * A free lock proves an exit only for the file that the mount has locked, so a record names its boot and itself.
//! * A mount works without a record. Its successor then waits for its silence.

use crate::config::Config;
use crate::supervisor::Keeper;
use holdfast_types::SessionId;
use holdfast_wire::predecessor::{Evidence, Predecessor};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The name under which the supervisor holds the record.
const HELD: &str = "session";
/// The most records in the folder, apart from locked ones. A volume may never be mounted on this host again.
const RECORDS_MAX: usize = 4096;
/// More than a record has.
const RECORD_BYTES_MAX: u64 = 256;

/// This mount's record, which is locked.
#[derive(Debug)]
pub(crate) struct SessionRecord {
    file: File,
    path: PathBuf,
    pid: u32,
    /// The records that were not locked when this one was made.
    predecessors: Vec<(PathBuf, Predecessor)>,
}

impl SessionRecord {
    /// The previous worker's record, or a new and empty one. Call it before the mount can cover the folder. Blocks.
    pub fn open(config: &Config, keeper: Option<&Keeper>) -> Option<Self> {
        let folder = config.session_records.as_deref()?;
        let volume = blake3::hash(config.volume.as_bytes()).to_hex();
        let prefix = format!("{:032x}-{}-", config.cluster.cluster.0, &volume[..16]);
        let open = || match keeper.map(|keeper| keeper.get(HELD)).transpose()?.flatten() {
            Some(held) => {
                let path = std::fs::read_link(format!("/proc/self/fd/{}", held.as_raw_fd()))?;
                Ok(Self { file: held.into(), path, pid: config.pid, predecessors: Vec::new() })
            }
            None => Self::create(folder, &prefix, config.pid),
        };
        open().inspect_err(log).ok()
    }

    /// Whether an earlier worker has left a record.
    pub fn is_held(keeper: &Keeper) -> bool {
        keeper.holds(HELD)
    }

    fn create(folder: &Path, prefix: &str, pid: u32) -> io::Result<Self> {
        // Servers that run as another user keep their data in the parent.
        std::fs::create_dir_all(folder.parent().unwrap_or(folder))?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let paths: Vec<PathBuf> = std::fs::read_dir(folder)?.flatten().map(|entry| entry.path()).collect();
        let is_of_volume =
            |path: &&PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix));
        let predecessors =
            paths.iter().filter(is_of_volume).filter_map(|path| Some((path.clone(), read(path)?))).collect();
        prune(paths, RECORDS_MAX);
        let path = folder.join(format!("{prefix}{:016x}", RandomState::new().hash_one(pid)));
        let record = Self { file: File::create_new(&path)?, path, pid, predecessors };
        flock(&record.file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(record)
    }

    /// The dead mounts of the volume.
    pub fn predecessors(&self) -> Vec<Predecessor> {
        self.predecessors.iter().map(|(_, predecessor)| *predecessor).collect()
    }

    /// Records the session of a mount that serves, in place of its predecessors'. The supervisor must hold the mount by
    /// now, because it takes any descriptor for one. Blocks, but not until the record is durable.
    pub fn begin(&self, session: SessionId, keeper: Option<&Keeper>) {
        let keep = |keeper: &Keeper| keeper.keep(std::iter::once((HELD, self.file.as_fd())));
        if let Err(errno) = keeper.map_or(Ok(()), keep) {
            return log(&errno.into());
        }
        self.set(session);
        for (path, _) in &self.predecessors {
            // Another new mount may have been first.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Records a later session. Blocks, but not until the record is durable.
    pub fn set(&self, session: SessionId) {
        let set = || {
            // The length stays the same, so one write replaces it.
            let text = format!("{:020} {} {}\n", session.0, self.pid, identity(&self.file)?);
            self.file.write_all_at(text.as_bytes(), 0)?;
            let files = [self.file.try_clone()?, File::open(self.path.parent().unwrap_or(&self.path))?];
            let sync = move || files.iter().try_for_each(File::sync_all).inspect_err(log);
            std::thread::Builder::new().name("record".into()).spawn(sync).map(drop)
        };
        let _ = set().inspect_err(log);
    }

    /// Removes the record of a session that has ended. Blocks.
    pub fn remove(&self) {
        // The next mount of the volume removes what is left.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Drop for SessionRecord {
    fn drop(&mut self) {
        if self.file.metadata().is_ok_and(|metadata| metadata.len() == 0) {
            self.remove();
        }
    }
}

fn log(error: &io::Error) {
    tracing::info!(%error, "cannot record the session on this host; after a crash, the next mount may wait 10 s");
}

/// What no other file has, on any machine and in any boot.
fn identity(file: &File) -> io::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let metadata = file.metadata()?;
    Ok(format!("{}/{}/{}", boot.trim(), metadata.dev(), metadata.ino()))
}

/// Opens a record that no mount has locked.
fn open_unlocked(path: &Path) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = rustix::fs::open(path, flags, Mode::empty()).ok()?;
    flock(&file, FlockOperation::NonBlockingLockShared).ok()?;
    Some(file.into())
}

/// The mount of a record, unless it runs or the record is damaged.
fn read(path: &Path) -> Option<Predecessor> {
    let file = open_unlocked(path)?;
    let mut text = String::new();
    (&file).take(RECORD_BYTES_MAX).read_to_string(&mut text).ok()?;
    let mut words = text.strip_suffix('\n')?.split(' ');
    let session = SessionId(words.next()?.parse().ok()?);
    let pid = words.next()?.parse().ok()?;
    let evidence = if words.next()? == identity(&file).ok()? { Evidence::Exited } else { Evidence::Inherited };
    Some(Predecessor { session, pid, evidence })
}

/// Removes the oldest records beyond `most`, except those of running mounts.
fn prune(mut paths: Vec<PathBuf>, most: usize) {
    let Some(excess) = paths.len().checked_sub(most) else { return };
    paths.sort_by_cached_key(|path| path.symlink_metadata().and_then(|metadata| metadata.modified()).ok());
    for path in paths.iter().take(excess).filter(|path| open_unlocked(path).is_some()) {
        // Another new mount may have been first.
        let _ = std::fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(folder: &Path, volume: &str, session: u64) -> SessionRecord {
        let record = SessionRecord::create(folder, volume, 7).expect("made");
        record.begin(SessionId(session), None);
        record
    }

    /// Unlocks at once: the thread that syncs has the file open too.
    fn kill(record: SessionRecord) -> PathBuf {
        flock(&record.file, FlockOperation::Unlock).expect("unlocked");
        record.path.clone()
    }

    fn found(folder: &Path, volume: &str) -> Vec<(u64, Evidence)> {
        let predecessors = SessionRecord::create(folder, volume, 8).expect("made").predecessors();
        predecessors.iter().map(|found| (found.session.0, found.evidence)).collect()
    }

    fn count(folder: &Path) -> usize {
        std::fs::read_dir(folder).expect("listed").count()
    }

    #[test]
    fn only_a_dead_mount_of_the_same_volume_is_a_predecessor() {
        let folder = tempfile::tempdir().expect("a folder");
        let folder = folder.path();
        let first = mount(folder, "a-", 1);
        assert_eq!(found(folder, "a-"), []);
        first.set(SessionId(12));
        kill(first);
        assert_eq!((found(folder, "a-"), found(folder, "b-")), (vec![(12, Evidence::Exited)], vec![]));
        mount(folder, "a-", 13).remove();
        assert_eq!(count(folder), 0);
    }

    #[test]
    fn a_copy_or_a_record_of_another_boot_proves_no_exit() {
        let folder = tempfile::tempdir().expect("a folder");
        let [original, clone] = ["original", "clone"].map(|name| folder.path().join(name));
        let running = mount(&original, "a-", 1);
        std::fs::create_dir(&clone).expect("made");
        std::fs::copy(&running.path, clone.join("a-copy")).expect("copied");
        assert_eq!(found(&clone, "a-"), [(1, Evidence::Inherited)]);

        let path = kill(running);
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("read");
        std::fs::write(&path, std::fs::read_to_string(&path).expect("read").replace(boot.trim(), "earlier"))
            .expect("set");
        assert_eq!(found(&original, "a-"), [(1, Evidence::Inherited)]);
    }

    #[test]
    fn damaged_records_are_ignored_and_old_ones_are_pruned() {
        let folder = tempfile::tempdir().expect("a folder");
        let folder = folder.path();
        let running = mount(folder, "a-", 1);
        running.file.set_modified(std::time::UNIX_EPOCH).expect("set");
        for (name, text) in [("a-empty", ""), ("a-torn", "12 7 boo"), ("a-zeros", "\0\0\0\n")] {
            std::fs::write(folder.join(name), text).expect("written");
        }
        assert_eq!(found(folder, "a-"), []);
        prune(std::fs::read_dir(folder).expect("listed").flatten().map(|entry| entry.path()).collect(), 1);
        assert_eq!((count(folder), running.path.exists()), (2, true));
    }
}
