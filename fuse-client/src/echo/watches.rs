//! Finds out whether any program on this host has an inotify or fanotify watch on the file system.
//!
//! FUSE does not tell, but `/proc/PID/fdinfo` lists each watch with its device. A search after a batch has arrived finds
//! every watch that is older than the batch's changes, and only those are owed events.
//!
//! Invariant: the answer is "none" only after every descriptor of every process of the host was seen.

use rustix::fs::Dev;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The inode of the host's PID namespace (`PROC_PID_INIT_INO`). From any other, some processes are invisible.
const HOST_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
/// A search gives up after so many descriptors, processes and watches. They take about 30 ms.
const STEPS_MAX: u32 = 10_000;
/// The pause that each step of a search earns, so that searches take about 3 % of a core at most.
const PAUSE_PER_STEP: Duration = Duration::from_micros(75);
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// How long a watch that was found is taken to last.
const FOUND_LASTS: Duration = Duration::from_secs(10);
/// The time between searches that have failed.
const FAILURE_LASTS: Duration = Duration::from_mins(1);

/// The watches on one file system.
pub(super) struct Watches {
    /// The device as `fdinfo` shows it. Without one, there is no search.
    device: Option<String>,
    assumed_until: Instant,
    /// The steps of the last search.
    steps: u32,
}

impl Watches {
    pub fn on(device: Option<Dev>) -> Self {
        let sees_host = std::fs::metadata("/proc/self/ns/pid").is_ok_and(|own| own.ino() == HOST_PID_NAMESPACE);
        let shown = |device| format!(" sdev:{:x} ", rustix::fs::major(device) << 20 | rustix::fs::minor(device));
        Self { device: device.filter(|_| sees_host).map(shown), assumed_until: Instant::now(), steps: 0 }
    }

    /// Returns false if there is none.
    pub fn may_exist(&mut self) -> bool {
        let Some(device) = self.device.as_deref().filter(|_| Instant::now() >= self.assumed_until) else { return true };
        let mut search = Search { device, steps: 0 };
        let found = search.host();
        self.steps = search.steps;
        let lasts = match found {
            Ok(false) => return false,
            Ok(true) => FOUND_LASTS,
            Err(error) => {
                tracing::debug!(%error, "cannot tell whether a program watches the mount");
                FAILURE_LASTS
            }
        };
        self.assumed_until = Instant::now() + lasts;
        true
    }

    /// How long to wait before the next search.
    pub fn pause(&self) -> Duration {
        PAUSE_MIN + PAUSE_PER_STEP * self.steps
    }
}

struct Search<'a> {
    device: &'a str,
    steps: u32,
}

impl Search<'_> {
    fn host(&mut self) -> io::Result<bool> {
        let mut searched = BTreeSet::new();
        loop {
            // A process that has ended meanwhile may have left its watch to a new child.
            let mut new = numbered(Path::new("/proc"))?;
            new.retain(|process| searched.insert(process.clone()));
            if !searched.contains(Path::new("/proc/1")) {
                return Err(io::Error::other("/proc hides processes"));
            }
            if new.is_empty() {
                return Ok(false);
            }
            for process in new {
                match self.process(&process) {
                    Ok(false) => {}
                    // The kernel answers `EACCES` for a process that has just ended.
                    Err(_) if self.steps <= STEPS_MAX && !process.exists() => {}
                    found => return found,
                }
            }
        }
    }

    fn process(&mut self, process: &Path) -> io::Result<bool> {
        if let Some(found) = self.thread(process)? {
            return Ok(found);
        }
        // The first thread may have exited alone.
        for thread in numbered(&process.join("task"))?.into_iter().skip(1) {
            if let Some(found) = unless_gone(self.thread(&thread))? {
                return Ok(found);
            }
        }
        Ok(false)
    }

    /// `None` if it has no descriptors.
    fn thread(&mut self, thread: &Path) -> io::Result<Option<bool>> {
        self.count(1)?;
        let mut found = None;
        for entry in std::fs::read_dir(thread.join("fd"))? {
            self.count(1)?;
            let entry = entry?;
            let target = unless_gone(std::fs::read_link(entry.path()))?;
            if matches!(target.to_str(), Some("anon_inode:inotify" | "anon_inode:[fanotify]")) {
                let watches = unless_gone(std::fs::read_to_string(thread.join("fdinfo").join(entry.file_name())))?;
                if watches.contains(self.device) {
                    return Ok(Some(true));
                }
                self.count(watches.lines().count())?;
            }
            found = Some(false);
        }
        Ok(found)
    }

    fn count(&mut self, steps: usize) -> io::Result<()> {
        self.steps = self.steps.saturating_add(steps.try_into().unwrap_or(u32::MAX));
        if self.steps > STEPS_MAX { Err(io::Error::other("the host has too many descriptors")) } else { Ok(()) }
    }
}

fn numbered(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    let is_number = |entry: &std::fs::DirEntry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
    Ok(entries.into_iter().filter(is_number).map(|entry| entry.path()).collect())
}

/// A process that has ended, or a descriptor that was closed, has no watch.
fn unless_gone<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH) => {
            Ok(T::default())
        }
        result => result,
    }
}
