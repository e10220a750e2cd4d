//! Starts serving threads on demand, and ends those that have had nothing to do.
//!
//! ```text
//! start ──▶ reading ──a request──▶ serving ──enough others read──▶ resting ──not called──▶ ended
//!              ▲                      │                               │
//!              └──────────────────────┴────────no other reads─────────┘
//! ```
//! A read of `/dev/fuse` has no timeout, so a spare thread must wait elsewhere. At most [`READERS`] threads read at a
//! time, and an idle mount is left with just those.

use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// With two, the inline replies of two busy applications do not wait for each other.
pub const READERS: usize = 2;
/// More threads would only wait for the client core's lock.
pub const THREADS_MAX: usize = 8;
/// How long a spare thread stays. Starting one takes under a millisecond.
const REST: Duration = Duration::from_secs(1);

/// The most serving threads on this host. The other half of its processors is left to the callers and the network.
pub fn threads_for_host() -> usize {
    (std::thread::available_parallelism().map_or(1, usize::from) / 2).clamp(READERS, THREADS_MAX)
}

/// The serving threads of one mount.
pub(super) struct Crew {
    work: Box<dyn Fn(&Member) + Send + Sync>,
    threads_max: usize,
    state: Mutex<State>,
    called: Condvar,
    ended: Condvar,
}

#[derive(Default)]
struct State {
    /// The numbers of the running threads.
    running: BTreeSet<usize>,
    reading: usize,
}

/// One thread's place in the crew. No other thread has its number until it is dropped.
pub(super) struct Member {
    crew: Arc<Crew>,
    number: usize,
}

impl Crew {
    /// Starts the first threads. Each thread runs `work` once.
    pub fn start(threads_max: usize, work: impl Fn(&Member) + Send + Sync + 'static) -> io::Result<Arc<Self>> {
        let state = Mutex::new(State { running: (0..READERS).collect(), reading: 0 });
        let crew =
            Arc::new(Self { work: Box::new(work), threads_max, state, called: Condvar::new(), ended: Condvar::new() });
        (0..READERS).try_for_each(|number| crew.spawn(number))?;
        Ok(crew)
    }

    fn spawn(self: &Arc<Self>, number: usize) -> io::Result<()> {
        let member = Member { crew: self.clone(), number };
        std::thread::Builder::new().name(format!("fuse-{number}")).spawn(move || (member.crew.work)(&member)).map(drop)
    }

    /// Waits until all threads have ended.
    pub fn join(&self) {
        self.ended.wait_while(&mut self.state.lock(), |state| !state.running.is_empty());
    }
}

impl std::fmt::Debug for Crew {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Crew").field("threads_max", &self.threads_max).finish_non_exhaustive()
    }
}

impl Member {
    pub fn number(&self) -> usize {
        self.number
    }

    /// Waits until this thread may read. Returns false if it is not needed, and must end.
    pub fn begin_read(&self) -> bool {
        let mut state = self.crew.state.lock();
        self.crew.called.wait_while_for(&mut state, |state| state.reading >= READERS, REST);
        let may_read = state.reading < READERS;
        state.reading += usize::from(may_read);
        may_read
    }

    /// Ends a read that has brought a request. If no reader is left, calls a resting thread or starts a new one.
    pub fn begin_serving(&self) {
        let crew = &self.crew;
        let mut state = crew.state.lock();
        state.reading -= 1;
        if state.reading > 0 || crew.called.notify_one() {
            return;
        }
        let Some(number) = (0..crew.threads_max).find(|number| !state.running.contains(number)) else { return };
        state.running.insert(number);
        drop(state);
        if let Err(error) = crew.spawn(number) {
            tracing::debug!(%error, "cannot start another serving thread");
        }
    }

    /// Ends a read that has found the mount gone, and lets the resting threads find that too.
    pub fn stop(&self) {
        self.crew.state.lock().reading -= 1;
        self.crew.called.notify_all();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.crew.state.lock().running.remove(&self.number);
        self.crew.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::RwLock;
    use std::sync::mpsc::channel;

    /// Only a failing test waits this long.
    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn threads_start_up_to_the_limit_while_all_are_busy_and_two_stay() {
        let (kernel, requests) = channel::<()>();
        let (serves, served) = channel();
        let requests = Mutex::new(requests);
        let lock = Arc::new(RwLock::new(()));
        let closed = lock.write();
        let awaited = lock.clone();
        let work = move |member: &Member| {
            while member.begin_read() {
                if requests.lock().recv().is_err() {
                    return member.stop();
                }
                member.begin_serving();
                serves.send(member.number()).expect("the test listens");
                drop(awaited.read());
            }
        };
        let crew = Crew::start(6, work).expect("threads");
        assert_eq!(crew.state.lock().running.len(), READERS);
        (0..20).for_each(|_| kernel.send(()).expect("the threads listen"));
        let busy: BTreeSet<usize> = (0..6).map(|_| served.recv_timeout(LIMIT).expect("a further thread")).collect();
        assert_eq!((busy.len(), crew.state.lock().running.len()), (6, 6));
        drop(closed);
        assert!((6..20).all(|_| served.recv_timeout(LIMIT).is_ok()));
        let mut state = crew.state.lock();
        crew.ended.wait_while_for(&mut state, |state| state.running.len() > READERS, LIMIT);
        assert_eq!(state.running.len(), READERS);
        drop((state, kernel));
        crew.join();
    }
}
