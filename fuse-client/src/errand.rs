//! A notification to the kernel that may wait for one of the mount's own replies, and whether it is waiting now.
//!
//! The mount often holds the very request that has locked an inode or a page. It then needs to know that the notification
//! has come as far as that lock, which only the state of the notifying thread shows.

use crate::pool;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How often a waiting thread looks at an errand. By eye: a few times the time of a system call and a thread switch.
pub(crate) const POLL: Duration = Duration::from_micros(100);
/// Without `/proc`, an errand that takes longer counts as blocked. An estimate that covers two periods of a throttled
/// control group.
const RUN_TIME_MAX: Duration = Duration::from_millis(250);

thread_local! {
    static OWN_STAT: Option<Arc<File>> = File::open("/proc/thread-self/stat").ok().map(Arc::new);
}

/// How far an errand is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Running,
    /// It sleeps uninterruptibly, as on a lock of the kernel.
    Blocked,
    Done,
}

struct Shared {
    /// The `stat` file of its thread, once that has begun.
    stat: OnceLock<Option<Arc<File>>>,
    began: Instant,
    is_done: AtomicBool,
}

/// A job on some thread. Dropping this does not end it.
#[derive(Clone)]
pub(crate) struct Errand(Arc<Shared>);

impl Errand {
    /// An errand that counts as running until [`Self::run`] is done.
    pub fn new() -> Self {
        Self(Arc::new(Shared { stat: OnceLock::new(), began: Instant::now(), is_done: AtomicBool::new(false) }))
    }

    /// The system call that a thread of this process is making. It counts as done after [`Self::finish`].
    pub fn of_thread(thread: u32) -> Self {
        let errand = Self::new();
        errand.follow(thread);
        errand
    }

    /// Makes a new errand stand for such a call.
    pub fn follow(&self, thread: u32) {
        self.0.stat.get_or_init(|| File::open(format!("/proc/self/task/{thread}/stat")).ok().map(Arc::new));
    }

    /// Does its job on this thread.
    pub fn run(&self, job: impl FnOnce()) {
        self.0.stat.get_or_init(|| OWN_STAT.with(Clone::clone));
        job();
        self.finish();
    }

    pub fn finish(&self) {
        self.0.is_done.store(true, Ordering::SeqCst);
    }

    /// Starts `job` on a thread of the pool, which calls `then` once the errand counts as done.
    pub fn start(job: impl FnOnce() + Send + 'static, then: impl FnOnce() + Send + 'static) -> Self {
        let errand = Self::new();
        let running = errand.clone();
        pool::run(move || {
            running.run(job);
            then();
        });
        errand
    }

    pub fn is_done(&self) -> bool {
        self.0.is_done.load(Ordering::SeqCst)
    }

    pub fn progress(&self) -> Progress {
        let is_blocked = match self.0.stat.get() {
            None => false,
            Some(stat) => stat.as_deref().and_then(sleeps).unwrap_or_else(|| self.0.began.elapsed() > RUN_TIME_MAX),
        };
        // This comes second, because the thread may have gone on to another job.
        match (self.is_done(), is_blocked) {
            (true, _) => Progress::Done,
            (false, true) => Progress::Blocked,
            (false, false) => Progress::Running,
        }
    }

    /// Blocks until it is done or blocked.
    pub fn await_rest(&self) {
        while self.progress() == Progress::Running {
            std::thread::sleep(POLL);
        }
    }
}

/// Whether a thread sleeps uninterruptibly. Its state follows its name, which is in parentheses (proc_pid_stat(5)).
fn sleeps(stat: &File) -> Option<bool> {
    let mut start = [0; 64];
    let length = stat.read_at(&mut start, 0).ok()?;
    let name_end = start[..length].iter().rposition(|byte| *byte == b')')?;
    Some(*start.get(name_end + 2)? == b'D')
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn a_thread_that_waits_in_user_space_is_not_blocked() {
        let ((go, start), (done, finished)) = (mpsc::channel::<()>(), mpsc::channel());
        let errand = Errand::start(move || _ = start.recv(), move || done.send(()).unwrap());
        while errand.0.stat.get().is_none() {
            std::thread::yield_now();
        }
        assert!(sleeps(errand.0.stat.get().unwrap().as_ref().unwrap()).is_some());
        assert!(!errand.is_done());
        drop(go);
        finished.recv().unwrap();
        assert_eq!(errand.progress(), Progress::Done);
    }
}
