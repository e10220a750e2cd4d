//! Routes each request to the part that serves it.

use super::allocations::{Allocate, Allocations};
use super::appends::Appends;
use super::calls::Calls;
use super::common::Common;
use super::copies::{Copies, CopyRequest};
use super::directories::{Directories, DirectoryRead};
use super::directory_locks::DirectoryLocks;
use super::exports::Exports;
use super::files::{Files, Read};
use super::former_ends::FormerEnds;
use super::getattr::AttributeReads;
use super::hand_overs::HandOvers;
use super::locks::Locks;
use super::names::{Creation, Names, Rename};
use super::opens::Opens;
use super::replies::Replies;
use super::setattr::AttributeChanges;
use super::short_reads::ShortReads;
use super::snapshots::Snapshots;
use super::view::MountView;
use super::write_back::WriteBack;
use super::writes::{WriteRequest, Writes};
use super::xattrs::Xattrs;
use crate::cache::Cache;
use crate::device::{Operation, Reply, Request, Service};
use holdfast_client::HandleId;
use holdfast_types::InodeId;
use rustix::io::Errno;
use std::sync::Arc;

/// The [`Service`] of a file system.
pub struct Server {
    view: Arc<MountView>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    replies: Arc<Replies>,
    names: Arc<Names>,
    exports: Arc<Exports>,
    directories: Arc<Directories>,
    getattr: Arc<AttributeReads>,
    setattr: Arc<AttributeChanges>,
    xattrs: Arc<Xattrs>,
    opens: Arc<Opens>,
    files: Arc<Files>,
    writes: Arc<Writes>,
    allocations: Arc<Allocations>,
    copies: Arc<Copies>,
    locks: Arc<Locks>,
    directory_locks: Arc<DirectoryLocks>,
    write_back: Arc<WriteBack>,
    short_reads: Arc<ShortReads>,
    snapshots: Option<Arc<Snapshots>>,
}

impl Server {
    pub(super) fn new(
        common: &Common,
        locks: &Arc<Locks>,
        directory_locks: &Arc<DirectoryLocks>,
        appends: &Arc<Appends>,
        hand_overs: &Arc<HandOvers>,
        write_back: &Arc<WriteBack>,
        snapshots: Option<Arc<Snapshots>>,
    ) -> Self {
        let short_reads = ShortReads::new(common);
        let former_ends = FormerEnds::new(common);
        Self {
            view: common.view.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            replies: Replies::new(common),
            names: Names::new(common),
            exports: Exports::new(common),
            directories: Directories::new(common, directory_locks),
            getattr: AttributeReads::new(common),
            setattr: AttributeChanges::new(common, &former_ends),
            xattrs: Xattrs::new(common),
            opens: Opens::new(common),
            files: Files::new(common, locks, appends.joined(), hand_overs, &short_reads),
            writes: Writes::new(common, appends, &former_ends, hand_overs, write_back),
            allocations: Allocations::new(common),
            copies: Copies::new(common),
            locks: locks.clone(),
            directory_locks: directory_locks.clone(),
            write_back: write_back.clone(),
            short_reads,
            snapshots,
        }
    }

    /// Tells the cache which inodes a request changes while the kernel would still accept their older attributes.
    fn prepare(&self, reply: Reply, inode: InodeId, operation: &Operation<'_>) -> Reply {
        match operation {
            Operation::Create { .. }
            | Operation::Symlink { .. }
            | Operation::MakeNode { .. }
            | Operation::MakeDirectory { .. }
            | Operation::Link { .. }
            | Operation::Unlink { .. }
            | Operation::RemoveDirectory { .. }
            | Operation::SetXattr { .. }
            | Operation::RemoveXattr { .. }
            | Operation::Allocate { .. } => self.replies.changing(reply, [inode]),
            Operation::Rename { to_parent, .. } => {
                self.replies.changing(reply, [inode, self.view.inode_of(*to_parent)])
            }
            // With the write-back cache, the kernel keeps a file's times and size itself.
            Operation::Write { from_cache: true, .. } if !self.cache.writes_back() => {
                self.write_back.on_page_write();
                self.replies.changing(reply, [inode])
            }
            _ => reply,
        }
    }
}

impl Service for Server {
    fn serve(&self, request: Request<'_>, reply: Reply) {
        let Some(snapshots) = &self.snapshots else { return self.serve_live(request, reply) };
        match request.operation {
            _ if Snapshots::serves(&request) => {
                let reply = reply.to(request.caller);
                snapshots.serve(request, reply);
            }
            Operation::Lookup { name } if Snapshots::is_entrance(request.inode, name) => {
                let snapshots = snapshots.clone();
                let enter = move |_: &Names, reply, place| snapshots.enter(reply, place);
                self.names.lookup_or(reply.to(request.caller), self.view.get().root, name, enter);
            }
            Operation::RemoveDirectory { name } | Operation::Rename { name, .. }
                if Snapshots::is_entrance(request.inode, name) =>
            {
                self.serve_live(request, Snapshots::read_only_if_absent(reply));
            }
            Operation::Rename { to_parent, to_name, .. } if Snapshots::is_entrance(to_parent, to_name) => {
                snapshots.replaced();
                self.serve_live(request, reply);
            }
            Operation::Interrupt { unique } => {
                snapshots.calls().interrupted(unique);
                self.serve_live(request, reply);
            }
            _ => self.serve_live(request, reply),
        }
    }
}

impl Server {
    fn stat_volume(&self, reply: Reply) {
        let getattr = self.getattr.clone();
        self.directory_locks.after_idle_stand_ins(move || getattr.stat_volume(reply));
    }

    fn serve_live(&self, request: Request<'_>, reply: Reply) {
        let inode = self.view.inode_of(request.inode);
        let caller = request.caller;
        let reply = self.prepare(reply.to(caller), inode, &request.operation);
        match request.operation {
            Operation::Forget { count } => {
                self.replies.forgotten(request.inode, count);
                reply.unneeded();
            }
            Operation::BatchForget(forgotten) => {
                for (inode, count) in forgotten {
                    self.replies.forgotten(inode, count);
                }
                reply.unneeded();
            }
            Operation::Interrupt { unique } => {
                self.calls.interrupted(unique);
                reply.unneeded();
            }

            Operation::Lookup { name: b"." } => self.exports.find(reply, inode),
            Operation::Lookup { name: b".." } => self.exports.find_parent(reply, inode),
            Operation::Lookup { name } => self.names.lookup(reply, inode, name),
            Operation::Symlink { name, target } => self.names.symlink(reply, caller, inode, name, target),
            Operation::MakeNode { name, mode, umask, rdev } => {
                self.names.make_node(reply, Creation { caller, parent: inode, mode, umask }, name, rdev);
            }
            Operation::MakeDirectory { name, mode, umask } => {
                self.names.make_directory(reply, Creation { caller, parent: inode, mode, umask }, name);
            }
            Operation::Link { inode: existing, name } => self.names.link(reply, existing, inode, name),
            Operation::Unlink { name } => self.names.unlink(reply, inode, name),
            Operation::RemoveDirectory { name } => self.names.remove_directory(reply, inode, name),
            Operation::Rename { name, to_parent, to_name, flags } => {
                let to_parent = self.view.inode_of(to_parent);
                let rename = Rename { caller, from_parent: inode, from_name: name, to_parent, to_name, flags };
                self.names.rename(reply, rename);
            }
            Operation::ReadLink => self.names.read_link(reply, inode),

            Operation::GetAttributes { handle: Some(_) } if self.write_back.is_cut_off() => reply.error(Errno::NOTCONN),
            Operation::GetAttributes { handle } => {
                if let Some(reply) = self.short_reads.answer_probe(reply, inode) {
                    self.getattr.get(reply, inode, handle);
                }
            }
            Operation::GetAllAttributes => self.getattr.get_all(reply, inode),
            Operation::StatFs => self.stat_volume(reply),
            Operation::SetAttributes(new) => self.setattr.set(reply, caller, inode, new),
            Operation::SetXattr { name, value, flags, clear_set_group_id } => {
                self.xattrs.set(reply, inode, name, value, flags, clear_set_group_id);
            }
            Operation::GetXattr { name, size } => self.xattrs.get(reply, inode, name, size),
            Operation::ListXattrs { size } => self.xattrs.list(reply, caller, inode, size),
            Operation::RemoveXattr { name } => self.xattrs.remove(reply, inode, name),

            Operation::Create { name, mode, umask, flags } => {
                self.opens.create(reply, Creation { caller, parent: inode, mode, umask }, name, flags);
            }
            Operation::CreateUnnamed { mode, umask, flags } => {
                self.opens.create_unnamed(reply, Creation { caller, parent: inode, mode, umask }, flags);
            }
            Operation::Open { flags } => self.opens.open(reply, inode, flags),
            Operation::Write { handle, offset, data, flags, from_cache, kill_set_ids, fills } => {
                let write =
                    WriteRequest { inode, caller, handle, flags, offset, data, from_cache, kill_set_ids, fills };
                self.writes.write(reply, write);
            }
            Operation::Allocate { handle, offset, length, mode } => {
                let handle = HandleId(handle);
                self.allocations.allocate(reply, Allocate { inode, caller, handle, offset, length, mode });
            }
            Operation::Copy(range) => {
                self.copies.copy(
                    reply,
                    CopyRequest { caller, source: inode, target: self.view.inode_of(range.target), range },
                );
            }
            Operation::Read { handle, offset, size, fills, .. } => {
                self.files.read(reply, Read { inode, handle, offset, size, fills });
            }
            Operation::Seek { handle, offset, whence } => self.files.seek(reply, inode, handle, offset, whence),
            Operation::Fsync { handle, data_only } => self.files.fsync(reply, inode, handle, data_only),
            Operation::Flush { handle, owner } => self.files.flush(reply, inode, handle, owner),
            Operation::Release { handle } => self.files.release(reply, inode, handle),
            Operation::TestLock { lock } => self.locks.test(reply, inode, lock),
            Operation::SetLock { handle, lock, wait } => self.locks.set(reply, inode, handle, lock, wait),

            Operation::OpenDirectory { flags } => self.directories.open(reply, inode, flags),
            Operation::ReadDirectory { handle, offset, size, plus } => {
                self.directories.read(reply, DirectoryRead { inode, handle, offset, size, plus });
            }
            Operation::FsyncDirectory { handle, data_only } => self.directories.fsync(reply, inode, handle, data_only),
            Operation::ReleaseDirectory { handle } => self.directories.release(reply, inode, handle),

            Operation::SyncAll => self.write_back.sync_all(reply),
            Operation::Destroy => reply.done(),
            // The kernel checks permissions itself, and stops sending an operation that gets `ENOSYS`.
            Operation::Access { .. } | Operation::Unknown(_) => reply.error(Errno::NOSYS),
        }
    }
}
