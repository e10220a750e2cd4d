//! Gives recursive watchers the time to watch a new directory, before the changes in it are repeated.
//!
//! A batch has lost the pauses between its changes. A watcher also takes longer than on the writer's host, because its
//! first requests recall the writer's lease. So the echoes wait until programs have stopped asking about the directory.

use crate::cache::Place;
use crate::device::{Operation, Reply};
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time that a watcher gets for its first request, and for each further one.
const QUIET: Duration = Duration::from_millis(25);
/// A directory is new for this long. That leaves most of the 2 s in which events must arrive.
const LIFETIME: Duration = Duration::from_millis(500);
/// The most directories, because each request searches them.
const DIRECTORIES_MAX: usize = 64;

struct Newcomer {
    directory: InodeId,
    place: Place,
    created: Instant,
    /// When it was created, or a request about it was answered.
    used: Instant,
    unanswered: u32,
}

/// The directories that echoes have just created, oldest first.
#[derive(Clone, Default)]
pub(super) struct Newcomers(Arc<Mutex<VecDeque<Newcomer>>>);

impl Newcomers {
    /// Call this before the echo.
    pub fn add(&self, directory: InodeId, place: Place) {
        let (mut all, now) = (self.0.lock(), Instant::now());
        all.retain(|new| new.directory != directory && now - new.created < LIFETIME);
        if all.len() == DIRECTORIES_MAX {
            all.pop_front();
        }
        all.push_back(Newcomer { directory, place, created: now, used: now, unanswered: 0 });
    }

    /// The echo has raised its event.
    pub fn announce(&self, directory: InodeId) {
        self.change(directory, |new| new.used = Instant::now());
    }

    /// Whether a program may be about to watch a directory.
    pub fn is_expected(&self, directory: InodeId) -> bool {
        let is_used = |new: &Newcomer| new.unanswered > 0 || new.used.elapsed() < QUIET;
        self.0.lock().iter().any(|new| new.directory == directory && new.created.elapsed() < LIFETIME && is_used(new))
    }

    /// The echoes wait only once for a directory.
    pub fn remove(&self, directory: InodeId) {
        self.0.lock().retain(|new| new.directory != directory);
    }

    /// The reply with which the file system must answer a program's request about an inode.
    pub fn observe(&self, inode: InodeId, operation: &Operation<'_>, reply: Reply) -> Reply {
        let is_looked_up = |place: &Place| {
            place.parent == inode && matches!(operation, Operation::Lookup { name } if *name == place.name.as_bytes())
        };
        let mut all = self.0.lock();
        let Some(new) = all.iter_mut().find(|new| new.directory == inode || is_looked_up(&new.place)) else {
            return reply;
        };
        new.unanswered += 1;
        let (this, directory) = (self.clone(), new.directory);
        reply.intercepted_by(move |reply, result| {
            this.change(directory, |new| {
                new.unanswered = new.unanswered.saturating_sub(1);
                new.used = Instant::now();
            });
            reply.finish(result);
        })
    }

    fn change(&self, directory: InodeId, change: impl FnOnce(&mut Newcomer)) {
        if let Some(new) = self.0.lock().iter_mut().find(|new| new.directory == directory) {
            change(new);
        }
    }
}
