//! Routes each request to its operation.

use super::attributes::acl_of;
use super::{Shared, Volume, directories, writes};
use crate::device::{Operation, Reply, Request, Service};
use holdfast_client::Call;
use rustix::io::Errno;
use std::sync::atomic::Ordering;

/// Adapts a shared file system to [`Service`].
pub struct Server<V>(pub Shared<V>);

impl<V: Volume> Service for Server<V> {
    fn serve(&self, request: Request<'_>, reply: Reply) {
        let fs = &self.0;
        let (inode, caller) = (fs.inode_of(request.inode), request.caller);
        let reply = reply.to(caller);
        match request.operation {
            Operation::Forget { count } => {
                fs.forgotten(request.inode, count);
                reply.unneeded();
            }
            Operation::BatchForget(forgotten) => {
                for (inode, count) in forgotten {
                    fs.forgotten(inode, count);
                }
                reply.unneeded();
            }
            Operation::Interrupt { unique } => {
                fs.interrupted(unique);
                reply.unneeded();
            }
            Operation::Lookup { name } => fs.lookup(reply, inode, name),
            Operation::Symlink { name, target } => fs.symlink(reply, caller, inode, name, target),
            Operation::MakeNode { name, mode, umask, rdev } => {
                fs.make_node(reply, caller, inode, name, (mode, umask), rdev);
            }
            Operation::MakeDirectory { name, mode, umask } => {
                fs.make_directory(reply, caller, inode, name, (mode, umask));
            }
            Operation::Link { inode: existing, name } => fs.link(reply, existing, inode, name),
            Operation::Unlink { name } => fs.unlink(reply, inode, name),
            Operation::RemoveDirectory { name } => fs.remove_directory(reply, inode, name),
            Operation::Rename { name, to_parent, to_name, flags } => {
                fs.rename(reply, caller, (inode, name), (fs.inode_of(to_parent), to_name), flags);
            }
            Operation::ReadLink => fs.read_link(reply, inode),
            Operation::GetAttributes { handle: Some(_) } if fs.cut_off.load(Ordering::SeqCst) => {
                reply.error(Errno::NOTCONN)
            }
            Operation::GetAttributes { handle } => {
                let next = fs.clone();
                fs.cache.after_names(inode, reply.pid(), move || next.get_attributes(reply, inode, handle));
            }
            Operation::SetAttributes(new) => fs.set_attributes(reply, caller, inode, &new),
            Operation::StatFs => fs.stat_volume(reply),
            Operation::SyncAll => fs.sync_all(reply),
            Operation::SetXattr { name, value, flags, clear_set_group_id } => match acl_of(name) {
                Some(default) => fs.set_acl(reply, inode, default, Some(value), clear_set_group_id),
                None => fs.set_xattr(reply, inode, name, value, flags),
            },
            Operation::GetXattr { name, size } => fs.get_xattr(reply, inode, name, size),
            Operation::ListXattrs { size } => fs.list_xattrs(reply, caller, inode, size),
            Operation::RemoveXattr { name } => match acl_of(name) {
                Some(default) => fs.set_acl(reply, inode, default, None, false),
                None => fs.remove_xattr(reply, inode, name),
            },
            Operation::Open { flags } => fs.open(reply, inode, flags),
            Operation::Create { name, mode, umask, flags } => {
                fs.create(reply, caller, inode, name, (mode, umask), flags);
            }
            Operation::CreateUnnamed { mode, umask, flags } => {
                fs.create_unnamed(reply, caller, inode, (mode, umask), flags);
            }
            Operation::GetAllAttributes => fs.get_all_attributes(reply, inode),
            Operation::Read { handle, offset, size, fills, .. } => fs.read(
                reply,
                inode,
                handle,
                offset,
                size,
                fills.then(|| fs.cache.fill(&fs.volume, inode, offset, size.into())),
            ),
            Operation::Write { handle, offset, data, flags, from_cache, kill_set_ids, fills } => {
                if from_cache {
                    fs.report_stores(inode, offset, data.len());
                }
                let fill = fills.then(|| fs.cache.fill(&fs.volume, inode, offset, data.len() as u64));
                let request =
                    writes::Request { inode, caller, handle, flags, offset, data, from_cache, kill_set_ids, fill };
                fs.write(reply, request);
            }
            Operation::Flush { handle, owner } => fs.flush(reply, inode, handle, owner),
            Operation::Release { handle } => fs.release(reply, inode, handle),
            Operation::TestLock { lock } => fs.test_lock(reply, inode, lock),
            Operation::SetLock { handle, lock, wait } => fs.set_lock(reply, inode, handle, lock, wait),
            Operation::Fsync { handle, data_only } => fs.fsync(reply, inode, handle, data_only),
            Operation::FsyncDirectory { data_only, .. } => {
                fs.ask_done(reply, Call::Fsync { inode, handle: None, data_only })
            }
            Operation::Seek { handle, offset, whence } => fs.seek(reply, inode, handle, offset, whence),
            Operation::Allocate { handle, offset, length, mode } => {
                fs.allocate(reply, caller, (inode, handle), (offset, length), mode);
            }
            Operation::OpenDirectory { .. } => fs.open_directory(reply, inode),
            Operation::ReadDirectory { handle, offset, size, plus } => {
                fs.read_directory(reply, directories::DirectoryRead { inode, handle, offset, size, plus });
            }
            Operation::ReleaseDirectory { handle } => fs.release_directory(reply, handle),
            Operation::Destroy => reply.done(),
            // The kernel checks permissions itself, and stops sending an operation that gets `ENOSYS`.
            Operation::Access { .. } | Operation::Unknown(_) => reply.error(Errno::NOSYS),
        }
    }
}
