//! Recognizes the threads that perform echoes.
//!
//! A killed worker's thread stays in its system call until the next worker has answered it. Served as a program's, that
//! call would really remove a file. Hence the invariant: a thread is in the recovery journal before its first call, and
//! stays there until it has exited.

use crate::device::kernel;
use crate::journal::Store;
use holdfast_client::recovery_journal::Key;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Whose request it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    Program,
    Performer,
    /// The performer of an earlier worker.
    Former,
}

pub(super) struct Threads {
    /// 0 until there is a performer.
    current: AtomicU32,
    /// Each as its process and thread id.
    former: Vec<(u32, u32)>,
    /// An earlier worker has had a performer.
    has_predecessor: bool,
    store: Option<Arc<Store>>,
}

impl Threads {
    pub fn new(store: Option<Arc<Store>>) -> Self {
        let recorded = store.as_ref().and_then(|store| store.memory().get(Key::ECHO_THREADS)?.read().ok());
        let mut former: Vec<(u32, u32)> = recorded.unwrap_or_default();
        let has_predecessor = !former.is_empty();
        former.retain(|(process, thread)| kernel::has_thread(*process, *thread));
        Self { current: AtomicU32::new(0), former, has_predecessor, store }
    }

    /// Whether an earlier worker has served the mount with echoes.
    pub fn has_predecessor(&self) -> bool {
        self.has_predecessor
    }

    /// Records this worker's performer.
    pub fn begin(&self, thread: u32) {
        if let Some(store) = &self.store {
            store.put(Key::ECHO_THREADS, &[&self.former[..], &[(std::process::id(), thread)]].concat());
        }
        self.current.store(thread, Ordering::SeqCst);
    }

    pub fn sender(&self, thread: u32) -> Sender {
        // A program may get the id of a thread that has exited.
        let is_former = |former: &(u32, u32)| former.1 == thread && kernel::has_thread(former.0, thread);
        if thread != 0 && thread == self.current.load(Ordering::SeqCst) {
            Sender::Performer
        } else if self.former.iter().any(is_former) {
            Sender::Former
        } else {
            Sender::Program
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_worker_knows_a_performer_that_has_not_exited() {
        let store = Store::new(1 << 20).expect("memory");
        let thread = kernel::this_thread();
        Threads::new(Some(store.clone())).begin(thread);
        Threads::new(Some(store.clone())).begin(u32::MAX >> 1);
        let third = Threads::new(Some(store));
        assert_eq!(
            [thread, u32::MAX >> 1, 0].map(|id| third.sender(id)),
            [Sender::Former, Sender::Program, Sender::Program]
        );
    }
}
