//! Operations on names: lookup, creation, removal, renaming.

use super::state::{is_wal_index, name_of, unexpected};
use super::{FileSystem, Volume};
use crate::cache::Asked;
use crate::device::{Answer, Caller, Reply};
use crate::errno;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, Reply as Answered};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{NamespaceError, NewNode, RenameMode};
use rustix::io::Errno;
use std::sync::Arc;

impl<V: Volume> FileSystem<V> {
    pub(super) fn lookup(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &[u8]) {
        let Some((name, reply)) = name_of(name, reply) else { return };
        let asked = Asked::by(reply.pid(), None);
        self.look_up(reply, parent, name.clone(), move |fs, reply, result| match result {
            Ok(Answered::Attributes(attributes)) => {
                fs.note_arrival(&attributes, parent, reply.pid());
                fs.unless_rename_restarts(reply, (parent, name), attributes, move |fs, reply, name, attributes| {
                    fs.after_pages(asked, attributes, move |fs, attributes| {
                        fs.answer_entry(reply, true, (parent, &name), attributes);
                    });
                });
            }
            Ok(_) => unexpected(reply),
            Err(ClientError::Namespace(NamespaceError::NotFound)) => {
                // No lookup of a rename follows an absent name.
                fs.cache.aliases().end_restart(reply.pid());
                let pass = fs.pass();
                // Absent names are cached too: compilers and shells look for the same ones again and again.
                let valid = pass.name(parent, &name, None, None);
                fs.cache.places().holds_no_directory(parent, &name);
                reply.finish(if valid.is_zero() { Err(Errno::NOENT) } else { Ok(Answer::Absent(valid)) });
            }
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    /// Starts a call that adds a name. `then` gets the name back, and the result.
    pub(super) fn ask_to_add(
        self: &Arc<Self>,
        reply: Reply,
        (parent, name): (InodeId, FileName),
        call: Call,
        then: impl FnOnce(&Arc<Self>, Reply, FileName, Result<Answered, ClientError>) + Send + 'static,
    ) {
        let changing = self.cache.changes(parent, &name);
        self.ask_all(reply, call, move |fs, reply, result| {
            if matches!(result, Err(ClientError::Interrupted | ClientError::TimedOut)) {
                fs.cache.name_in_doubt(parent, &name);
            }
            then(fs, reply, name, result);
            drop(changing);
        });
    }

    fn add(self: &Arc<Self>, reply: Reply, parent: InodeId, name: FileName, call: Call) {
        self.ask_to_add(reply, (parent, name), call, move |fs, reply, name, result| match result {
            Ok(Answered::Created { attributes, .. } | Answered::Attributes(attributes)) => {
                fs.answer_entry(reply, false, (parent, &name), attributes);
            }
            Ok(_) => unexpected(reply),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    fn make(
        self: &Arc<Self>,
        reply: Reply,
        caller: Caller,
        parent: InodeId,
        name: &[u8],
        (mode, umask): (u32, u32),
        node: NewNode,
    ) {
        let Some((name, reply)) = name_of(name, reply) else { return };
        let call = Call::Create {
            parent,
            name: name.clone(),
            node,
            mode: permissions(mode),
            umask: permissions(umask),
            uid: caller.uid,
            gid: caller.gid,
            exclusive: true,
            open: None,
        };
        self.add(reply, parent, name, call);
    }

    pub(super) fn symlink(self: &Arc<Self>, reply: Reply, caller: Caller, parent: InodeId, name: &[u8], target: &[u8]) {
        let node = NewNode::Symlink(Bytes::copy_from_slice(target));
        self.make(reply, caller, parent, name, (0o777, 0), node);
    }

    pub(super) fn make_directory(
        self: &Arc<Self>,
        reply: Reply,
        caller: Caller,
        parent: InodeId,
        name: &[u8],
        mode: (u32, u32),
    ) {
        self.make(reply, caller, parent, name, mode, NewNode::Directory);
    }

    pub(super) fn make_node(
        self: &Arc<Self>,
        reply: Reply,
        caller: Caller,
        parent: InodeId,
        name: &[u8],
        mode: (u32, u32),
        rdev: u32,
    ) {
        let node = match mode.0 & libc::S_IFMT {
            0 | libc::S_IFREG => NewNode::File,
            libc::S_IFIFO => NewNode::Fifo,
            libc::S_IFSOCK => NewNode::Socket,
            libc::S_IFCHR => NewNode::CharDevice(rdev),
            libc::S_IFBLK => NewNode::BlockDevice(rdev),
            _ => return reply.error(Errno::INVAL),
        };
        self.make(reply, caller, parent, name, mode, node);
    }

    pub(super) fn link(self: &Arc<Self>, reply: Reply, inode: InodeId, parent: InodeId, name: &[u8]) {
        let Some((name, reply)) = name_of(name, reply) else { return };
        let call = Call::Link { inode, parent, name: name.clone() };
        self.add(reply, parent, name, call);
    }

    pub(super) fn unlink(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &[u8]) {
        let Some((name, reply)) = name_of(name, reply) else { return };
        self.remove(reply, parent, &name.clone(), Call::Unlink { parent, name });
    }

    pub(super) fn remove_directory(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &[u8]) {
        let Some((name, reply)) = name_of(name, reply) else { return };
        let found = self.victim(parent, &name, reply.pid());
        self.remove(reply, parent, &name.clone(), Call::RemoveDirectory { parent, name, found });
    }

    fn remove(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &FileName, call: Call) {
        let changing = self.cache.changes(parent, name);
        self.if_removal_was_checked(reply, parent, name, move |fs, reply| {
            fs.ask(reply, call, |fs, reply, answered| {
                fs.removed(answered, reply.pid());
                reply.done();
                drop(changing);
            });
        });
    }

    /// Keeps the attributes of a removed inode, which may still be open or be a working directory. Ends the
    /// thread's retry.
    fn removed(self: &Arc<Self>, answered: Answered, thread: u32) {
        self.end_retry(thread);
        if let Answered::Removed(Some(gone)) = answered {
            self.cache.known().gone(gone);
        }
    }

    pub(super) fn rename(
        self: &Arc<Self>,
        reply: Reply,
        caller: Caller,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: u32,
    ) {
        let Some((from_name, reply)) = name_of(from.1, reply) else { return };
        let Some((to_name, reply)) = name_of(to.1, reply) else { return };
        let mode = match flags {
            0 => self.victim(to.0, &to_name, reply.pid()).map_or(RenameMode::Replace, RenameMode::ReplaceFound),
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            _ if flags & !libc::RENAME_NOREPLACE == libc::RENAME_WHITEOUT => {
                RenameMode::Whiteout { replace: flags == libc::RENAME_WHITEOUT, uid: caller.uid, gid: caller.gid }
            }
            _ => return reply.error(Errno::INVAL),
        };
        self.cache.aliases().end_restart(reply.pid());
        let (source, target) = ((from.0, from_name.clone()), (to.0, to_name.clone()));
        let places = (source.clone(), target.clone(), mode == RenameMode::Exchange);
        let back = (mode == RenameMode::Exchange).then(|| (target.clone(), source.clone()));
        let moves: Vec<_> = [(source, target)].into_iter().chain(back).collect();
        let changing = [self.cache.changes(from.0, &from_name), self.cache.changes(to.0, &to_name)];
        let (parent, source_name) = (from.0, from_name.clone());
        let call = Call::Rename { from_parent: from.0, from_name, to_parent: to.0, to_name, mode };
        let renamed = move |fs: &Arc<Self>, reply: Reply, answered| {
            let _changing = changing;
            fs.removed(answered, reply.pid());
            let (from, to, is_exchange) = places;
            fs.cache.aliases().renamed((from.0, &from.1), (to.0, &to.1), is_exchange);
            // No recall follows if the new name has no lease.
            if fs.cache.places().renamed(from, to, is_exchange) && fs.volume.cache_ttl().is_zero() {
                fs.cache.doubt_places();
            }
            let pass = fs.pass();
            moves.iter().for_each(|(from, to)| pass.renamed((from.0, &from.1), (to.0, &to.1)));
            let Some((_, (parent, name))) = moves.into_iter().find(|(_, (_, name))| is_wal_index(name.as_bytes()))
            else {
                return reply.done();
            };
            drop(pass);
            // The kernel will open the file by its new name without a lookup.
            fs.ask_all(reply, Call::Lookup { parent, name }, |fs, reply, found| {
                if let Ok(Answered::Attributes(attributes)) = found {
                    fs.cache.known().set_wal_index(attributes.inode);
                }
                reply.done();
            });
        };
        // The kernel always looks the target of a rename up again.
        self.if_removal_was_checked(reply, parent, &source_name, move |fs, reply| fs.ask(reply, call, renamed));
    }

    pub(super) fn read_link(self: &Arc<Self>, reply: Reply, inode: InodeId) {
        self.ask_all(reply, Call::ReadLink { inode }, move |fs, reply, result| match result {
            Ok(Answered::Bytes(target)) => reply.finish(Ok(Answer::Data(vec![target]))),
            Ok(_) => unexpected(reply),
            Err(error) => match fs.retries.link(inode) {
                Some((_, target)) => reply.finish(Ok(Answer::Data(vec![target]))),
                None => reply.error(errno::of_client(&error)),
            },
        });
    }
}

/// Permission bits of a mode.
pub(super) fn permissions(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}
