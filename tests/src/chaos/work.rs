//! The workload of the chaos test: writers, readers, renamers, removers and lockers on two mounts. Each checks what it
//! sees against what was acknowledged before it looked (`steps.rs`). A call may fail only where the plan allows: during
//! a power cut, or for lack of space.

use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use holdfast_types::prng::Prng;

use super::stall::Stall;
use super::steps::{Bounds, Opening, PAUSE, StepOf, Trouble, Truth, prepare, seen, workers};

/// The longest time that one step may take once all faults are healed.
const STEP_LIMIT: Duration = Duration::from_secs(60);
/// While space is lacking, an active worker is refused at least once in this interval.
const CALM: Duration = Duration::from_secs(3);

/// The running workers.
#[derive(Debug)]
pub struct Work {
    truth: Arc<Truth>,
    workers: Vec<Worker>,
}

#[derive(Debug)]
struct Worker {
    name: &'static str,
    steps: Arc<AtomicU64>,
    stall: Arc<Mutex<Stall>>,
    thread: JoinHandle<()>,
}

/// The workers' step counts and violations.
#[derive(Debug)]
pub struct Done {
    truth: Arc<Truth>,
    /// Steps per worker.
    pub steps: Vec<(&'static str, u64)>,
}

impl Work {
    /// Starts all workers in a new folder, on two mounts of the same volume.
    ///
    /// # Errors
    /// When the folder or the first files cannot be made.
    pub fn start(mounts: [&Path; 2], seed: u64, pause_min: Duration) -> Result<Self> {
        let [here, there] = mounts.map(|mount| mount.join("chaos"));
        std::fs::create_dir(&here).with_context(|| format!("cannot make {}", here.display()))?;
        prepare(&here)?;
        File::open(mounts[0])?.sync_all()?;
        Ok(Self::of(workers(&here, &there), seed, pause_min))
    }

    /// Starts these workers, each given as its name, its pause and its opening.
    pub(super) fn of(workers: Vec<(&'static str, Duration, Opening)>, seed: u64, pause_min: Duration) -> Self {
        let mut work = Self { truth: Arc::new(Truth::new(Bounds::default())), workers: Vec::new() };
        for (number, (name, pause, opening)) in (0..).zip(workers) {
            work.spawn(name, pause.max(pause_min), opening, Prng::new(seed).fork(number));
        }
        work
    }

    fn spawn(&mut self, name: &'static str, pause: Duration, mut opening: Opening, mut prng: Prng) {
        let (truth, steps) = (Arc::clone(&self.truth), Arc::new(AtomicU64::new(0)));
        let stall = Arc::new(Mutex::new(Stall::since(Instant::now())));
        let (counter, gaps) = (Arc::clone(&steps), Arc::clone(&stall));
        let thread = std::thread::spawn(move || {
            let mut step: Option<StepOf> = None;
            while !truth.stop.load(Ordering::SeqCst) {
                let power = seen(&truth.power);
                if power % 2 == 1 {
                    step = None;
                    std::thread::sleep(PAUSE);
                    continue;
                }
                let Some(ready) = &mut step else {
                    match opening() {
                        Ok(opened) => step = Some(opened),
                        Err(error) if power == seen(&truth.power) => return truth.say(format!("{name}: {error}")),
                        Err(_) => {}
                    }
                    continue;
                };
                let result = ready(&truth, &mut prng);
                // Results during a power cut prove nothing, and nothing was acknowledged.
                let went = power != seen(&truth.power);
                match result {
                    Ok(()) => {
                        gaps.lock().on_step(Instant::now());
                        counter.fetch_add(1, Ordering::SeqCst);
                        std::thread::sleep(pause);
                    }
                    Err(_) if went => step = None,
                    Err(Trouble::Failed(error)) => {
                        let full = error.kind() == io::ErrorKind::StorageFull && truth.full.load(Ordering::SeqCst);
                        if !full {
                            return truth.say(format!("{name}: {error}"));
                        }
                        truth.refused.fetch_add(1, Ordering::SeqCst);
                        std::thread::sleep(PAUSE);
                    }
                    Err(Trouble::Wrong(text)) => return truth.say(format!("{name}: {text}")),
                }
            }
        });
        self.workers.push(Worker { name, steps, stall, thread });
    }

    /// Announces that power fails (`true`), or that power and the mounts are back.
    pub fn power_off(&self, off: bool) {
        let before = self.truth.power.fetch_add(1, Ordering::SeqCst);
        assert_eq!(before.is_multiple_of(2), off, "power cuts and restores alternate");
    }

    /// Measures the stalls from now on.
    pub(super) fn forget_stalls(&self) {
        self.workers.iter().for_each(|worker| *worker.stall.lock() = Stall::since(Instant::now()));
    }

    /// Each worker's stall since then.
    pub(super) fn stalls(&self) -> Vec<(&'static str, Duration)> {
        self.workers.iter().map(|worker| (worker.name, worker.stall.lock().until(Instant::now()))).collect()
    }

    /// Sets whether steps may be refused for lack of space.
    pub fn may_be_full(&self, full: bool) {
        self.truth.full.store(full, Ordering::SeqCst);
    }

    /// Waits until no step is refused any more.
    ///
    /// # Errors
    /// When some still are.
    pub fn wait_for_room(&self) -> Result<()> {
        let (mut refused, mut since) = (seen(&self.truth.refused), Instant::now());
        crate::until("refusals to stop", STEP_LIMIT, || {
            let now = seen(&self.truth.refused);
            if now != refused {
                (refused, since) = (now, Instant::now());
            }
            if since.elapsed() < CALM { bail!("{refused} steps were refused") } else { Ok(()) }
        })?;
        self.may_be_full(false);
        Ok(())
    }

    /// Waits until every worker has completed another step.
    ///
    /// # Errors
    /// When a worker is stuck or has found a violation.
    pub fn wait_for_progress(&self) -> Result<()> {
        let before: Vec<u64> = self.workers.iter().map(|worker| seen(&worker.steps)).collect();
        crate::until("every worker to make progress", STEP_LIMIT, || {
            let standing = self.workers.iter().zip(&before).find(|(worker, before)| seen(&worker.steps) == **before);
            match standing {
                Some((worker, before)) if !self.is_wrong() => bail!("{}: no step after {before}", worker.name),
                Some(_) | None => Ok(()),
            }
        })?;
        let found = self.truth.wrong();
        if found.is_empty() { Ok(()) } else { bail!("{}", found.join("\n")) }
    }

    fn is_wrong(&self) -> bool {
        !self.truth.wrong().is_empty()
    }

    /// Stops all workers and waits for them.
    pub fn stop(self) -> Done {
        self.truth.stop.store(true, Ordering::SeqCst);
        let mut steps = Vec::new();
        for worker in self.workers {
            if worker.thread.join().is_err() {
                self.truth.say(format!("{}: panicked", worker.name));
            }
            steps.push((worker.name, seen(&worker.steps)));
        }
        Done { truth: self.truth, steps }
    }
}

impl Done {
    /// The violations that the workers have found.
    pub fn violations(&self) -> Vec<String> {
        self.truth.wrong()
    }

    /// Steps refused for lack of space.
    pub fn refused(&self) -> u64 {
        seen(&self.truth.refused)
    }

    /// Verifies all acknowledged data through a mount with an empty cache. Returns the violations, including those
    /// found during the run.
    pub fn findings(&self, mount: &Path) -> Vec<String> {
        [self.violations(), self.truth.look_for_all(&mount.join("chaos"))].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::ensure;
    use std::os::unix::fs::FileExt;

    /// Runs all workers on a local disk, except the lockers, which do not exclude each other within one process. No
    /// worker finds a violation, the data stays bounded, and reappearing data is detected.
    #[test]
    fn workers_agree_with_a_local_disk_and_keep_within_bounds() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let at = folder.path().join("chaos");
        std::fs::create_dir(&at).expect("made");
        prepare(&at).expect("the first files");
        let bounds = Bounds { appended: 40, soon: 5, late: 30, files: 45 };
        let mut work = Work { truth: Arc::new(Truth::new(bounds)), workers: Vec::new() };
        let of_one_process = workers(&at, &at).into_iter().filter(|(name, ..)| !name.contains("lock"));
        for (number, (name, pause, opening)) in (0..).zip(of_one_process) {
            work.spawn(name, pause, opening, Prng::new(7).fork(number));
        }
        let turned_over = crate::until("some turnover", STEP_LIMIT, || {
            let (cuts, gone) = work.truth.turned_over();
            ensure!(work.is_wrong() || (cuts >= 3 && gone >= 60), "{cuts} cuts, {gone} files gone");
            Ok(())
        });
        let done = work.stop();
        assert_eq!(done.findings(folder.path()).join("\n"), "");
        turned_over.expect("all workers continue");
        let files = std::fs::read_dir(at.join("files")).expect("listed").count();
        let length = std::fs::metadata(at.join("append")).expect("there").len();
        assert!(files <= 47 && length <= 41 * 4096, "{files} files, {length} bytes");

        std::fs::write(at.join("files/1"), "again").expect("written");
        let file = std::fs::OpenOptions::new().write(true).open(at.join("append")).expect("opened");
        file.write_all_at(b"behind", 100 * 4096).expect("written");
        let found = done.findings(folder.path()).join("\n");
        assert!(found.contains("file 1 was removed and is there") && found.contains("is there, though"), "{found}");
    }
}
