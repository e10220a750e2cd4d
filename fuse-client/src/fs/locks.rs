//! Cluster-wide advisory locks: `fcntl(2)`, open file description locks and `flock(2)`. The metadata service holds
//! them.
//!
//! The kernel identifies an owner by a number (a process's file table, or an open file), and reports only some unlocks.
//! Closing any descriptor releases the process's byte-range locks, and FLUSH names that owner. An open file's own locks
//! end silently with its last descriptor (RELEASE). So `lockers` records the handle through which each owner locked.
//!
//! Invariants:
//! * A close returns once its locks are released, but does not wait out an outage, because the caller
//!   may have been killed. The locks are then released as soon as the cluster is reachable.
//! * Any signal ends a wait for a lock that another owner holds, as on a local file system.
//! * A possible lock holder stays in the recovery journal until the release is confirmed. Otherwise the next worker
//!   would never release its locks.

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::lockers::{FILE_END, Lockers};
use super::mappings::Mappings;
use super::waiting::Patience;
use crate::device::{Answer, Reply};
use crate::journal::Store;
use crate::volume::Volume;
use holdfast_client::recovery_journal::JournalRecords;
use holdfast_client::{Call, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::lock::{HeldLock, Lock, LockKind, LockSpace};
use rustix::io::Errno;
use std::sync::Arc;

/// Takes and releases the locks of this host's programs.
pub(super) struct Locks {
    volume: Arc<dyn Volume>,
    calls: Arc<Calls>,
    mappings: Arc<Mappings>,
    lockers: Lockers,
}

impl Locks {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            calls: common.calls.clone(),
            mappings: Mappings::new(common),
            lockers: Lockers::default(),
        })
    }

    pub fn set(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, lock: Lock, wait: bool) {
        let lock = match lock.space {
            // Use the handle as the owner of a `flock`, because handle numbers are never reused.
            LockSpace::Whole => Lock { start: 0, end: FILE_END, owner: handle, ..lock },
            LockSpace::Range => lock,
        };
        if lock.kind.is_some() {
            // Record it before the grant: a caller that is killed while it waits closes its files at once.
            self.lockers.asked(inode, &lock, handle);
        }
        let caller = Some(reply.pid());
        // A request for a shared lock may be a downgrade.
        let may_release = lock.kind != Some(LockKind::Exclusive);
        let this = self.clone();
        self.after_releases(inode, caller, may_release, move || this.request_lock(reply, inode, handle, lock, wait));
    }

    /// Calls `then` once the unlocks of a file's released handles are sent, so that no later request overtakes them.
    /// Mapped pages are written back before those, and also if `then` may release a lock.
    fn after_releases(
        self: &Arc<Self>,
        inode: InodeId,
        caller: Option<u32>,
        may_release: bool,
        then: impl FnOnce() + Send + 'static,
    ) {
        let released = self.lockers.deferred(inode);
        if released.is_empty() && !may_release {
            return then();
        }
        let this = self.clone();
        self.mappings.before_unlock(caller, move || {
            for handle in released.into_iter().filter(|handle| this.lockers.take_deferred(inode, *handle)) {
                this.unlock_handle(inode, handle);
            }
            then();
        });
    }

    fn request_lock(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, lock: Lock, wait: bool) {
        let wait = wait && lock.kind.is_some();
        let call = Call::SetLock { inode, lock, wait };
        let patience = if wait { Patience::ForLock } else { Patience::Long };
        let this = self.clone();
        self.calls.ask_within(reply, call, patience, move |reply, answered| match answered {
            Answered::Locked { granted: true } if lock.kind.is_none() => reply.done(),
            Answered::Locked { granted: true } => {
                // Record it again: another thread may have closed a descriptor of the file meanwhile.
                this.lockers.asked(inode, &lock, handle);
                this.mappings.after_lock(inode, reply.pid(), move || reply.done());
            }
            Answered::Locked { granted: false } => reply.error(Errno::AGAIN),
            _ => unexpected(reply),
        });
    }

    pub fn test(self: &Arc<Self>, reply: Reply, inode: InodeId, lock: Lock) {
        let this = self.clone();
        self.after_releases(inode, Some(reply.pid()), false, move || this.find_conflict(reply, inode, lock));
    }

    fn find_conflict(self: &Arc<Self>, reply: Reply, inode: InodeId, lock: Lock) {
        let this = self.clone();
        self.calls.ask(reply, Call::TestLock { inode, lock }, move |reply, answered| match answered {
            Answered::Conflict(conflict) => {
                // A pid from another host is meaningless here.
                let here = |held: &HeldLock| Some(held.session) == this.volume.session();
                let shown = conflict.map(|held| if here(&held) { held } else { HeldLock { pid: 0, ..held } });
                reply.finish(Ok(Answer::Lock(shown)));
            }
            _ => unexpected(reply),
        });
    }

    /// Releases the byte-range locks of a process that closes a descriptor, then calls `then`.
    pub fn unlock_closed(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        owner: u64,
        then: impl FnOnce(Reply) + Send + 'static,
    ) {
        let Some((lock, handles)) = self.lockers.closed(inode, owner) else { return then(reply) };
        let call = Call::SetLock { inode, lock, wait: false };
        let this = self.clone();
        self.calls.ask_all_within(reply, call, Patience::UnlessStuck, move |reply, result| {
            if let Err(error) = result {
                tracing::debug!(%inode, %error, "close returned before its locks were released");
            }
            this.lockers.note(inode, handles);
            then(reply);
        });
    }

    /// Releases the locks taken through a handle, in the background.
    pub fn unlock_released(self: &Arc<Self>, inode: InodeId, handle: u64) {
        if self.lockers.has_locked_through(inode, handle) {
            self.lockers.defer(inode, handle);
            self.after_releases(inode, None, true, || {});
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
            let this = self.clone();
            let done = move |result: Result<Answered, _>| {
                if let Err(error) = result {
                    tracing::debug!(%inode, %error, "cannot release the locks of a closed file");
                }
                this.lockers.note(inode, [handle]);
            };
            self.volume.call(Call::SetLock { inode, lock, wait: false }, Box::new(done));
        }
    }

    /// Starts recording lock owners in the recovery journal.
    pub fn remember(&self, store: Arc<Store>) {
        self.lockers.remember(store);
    }

    /// Restores the owners that the previous worker recorded.
    pub fn restore(&self, memory: &JournalRecords) {
        self.lockers.restore(memory);
    }

    /// Releases the restored locks whose handles are no longer open. The kernel sends RELEASE only once, and the
    /// previous worker may have died before it released them.
    pub fn unlock_orphans(self: &Arc<Self>, is_open: impl Fn(u64) -> bool) {
        for (inode, handle) in self.lockers.handles() {
            if !is_open(handle) {
                self.unlock_released(inode, handle);
            }
        }
    }
}
