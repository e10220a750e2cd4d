//! The soak's queue: one host adds jobs to a directory, and two hosts compete for them by renaming.
//!
//! ```text
//! Begun ──synced in ready/──▶ Ready ──renamed to taken-N/──▶ Taken ──removed and synced──▶ Done
//! ```
//! A job that is `Ready` must exist, and one that is `Done` must never be seen again. A power cut may end the other two
//! either way.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::chaos::steps::{Opening, Trouble};
use crate::load::{block, describe, put};

const READY: &str = "ready";
const TAKEN: [&str; 2] = ["taken-1", "taken-2"];
/// The pause between two steps of a worker, which leaves CPU time to the cluster.
const PAUSE: Duration = Duration::from_millis(60);
/// The producer adds no job while this many are ready, which bounds the data.
const BACKLOG_MAX: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    Begun,
    Ready,
    /// By this consumer.
    Taken(usize),
    Done,
}

/// The state of each job, by its number.
#[derive(Clone, Default)]
pub(super) struct Queue(Arc<Mutex<Vec<Job>>>);

/// The jobs in a directory.
fn list(folder: &Path) -> io::Result<BTreeSet<usize>> {
    let number =
        |entry: io::Result<std::fs::DirEntry>| Ok(entry?.file_name().to_str().and_then(|name| name.parse().ok()));
    std::fs::read_dir(folder)?.map(number).filter_map(Result::transpose).collect()
}

impl Queue {
    pub(super) fn create(mount: &Path) -> io::Result<Self> {
        TAKEN.into_iter().chain([READY]).try_for_each(|name| std::fs::create_dir(mount.join(name)))?;
        File::open(mount)?.sync_all()?;
        Ok(Self::default())
    }

    fn jobs(&self) -> MutexGuard<'_, Vec<Job>> {
        self.0.lock()
    }

    /// The producer on the first mount, and a consumer on each.
    pub(super) fn workers(&self, mounts: [&Path; 2]) -> [(&'static str, Duration, Opening); 3] {
        [
            ("producer", PAUSE, self.worker(mounts[0], Self::produce)),
            ("consumer 1", PAUSE, self.worker(mounts[0], |queue, mount| queue.consume(mount, 0))),
            ("consumer 2", PAUSE, self.worker(mounts[1], |queue, mount| queue.consume(mount, 1))),
        ]
    }

    fn worker(&self, mount: &Path, step: fn(&Self, &Path) -> Result<(), Trouble>) -> Opening {
        let shared: (Self, PathBuf) = (self.clone(), mount.into());
        Box::new(move || {
            let (queue, mount) = shared.clone();
            Ok(Box::new(move |_, _| step(&queue, &mount)))
        })
    }

    fn produce(&self, mount: &Path) -> Result<(), Trouble> {
        if list(&mount.join(READY))?.len() >= BACKLOG_MAX {
            return Ok(());
        }
        let number = self.jobs().len();
        self.jobs().push(Job::Begun);
        put(&mount.join(READY), &number.to_string(), &block("job", number as u64))?;
        let job = &mut self.jobs()[number];
        if *job == Job::Begun {
            *job = Job::Ready;
        }
        Ok(())
    }

    fn consume(&self, mount: &Path, consumer: usize) -> Result<(), Trouble> {
        let (ready, taken) = (mount.join(READY), mount.join(TAKEN[consumer]));
        let Some(number) = claim(&ready, &taken)? else { return Ok(()) };
        let before = std::mem::replace(&mut self.jobs()[number], Job::Taken(consumer));
        let path = taken.join(number.to_string());
        let content = std::fs::read(&path)?;
        if before == Job::Done || content != block("job", number as u64) {
            return Err(Trouble::Wrong(format!("job {number} was {before:?}, and holds {}", describe(&content))));
        }
        std::fs::remove_file(path)?;
        File::open(taken)?.sync_all()?;
        if std::mem::replace(&mut self.jobs()[number], Job::Done) != Job::Taken(consumer) {
            return Err(Trouble::Wrong(format!("both consumers have taken job {number}")));
        }
        Ok(())
    }

    /// Verifies the jobs after the workers have stopped.
    pub(super) fn check(&self, mount: &Path) -> Result<()> {
        let mut left = BTreeSet::new();
        for name in TAKEN.into_iter().chain([READY]) {
            left.extend(list(&mount.join(name))?);
        }
        for (number, job) in self.jobs().iter().enumerate() {
            ensure!(*job != Job::Ready || left.contains(&number), "job {number} is lost");
            ensure!(*job != Job::Done || !left.contains(&number), "job {number} is done, and has come back");
        }
        Ok(())
    }
}

/// A job that a power cut has left in `taken`, or else the oldest ready one, unless the other consumer is first.
fn claim(ready: &Path, taken: &Path) -> io::Result<Option<usize>> {
    if let Some(number) = list(taken)?.pop_first() {
        return Ok(Some(number));
    }
    let Some(number) = list(ready)?.pop_first() else { return Ok(None) };
    match std::fs::rename(ready.join(number.to_string()), taken.join(number.to_string())) {
        Ok(()) => Ok(Some(number)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_job_and_a_repeated_one_are_found() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (mount, ready) = (folder.path(), folder.path().join(READY));
        let queue = Queue::create(mount).expect("made");
        assert!(queue.produce(mount).is_ok() && queue.produce(mount).is_ok() && queue.consume(mount, 1).is_ok());
        queue.check(mount).expect("one is done, and one is ready");
        std::fs::remove_file(ready.join("1")).expect("removed");
        assert_eq!(queue.check(mount).expect_err("a finding").to_string(), "job 1 is lost");
        put(&ready, "0", &block("job", 0)).expect("written");
        assert!(matches!(queue.consume(mount, 0), Err(Trouble::Wrong(text)) if text.starts_with("job 0 was Done")));
    }
}
