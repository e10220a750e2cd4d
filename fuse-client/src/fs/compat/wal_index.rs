//! Below feature level 6, keeps SQLite's WAL index (`*-shm`) open on one host at a time.
//!
//! SQLite's connections coordinate through a shared mapping of that file. Without turns, mappings on two hosts are not coherent, so
//! each host would commit using a stale index and overwrite the other's transactions. The mount gives such a file
//! `holdfast.open=exclusive` when it creates the file. It does the same before it opens an existing one for writing,
//! unless `shared` was set on that file. The metadata service then makes the second host wait, and refuses it with
//! `EBUSY`, for reading too.

use crate::device::Reply;
use crate::errno;
use crate::fs::calls::Calls;
use crate::fs::common::Common;
use crate::volume::Volume;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, HandleId, Reply as Answered};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{NamespaceError, XattrMode};
use holdfast_wire::open::{OPEN_XATTR, OpenRule, WAL_INDEX_XATTR};
use std::sync::Arc;

/// Whether SQLite would use a file of this name as a WAL index.
pub(in crate::fs) fn is_wal_index(name: &FileName) -> bool {
    name.as_bytes().ends_with(b"-shm")
}

/// The call that makes a file exclusive. The file also gets the default wait.
fn make_exclusive(inode: InodeId, mode: XattrMode) -> Call {
    Call::SetXattr {
        inode,
        name: Bytes::from_static(WAL_INDEX_XATTR),
        value: OpenRule::Exclusive.to_string().into(),
        mode,
    }
}

/// Sets the open policy of WAL indexes.
pub(in crate::fs) struct WalIndexes {
    volume: Arc<dyn Volume>,
    calls: Arc<Calls>,
}

impl WalIndexes {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self { volume: common.volume.clone(), calls: common.calls.clone() })
    }

    /// Whether indexes need the policy.
    pub fn are_guarded(&self) -> bool {
        !self.volume.has_feature(Feature::FileTurns)
    }

    /// Makes an index that was just created and opened as `handle` exclusive, then calls `then`.
    pub fn guard_new(&self, reply: Reply, inode: InodeId, handle: HandleId, then: impl FnOnce(Reply) + Send + 'static) {
        let call = make_exclusive(inode, XattrMode::Set);
        if !self.volume.cache_ttl().is_zero() {
            // The volume's only mount need not wait for the commit. A host that arrives before the commit sets the rule
            // itself before it opens the file.
            self.volume.call(call, Box::new(drop));
            return then(reply);
        }
        let volume = self.volume.clone();
        self.calls.ask_all(reply, call, move |reply, result| match result {
            Ok(_) => then(reply),
            Err(error) => {
                volume.release_handle(handle);
                reply.error(errno::of_client(&error));
            }
        });
    }

    /// Makes an existing index exclusive, unless `shared` was set on it; then calls `then`.
    pub fn guard_existing(&self, reply: Reply, inode: InodeId, then: impl FnOnce(Reply) + Send + 'static) {
        let calls = self.calls.clone();
        let call = Call::GetXattr { inode, name: Bytes::from_static(OPEN_XATTR) };
        self.calls.ask(reply, call, move |reply, answered| {
            let is = |rule: OpenRule| matches!(&answered, Answered::Bytes(value) if *value == rule.to_string());
            if is(OpenRule::Exclusive) {
                return then(reply);
            }
            // `single-writer` is not enough, because SQLite opens the index read-only if it cannot write to it.
            let mode = if is(OpenRule::SingleWriter) { XattrMode::Set } else { XattrMode::Create };
            calls.ask_all(reply, make_exclusive(inode, mode), |reply, result| match result {
                Ok(_) | Err(ClientError::Namespace(NamespaceError::Exists)) => then(reply),
                Err(error) => reply.error(errno::of_client(&error)),
            });
        });
    }
}
