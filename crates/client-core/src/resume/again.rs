//! Calls that are made again, of requests that an earlier life had begun: they get the answers that the first ones got.

use super::Past;
use crate::call::{Call, CallId, Durability, OpenMode, Reply};
use crate::core::ClientCore;
use crate::error::ClientError;
use crate::file::{Change, Waiter};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Outcome, SetAttributes};

impl ClientCore {
    /// Answers a call as it was answered before, if it was.
    pub(crate) fn answered_before(&mut self, id: CallId, call: &Call) -> bool {
        let some = |past: &&mut Box<Past>| !past.answers.is_empty() || !past.failed.is_empty();
        let Some(past) = self.past.as_mut().filter(some) else { return false };
        let Some(origin) = self.notes.origins.get(&id) else { return false };
        if let Some(lost) = past.failed.remove(origin) {
            self.complete(id, Err(lost.into()));
            return true;
        }
        let Some((at, result)) = past.answers.remove(origin) else { return false };
        self.control.answered_at = at;
        let result = result.map_err(ClientError::Namespace);
        match call {
            Call::Create { open: Some(_), .. } | Call::CreateUnnamed { .. } => {
                let inode = result.as_ref().ok().and_then(|outcome| match outcome {
                    Outcome::Created { attributes, .. } => Some(attributes.inode),
                    _ => None,
                });
                self.created(id, call.clone(), 0, result);
                if let Some(file) = inode.and_then(|inode| self.files.get_mut(&inode)) {
                    (file.refresh, file.unverified) = (true, true);
                }
            }
            Call::Unlink { .. } | Call::RemoveDirectory { .. } | Call::Rename { .. } => self.removed(id, None, result),
            Call::SetAcl { .. } | Call::Zero { .. } => self.complete(id, result.map(|_| Reply::Done)),
            _ => {
                if let Call::SetAttributes { inode, set } = call
                    && set.mode.is_some()
                    && result.is_ok()
                    && let Some(file) = self.files.get_mut(inode)
                {
                    // As when it was answered for the first time: what was written before took the bits of the old mode.
                    file.clear_set_ids = false;
                }
                self.call_answered(id, result);
            }
        }
        true
    }

    /// A range that is zeros already, or will be when its file can be used, has its length and time yet to come.
    pub(crate) fn zeroed_before(&mut self, id: CallId, inode: InodeId) -> bool {
        let Some(past) = self.past.as_mut().filter(|past| !past.zeroed.is_empty()) else { return false };
        let Some((request, _)) = self.notes.origins.get(&id) else { return false };
        let Some(size) = past.zeroed.remove(request) else { return false };
        let data_only = !self.write_through(inode);
        let Some(file) = self.files.get_mut(&inode) else { return false };
        match size {
            Some(_) => {
                let set = SetAttributes { size, ..SetAttributes::default() };
                file.changes.push_back(Change::Set { id, set, quiet: true });
            }
            None => {
                let target = file.number_next - 1;
                file.await_sync(target, data_only, Waiter::Call(id, Reply::Done));
            }
        }
        self.touched.insert(inode);
        true
    }

    /// A write whose bytes are here already waits until they are as safe as its caller wants them.
    pub(crate) fn wrote_before(&mut self, id: CallId, inode: InodeId, mode: OpenMode) -> bool {
        let Some(past) = self.past.as_mut().filter(|past| !past.wrote.is_empty()) else { return false };
        let Some((request, _)) = self.notes.origins.get(&id) else { return false };
        let Some((offset, length)) = past.wrote.remove(request) else { return false };
        let reply = Reply::Written { offset, length };
        let through = self.write_through(inode);
        // Whether an exclusive mount had known of room for it is not on record.
        let waits = through || mode.durable != Durability::Buffered || self.config.client.exclusive;
        let Some(file) = self.files.get_mut(&inode).filter(|_| waits) else {
            self.complete(id, Ok(reply));
            return true;
        };
        let data_only = !through && mode.durable == Durability::Data;
        let target = file.number_next - 1;
        file.await_sync(target, data_only, Waiter::Call(id, reply));
        self.touched.insert(inode);
        true
    }
}
