//! Threads for jobs that may block on a caller: reading its files in `/proc` or its memory, or waiting for its locks.
//!
//! Such a job may wait for a request that another job has to answer. So a job never queues behind a busy thread: the
//! pool starts a new one. Each job belongs to a request or a recall, which bounds their number.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::time::Duration;

/// A thread ends after this long without a job. By eye: starting one costs about as much as ten jobs.
const IDLE_MAX: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;

struct Queue {
    jobs: VecDeque<Job>,
    /// Threads that wait for a job.
    idle: usize,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { jobs: VecDeque::new(), idle: 0 });
static ARRIVED: Condvar = Condvar::new();

/// Runs `job` on a thread that may block. If no thread can be started, the job runs on the calling thread.
pub(crate) fn run(job: impl FnOnce() + Send + 'static) {
    let mut queue = QUEUE.lock();
    queue.jobs.push_back(Box::new(job));
    let has_thread = queue.idle >= queue.jobs.len();
    drop(queue);
    if has_thread {
        ARRIVED.notify_one();
    } else if let Err(error) = std::thread::Builder::new().name("inspect".into()).spawn(work) {
        tracing::warn!(%error, "cannot start a thread");
        let job = QUEUE.lock().jobs.pop_back();
        if let Some(job) = job {
            job();
        }
    }
}

fn work() {
    while let Some(job) = next_job() {
        job();
    }
}

fn next_job() -> Option<Job> {
    let mut queue = QUEUE.lock();
    queue.idle += 1;
    ARRIVED.wait_while_for(&mut queue, |queue| queue.jobs.is_empty(), IDLE_MAX);
    queue.idle -= 1;
    queue.jobs.pop_front()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Barrier, mpsc};

    #[test]
    fn jobs_that_wait_for_each_other_all_run() {
        const JOBS: usize = 20;
        for _round in 0..3 {
            let (all_running, (done, finished)) = (Arc::new(Barrier::new(JOBS)), mpsc::channel());
            for _ in 0..JOBS {
                let (all_running, done) = (all_running.clone(), done.clone());
                run(move || {
                    all_running.wait();
                    done.send(()).expect("the test listens");
                });
            }
            for _ in 0..JOBS {
                finished.recv_timeout(Duration::from_secs(60)).expect("no job waits for a thread");
            }
        }
    }
}
