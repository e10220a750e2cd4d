//! Guards ([`holdfast_wire::guard`]): sets and clears them.
//!
//! Invariants:
//! * Only an opener has a guard, because the guard is stored in its row.
//! * At most one session uses a file as shared memory.

use super::{Op, obstacles};
use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::{mark, taking};
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::guard::{GUARDED_RANGES_MAX, Guard, Intent};
use holdfast_wire::lock::Lock;
use holdfast_wire::namespace::{FileKind, NamespaceError, Outcome};
use holdfast_wire::open::Access;

impl Op<'_, '_> {
    /// Sets or clears the session's guard. See [`holdfast_wire::namespace::Mutation::Guard`].
    pub(super) fn guard(&mut self, inode: InodeId, guard: Option<&Guard>, is_running: bool) -> Applied<Outcome> {
        if let Some(guard) = guard {
            let is_too_long = matches!(guard, Guard::Pages(ranges) if ranges.len() > GUARDED_RANGES_MAX);
            if self.inode(inode)?.kind != FileKind::File || is_too_long {
                return Err(NamespaceError::Invalid.into());
            }
            if let Some(holder) = self.in_the_way_of_guard(inode, guard, is_running)? {
                return Ok(Outcome::OpenElsewhere { inode, holder });
            }
            self.add_opener(inode, Access::Read)?;
        }
        let key = mark::opened(self.session, self.volume, inode);
        if let Some(value) = self.txn.get_raw(&key)? {
            self.txn.put_raw(key, mark::with_guard(&value, guard));
        }
        Ok(Outcome::Done)
    }

    /// See [`holdfast_wire::namespace::Mutation::HonorPageGuards`].
    pub(super) fn honor_page_guards(&mut self) -> Outcome {
        self.txn.put_raw(taking::honors_page_guards(self.session), bytes::Bytes::new());
        Outcome::Done
    }

    fn in_the_way_of_guard(&self, inode: InodeId, guard: &Guard, is_running: bool) -> Applied<Option<SessionId>> {
        let intent = match guard {
            Guard::Program if is_running => None,
            Guard::Pages(_) | Guard::Overwrites => None,
            Guard::Program => Some(Intent::Execute),
            // Exactly the other sessions' shared memory conflicts with both.
            Guard::SharedMemory => Some(Intent::Lock),
        };
        if let Some(intent) = intent
            && let Some((holder, _)) = obstacles(self.txn, self.volume, inode, self.session, intent)?.first()
        {
            return Ok(Some(*holder));
        }
        self.leased_elsewhere(inode)
    }

    /// Refuses a lock on a file that another session uses as shared memory, unless it only serves to read the file.
    pub(super) fn may_lock(&self, inode: InodeId, lock: &Lock) -> Applied<()> {
        if lock.shares_whole_file() && Revision::ReaderLocks.holds_at(self.txn.level()?) && !self.is_writer(inode)? {
            return Ok(());
        }
        if !Revision::Guards.holds_at(self.txn.level()?)
            || obstacles(self.txn, self.volume, inode, self.session, Intent::Lock)?.is_empty()
        {
            return Ok(());
        }
        Err(NamespaceError::Busy.into())
    }

    fn is_writer(&self, inode: InodeId) -> Applied<bool> {
        let key = mark::opener(self.volume, inode, self.session);
        Ok(self.txn.get_raw(&key)?.is_some_and(|value| mark::held(&key, &value).1 == Access::Write))
    }
}
