//! Finds the inodes that file handles name, for `open_by_handle_at(2)` and the kernel's NFS server.
//!
//! If the kernel does not have a handle's inode, it looks up `.` in it (`fuse_get_dentry`), and compares the generation
//! (see `crate::generations`). It then connects a directory to the root: it looks up `..`, searches that directory's
//! listing for the name, looks the name up, and goes on with the parent (`reconnect_path`).
//!
//! Invariants:
//! * Both replies count as lookups, and give the kernel no name.
//! * `..` never leads out of the mounted directory.
//! * An inode without a name is stale, even while another host has it open.

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::replies::Replies;
use super::view::MountView;
use crate::cache::{Asked, Cache};
use crate::device::{Answer, Reply};
use crate::{errno, pool};
use holdfast_client::{Call, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, FileKind};
use rustix::io::Errno;
use std::sync::Arc;

/// Serves the lookups of `.` and `..`. No path walk sends them.
pub(super) struct Exports {
    view: Arc<MountView>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    replies: Arc<Replies>,
}

impl Exports {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            view: common.view.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            replies: Replies::new(common),
        })
    }

    /// Looks up `.` in an inode of any type. The number comes from a handle, so it can be anything.
    pub fn find(self: &Arc<Self>, reply: Reply, inode: InodeId) {
        // The kernel always has the mounted directory as node 1, so this handle is from another mount.
        if inode == self.view.get().root {
            return reply.error(Errno::STALE);
        }
        let this = self.clone();
        self.with_attributes(reply, inode, move |reply, attributes| this.answer(reply, attributes));
    }

    /// Looks up `..` in a directory.
    pub fn find_parent(self: &Arc<Self>, reply: Reply, directory: InodeId) {
        let this = self.clone();
        self.with_attributes(reply, directory, move |reply, Attributes { kind, parent, .. }| {
            if kind != FileKind::Directory {
                return reply.error(Errno::NOTDIR);
            }
            let parent = if directory == this.view.get().root { directory } else { parent };
            this.answer_if_mounted(reply, parent, parent);
        });
    }

    /// Answers with `directory` if `ancestor` is the mounted directory or lies below it.
    fn answer_if_mounted(self: &Arc<Self>, reply: Reply, directory: InodeId, ancestor: InodeId) {
        let root = self.view.get().root;
        let this = self.clone();
        if root == InodeId::ROOT || ancestor == root {
            self.with_attributes(reply, directory, move |reply, attributes| this.answer(reply, attributes));
        } else if ancestor == InodeId::ROOT {
            reply.error(Errno::STALE);
        } else {
            self.with_attributes(reply, ancestor, move |reply, Attributes { parent, .. }| {
                // Cached answers arrive on the calling thread, whose stack a deep tree would overflow.
                pool::run(move || this.answer_if_mounted(reply, directory, parent));
            });
        }
    }

    /// Calls `then` with the attributes of an inode that has a name.
    fn with_attributes(&self, reply: Reply, inode: InodeId, then: impl FnOnce(Reply, Attributes) + Send + 'static) {
        self.calls.start_without_retry(reply, Call::GetAttributes { inode }, |reply, result| match result {
            Ok(Answered::Attributes(Attributes { links: 0, .. })) => reply.error(Errno::STALE),
            Ok(Answered::Attributes(attributes)) => then(reply, attributes),
            Ok(_) => unexpected(reply),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    fn answer(&self, reply: Reply, attributes: Attributes) {
        if attributes.kind == FileKind::Directory {
            self.cache.names().expect_directory(attributes.inode, attributes.parent);
        }
        let replies = self.replies.clone();
        self.replies.after_pages(Asked::by(reply.pid(), None), attributes, move |attributes| {
            let pass = replies.pass();
            let entry = replies.unnamed_entry(&pass, &reply, attributes);
            reply.finish(Ok(Answer::Entry(entry)));
        });
    }
}
