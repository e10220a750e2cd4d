//! Invalidates the kernel's caches when another host needs the volume or a file.
//!
//! Invariants:
//! * Invalidation runs on threads that serve no requests. Invalidating an inode may wait for a read that we have yet to
//!   answer, and invalidating a name may wait for a mutation that holds the directory's lock.
//! * [`Invalidator::run`] returns once the kernel caches none of its arguments. It may wait for a directory's lock,
//!   because the metadata service never queues the mutation that holds it behind a recall. No name outlives
//!   [`TIMEOUT_MAX`], which bounds that wait.
//! * Names are expired, never dropped. Dropping one (`FUSE_NOTIFY_INC_EPOCH`, or a plain invalidation) unmounts
//!   everything on or below it, in every namespace. A kernel that cannot expire names gets short timeouts, and the
//!   invalidation waits until they have passed.

use crate::device::KernelCache;
use holdfast_types::InodeId;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The longest cache timeout given to the kernel, regardless of the lease. It bounds staleness if the worker stops.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The name timeout on a kernel that cannot expire names. A second host's mount waits this long.
pub(crate) const UNEXPIRABLE_NAME_TIMEOUT: Duration = Duration::from_secs(1);
/// The kernel starts a timeout only when the caller wakes up with the reply, and counts in ticks. An estimate.
pub(crate) const TIMEOUT_MARGIN: Duration = Duration::from_millis(500);
/// More than one, so that a blocked job does not hold up the rest.
const THREADS: usize = 4;

/// A name within a directory.
pub type Name = (InodeId, Box<[u8]>);

type Job = Box<dyn FnOnce(&dyn KernelCache) + Send>;

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    closed: bool,
}

/// Counts the unfinished jobs of one invalidation.
struct Batch {
    left: Mutex<usize>,
    changed: Condvar,
}

struct Work {
    queue: Mutex<Queue>,
    arrived: Condvar,
    kernel: Box<dyn KernelCache>,
}

/// The invalidation threads. Dropping this stops them once the queued jobs are done.
pub struct Invalidator(Arc<Work>);

impl Invalidator {
    /// Starts the threads.
    ///
    /// # Errors
    /// When a thread cannot be started.
    pub fn new(kernel: impl KernelCache) -> std::io::Result<Self> {
        let work = Arc::new(Work { queue: Mutex::default(), arrived: Condvar::new(), kernel: Box::new(kernel) });
        let invalidator = Self(work.clone());
        for index in 0..THREADS {
            let work = work.clone();
            std::thread::Builder::new().name(format!("inval-{index}")).spawn(move || work_on(&work))?;
        }
        Ok(invalidator)
    }

    /// Invalidates these inodes' attributes and pages, and these names. Dirty mapped pages are written first. Blocks.
    pub fn run(&self, inodes: Vec<InodeId>, names: Vec<Name>) {
        let batch = Arc::new(Batch { left: Mutex::new(inodes.len()), changed: Condvar::new() });
        for inode in inodes {
            let batch = batch.clone();
            self.start(move |kernel| {
                kernel.forget_inode(inode);
                batch.finished_one();
            });
        }
        if !names.is_empty() {
            self.expire(names);
        }
        batch.wait();
    }

    /// Returns when the names have expired, at the latest by their own timeouts.
    fn expire(&self, names: Vec<Name>) {
        if !self.0.kernel.expires_names() {
            return std::thread::sleep(UNEXPIRABLE_NAME_TIMEOUT + TIMEOUT_MARGIN);
        }
        let limit = TIMEOUT_MAX + TIMEOUT_MARGIN;
        let run_out = Instant::now() + limit;
        let work = self.0.clone();
        let (done, finished) = mpsc::channel::<()>();
        // Use a separate thread: a rename holds its directory's lock while it waits for a write, and that write may
        // need one of the shared threads.
        let thread = std::thread::Builder::new().name("inval-names".into()).spawn(move || {
            for (parent, name) in names.iter().take_while(|_| Instant::now() < run_out) {
                work.kernel.forget_name(*parent, name);
            }
            drop(done);
        });
        match thread {
            Ok(_) => _ = finished.recv_timeout(limit),
            Err(_) => std::thread::sleep(limit),
        }
    }

    /// The kernel's cache, for invalidations that do not block.
    pub(crate) fn kernel(&self) -> &dyn KernelCache {
        &*self.0.kernel
    }

    /// Queues a job that may block in the kernel.
    pub(crate) fn start(&self, job: impl FnOnce(&dyn KernelCache) + Send + 'static) {
        self.0.queue.lock().jobs.push_back(Box::new(job));
        self.0.arrived.notify_one();
    }
}

impl Drop for Invalidator {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.arrived.notify_all();
    }
}

impl Batch {
    fn finished_one(&self) {
        *self.left.lock() -= 1;
        self.changed.notify_all();
    }

    fn wait(&self) {
        self.changed.wait_while(&mut self.left.lock(), |left| *left > 0);
    }
}

fn work_on(work: &Work) {
    loop {
        let mut queue = work.queue.lock();
        let job = loop {
            if let Some(job) = queue.jobs.pop_front() {
                break job;
            }
            if queue.closed {
                return;
            }
            work.arrived.wait(&mut queue);
        };
        drop(queue);
        job(&*work.kernel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Kernel {
        forgotten: mpsc::Sender<String>,
        /// Invalidating a name in this directory blocks until the channel receives a message or closes.
        locked: (InodeId, Mutex<mpsc::Receiver<()>>),
        expires: bool,
    }

    impl KernelCache for Kernel {
        fn forget_inode(&self, inode: InodeId) {
            let _ = self.forgotten.send(format!("{inode}"));
        }

        fn forget_attributes(&self, inode: InodeId) -> bool {
            self.forgotten.send(format!("attributes of {inode}")).is_ok()
        }

        fn forget_name(&self, parent: InodeId, name: &[u8]) {
            if parent == self.locked.0 {
                let _ = self.locked.1.lock().recv();
            }
            let _ = self.forgotten.send(format!("{parent}/{}", name.escape_ascii()));
        }

        fn expires_names(&self) -> bool {
            self.expires
        }
    }

    fn kernel(expires: bool) -> (Invalidator, mpsc::Receiver<String>, mpsc::Sender<()>) {
        let (forgotten, seen) = mpsc::channel();
        let (unlock, locked) = mpsc::channel();
        let kernel = Kernel { forgotten, locked: (InodeId(5), Mutex::new(locked)), expires };
        (Invalidator::new(kernel).expect("threads start"), seen, unlock)
    }

    #[test]
    fn everything_is_invalidated_when_run_returns() {
        let (invalidator, seen, _unlock) = kernel(true);
        let inodes: Vec<_> = (10..200).map(InodeId).collect();
        let names = (0..100u8).map(|n| (InodeId::ROOT, Box::from([n + 128].as_slice()))).collect();
        invalidator.run(inodes, names);
        assert_eq!(seen.try_iter().count(), 290);
    }

    #[test]
    fn a_locked_directory_blocks_no_other_invalidation() {
        let (invalidator, seen, unlock) = kernel(true);
        let names = vec![(InodeId(5), Box::from(*b"x")); THREADS];
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| invalidator.run(vec![InodeId(7)], names));
            assert_eq!(seen.recv().expect("inodes do not wait for it"), "ino7");
            invalidator.start(|kernel| kernel.forget_inode(InodeId(8)));
            assert_eq!(seen.recv().expect("nor do later jobs"), "ino8");
            assert!(!waits.is_finished());
            drop(unlock);
        });
        assert_eq!(seen.try_iter().collect::<Vec<_>>(), ["ino5/x"; THREADS]);
    }

    #[test]
    fn names_that_cannot_be_expired_are_left_to_time_out() {
        let (invalidator, seen, _unlock) = kernel(false);
        let begun = Instant::now();
        invalidator.run(vec![InodeId(7)], vec![(InodeId::ROOT, Box::from(*b"x"))]);
        assert!(begun.elapsed() > UNEXPIRABLE_NAME_TIMEOUT);
        assert_eq!(seen.try_iter().collect::<Vec<_>>(), ["ino7"]);
    }
}
