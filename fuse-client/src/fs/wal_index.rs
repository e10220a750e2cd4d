//! Keeps SQLite's WAL index (`*-shm`) open on one host at a time.
//!
//! SQLite's connections coordinate through a shared mapping of that file. Mappings on two hosts are not coherent, so
//! each host would commit using a stale index and overwrite the other's transactions. The mount gives such a file
//! `holdfast.open=exclusive` when it creates the file. It does the same before it opens an existing one for writing,
//! unless `shared` was set on that file. The metadata service then refuses the second host with `EBUSY`, for reading
//! too.

use super::{FileSystem, Volume};
use crate::device::Reply;
use crate::errno;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{NamespaceError, XattrMode};
use holdfast_wire::open::{OPEN_XATTR, OpenRule};
use std::sync::Arc;

/// The call that makes a file exclusive.
fn make_exclusive(inode: InodeId, mode: XattrMode) -> Call {
    let value = OpenRule::Exclusive.to_string().into();
    Call::SetXattr { inode, name: Bytes::from_static(OPEN_XATTR), value, mode }
}

impl<V: Volume> FileSystem<V> {
    /// Makes an index that was just created and opened as `handle` exclusive, then calls `then`.
    pub(super) fn guard_new_wal_index(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        handle: HandleId,
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        let call = make_exclusive(inode, XattrMode::Set);
        if !self.volume.cache_ttl().is_zero() {
            // The volume's only mount need not wait for the commit. A host that arrives before the commit sets the rule
            // itself before it opens the file.
            self.volume.call(call, Box::new(drop));
            return then(self, reply);
        }
        self.ask_all(reply, call, move |fs, reply, result| match result {
            Ok(_) => then(fs, reply),
            Err(error) => {
                fs.release_handle(handle);
                reply.error(errno::of_client(&error));
            }
        });
    }

    /// Makes an existing index exclusive, unless `shared` was set on it; then calls `then`.
    pub(super) fn guard_wal_index(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        self.ask(reply, Call::GetXattr { inode, name: Bytes::from_static(OPEN_XATTR) }, move |fs, reply, answered| {
            let is = |rule: OpenRule| matches!(&answered, Answered::Bytes(value) if *value == rule.to_string());
            if is(OpenRule::Exclusive) {
                return then(fs, reply);
            }
            // `single-writer` is not enough, because SQLite opens the index read-only if it cannot write to it.
            let mode = if is(OpenRule::SingleWriter) { XattrMode::Set } else { XattrMode::Create };
            fs.ask_all(reply, make_exclusive(inode, mode), |fs, reply, result| match result {
                Ok(_) | Err(ClientError::Namespace(NamespaceError::Exists)) => then(fs, reply),
                Err(error) => reply.error(errno::of_client(&error)),
            });
        });
    }
}
