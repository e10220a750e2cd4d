//! Cluster-wide advisory locks: `fcntl(2)`, open file description locks and `flock(2)`. The metadata service holds
//! them.
//!
//! The kernel identifies an owner by a number (a process's file table, or an open file), and reports only some unlocks.
//! Closing any descriptor releases the process's byte-range locks, and FLUSH names that owner. An open file's own locks
//! end silently with its last descriptor (RELEASE). So `lockers` records the handle through which each owner locked.
//!
//! Invariants:
//! * A close returns once its locks are released, but waits only briefly for an unreachable cluster, because the caller
//!   may have been killed. The locks are then released as soon as the cluster is reachable.
//! * Any signal ends a wait for a lock, as on a local file system.
//! * A possible lock holder stays in the recovery journal until the release is confirmed. Otherwise the next worker
//!   would never release its locks.

use super::lockers::ALL;
use super::state::unexpected;
use super::waiting::Patience;
use super::{FileSystem, Volume};
use crate::device::{Answer, Reply};
use holdfast_client::{Call, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::lock::{HeldLock, Lock, LockKind, LockSpace};
use rustix::io::Errno;
use std::sync::Arc;

impl<V: Volume> FileSystem<V> {
    pub(super) fn set_lock(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, lock: Lock, wait: bool) {
        let lock = match lock.space {
            // Use the handle as the owner of a `flock`, because handle numbers are never reused.
            LockSpace::Whole => Lock { start: ALL.0, end: ALL.1, owner: handle, ..lock },
            LockSpace::Range => lock,
        };
        if lock.kind.is_some() {
            // Record it before the grant: a caller that is killed while it waits closes its files at once.
            self.lockers.asked(inode, &lock, handle);
        }
        let caller = Some(reply.pid());
        // A request for a shared lock may be a downgrade.
        let may_release = lock.kind != Some(LockKind::Exclusive);
        self.after_releases(inode, caller, may_release, move |fs| fs.request_lock(reply, inode, handle, lock, wait));
    }

    /// Calls `then` once the unlocks of a file's released handles are sent, so that no later request overtakes them.
    /// Mapped pages are written back before those, and also if `then` may release a lock.
    fn after_releases(
        self: &Arc<Self>,
        inode: InodeId,
        caller: Option<u32>,
        may_release: bool,
        then: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) {
        let released = self.lockers.deferred(inode);
        if released.is_empty() && !may_release {
            return then(self);
        }
        self.before_unlock(caller, move |fs| {
            for handle in released.into_iter().filter(|handle| fs.lockers.take_deferred(inode, *handle)) {
                fs.unlock_handle(inode, handle);
            }
            then(fs);
        });
    }

    fn request_lock(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, lock: Lock, wait: bool) {
        let call = Call::SetLock { inode, lock, wait: wait && lock.kind.is_some() };
        let patience = if wait { Patience::None } else { Patience::Long };
        self.ask_within(reply, call, patience, move |fs, reply, answered| match answered {
            Answered::Locked { granted: true } if lock.kind.is_none() => reply.done(),
            Answered::Locked { granted: true } => {
                // Record it again: another thread may have closed a descriptor of the file meanwhile.
                fs.lockers.asked(inode, &lock, handle);
                fs.after_lock(inode, reply.pid(), move || reply.done());
            }
            Answered::Locked { granted: false } => reply.error(Errno::AGAIN),
            _ => unexpected(reply),
        });
    }

    pub(super) fn test_lock(self: &Arc<Self>, reply: Reply, inode: InodeId, lock: Lock) {
        self.after_releases(inode, Some(reply.pid()), false, move |fs| fs.find_conflict(reply, inode, lock));
    }

    fn find_conflict(self: &Arc<Self>, reply: Reply, inode: InodeId, lock: Lock) {
        self.ask(reply, Call::TestLock { inode, lock }, |fs, reply, answered| match answered {
            Answered::Conflict(conflict) => {
                // A pid from another host is meaningless here.
                let here = |held: &HeldLock| Some(held.session) == fs.volume.session();
                let shown = conflict.map(|held| if here(&held) { held } else { HeldLock { pid: 0, ..held } });
                reply.finish(Ok(Answer::Lock(shown)));
            }
            _ => unexpected(reply),
        });
    }

    /// Releases locks, then calls `then`.
    pub(super) fn unlock_then(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        (lock, handles): (Lock, Vec<u64>),
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        let call = Call::SetLock { inode, lock, wait: false };
        self.ask_patiently(reply, call, Patience::Short, move |fs, reply, result| {
            if let Err(error) = result {
                tracing::debug!(%inode, %error, "close returned before its locks were released");
            }
            fs.lockers.note(inode, handles);
            then(fs, reply);
        });
    }

    /// Releases the locks taken through a handle, in the background.
    pub(super) fn unlock_released(self: &Arc<Self>, inode: InodeId, handle: u64) {
        if self.lockers.has_locked_through(inode, handle) {
            self.lockers.defer(inode, handle);
            self.after_releases(inode, None, true, |_| {});
        } else {
            self.lockers.note(inode, [handle]);
        }
    }

    fn unlock_handle(self: &Arc<Self>, inode: InodeId, handle: u64) {
        let locks = self.lockers.released(inode, handle);
        if locks.is_empty() {
            return self.lockers.note(inode, [handle]);
        }
        for lock in locks {
            let fs = self.clone();
            let done = move |result: Result<Answered, _>| {
                if let Err(error) = result {
                    tracing::debug!(%inode, %error, "cannot release the locks of a closed file");
                }
                fs.lockers.note(inode, [handle]);
            };
            self.volume.call(Call::SetLock { inode, lock, wait: false }, Box::new(done));
        }
    }
}
