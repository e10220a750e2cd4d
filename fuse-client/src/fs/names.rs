//! Operations on names: lookup, creation, removal, renaming.

use super::calls::{Calls, Outcome, unexpected};
use super::common::Common;
use super::compat::is_wal_index;
use super::owners::OwnerChecks;
use super::races::RenameRaces;
use super::remote_renames::RemoteRenames;
use super::replaced::ReplacedNames;
use super::replies::{Naming, Replies};
use super::retries::Retries;
use crate::cache::{Asked, Cache, Changing, Place};
use crate::device::{Answer, Caller, Reply};
use crate::errno;
use crate::volume::Volume;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, OpenMode, Reply as Answered};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Attributes, NamespaceError, NewNode, RenameMode};
use rustix::io::Errno;
use std::sync::Arc;

/// The arguments that all requests for a new inode have.
#[derive(Clone, Copy)]
pub(super) struct Creation {
    pub caller: Caller,
    pub parent: InodeId,
    pub mode: u32,
    pub umask: u32,
}

impl Creation {
    /// The call that creates the inode under a name, and opens it if `open` is set.
    pub fn call(self, name: FileName, node: NewNode, open: Option<OpenMode>) -> Call {
        Call::Create {
            parent: self.parent,
            name,
            node,
            mode: permissions(self.mode),
            umask: permissions(self.umask),
            uid: self.caller.uid,
            gid: self.caller.gid,
            // Always exclusive: if another host created the file meanwhile, the kernel has not checked its permissions.
            exclusive: true,
            open,
        }
    }
}

/// The arguments of RENAME.
pub(super) struct Rename<'a> {
    pub caller: Caller,
    pub from_parent: InodeId,
    pub from_name: &'a [u8],
    pub to_parent: InodeId,
    pub to_name: &'a [u8],
    pub flags: u32,
}

/// The guards of the two names that a rename changes.
type Changes = [Option<Changing>; 2];

/// Serves the requests that find, add, remove or move a name.
pub(super) struct Names {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    retries: Arc<Retries>,
    calls: Arc<Calls>,
    replies: Arc<Replies>,
    replaced: Arc<ReplacedNames>,
    races: Arc<RenameRaces>,
    remote_renames: Arc<RemoteRenames>,
    owners: Arc<OwnerChecks>,
}

impl Names {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            retries: common.retries.clone(),
            calls: common.calls.clone(),
            replies: Replies::new(common),
            replaced: ReplacedNames::new(common),
            races: RenameRaces::new(common),
            remote_renames: RemoteRenames::new(common),
            owners: OwnerChecks::new(common),
        })
    }

    pub fn lookup(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &[u8]) {
        self.lookup_or(reply, parent, name, |this, reply, place| this.replies.answer_absent(reply, &place));
    }

    /// Like `lookup`, but `if_absent` answers if there is no such name.
    pub fn lookup_or(
        self: &Arc<Self>,
        reply: Reply,
        parent: InodeId,
        name: &[u8],
        if_absent: impl FnOnce(&Self, Reply, Place) + Send + 'static,
    ) {
        let Some((place, reply)) = place_of(parent, name, reply) else { return };
        let asked = Asked::by(reply.pid(), None);
        let this = self.clone();
        self.replaced.look_up(reply, place.clone(), move |reply, result| match result {
            Ok(Answered::Attributes(attributes)) => this.found(reply, asked, place, attributes),
            Ok(_) => unexpected(reply),
            Err(ClientError::Namespace(NamespaceError::NotFound)) => {
                // No lookup of a rename follows an absent name.
                this.retries.end_restart(reply.pid());
                if_absent(&this, reply, place);
            }
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    fn found(&self, reply: Reply, asked: Asked, place: Place, attributes: Attributes) {
        self.remote_renames.note_arrival(&attributes, place.parent, reply.pid());
        let replies = self.replies.clone();
        self.races.unless_call_restarts(reply, place, &attributes.clone(), move |reply, place| {
            replies.clone().after_pages(asked, attributes, move |attributes| {
                replies.answer_entry(reply, Naming::Lookup, &place, attributes);
            });
        });
    }

    /// Starts a call that adds a name. `then` gets the name back, and the result.
    pub fn ask_to_add(
        &self,
        reply: Reply,
        place: Place,
        call: Call,
        then: impl FnOnce(Reply, Place, Outcome) + Send + 'static,
    ) {
        let changing = self.cache.names().changes(&place);
        let cache = self.cache.clone();
        self.calls.ask_all(reply, call, move |reply, result| {
            if matches!(result, Err(ClientError::Interrupted | ClientError::TimedOut)) {
                cache.names().name_in_doubt(&place);
            }
            then(reply, place, result);
            drop(changing);
        });
    }

    fn add(&self, reply: Reply, place: Place, call: Call) {
        let replies = self.replies.clone();
        self.ask_to_add(reply, place, call, move |reply, place, result| match result {
            Ok(Answered::Created { attributes, .. } | Answered::Attributes(attributes)) => {
                replies.answer_entry(reply, Naming::UnderLock, &place, attributes);
            }
            Ok(_) => unexpected(reply),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    fn make(&self, reply: Reply, creation: Creation, name: &[u8], node: NewNode) {
        let Some((place, reply)) = place_of(creation.parent, name, reply) else { return };
        let call = creation.call(place.name.clone(), node, None);
        self.add(reply, place, call);
    }

    pub fn symlink(&self, reply: Reply, caller: Caller, parent: InodeId, name: &[u8], target: &[u8]) {
        let creation = Creation { caller, parent, mode: 0o777, umask: 0 };
        self.make(reply, creation, name, NewNode::Symlink(Bytes::copy_from_slice(target)));
    }

    pub fn make_directory(&self, reply: Reply, creation: Creation, name: &[u8]) {
        self.make(reply, creation, name, NewNode::Directory);
    }

    pub fn make_node(&self, reply: Reply, creation: Creation, name: &[u8], rdev: u32) {
        let node = match creation.mode & libc::S_IFMT {
            0 | libc::S_IFREG => NewNode::File,
            libc::S_IFIFO => NewNode::Fifo,
            libc::S_IFSOCK => NewNode::Socket,
            libc::S_IFCHR => NewNode::CharDevice(rdev),
            libc::S_IFBLK => NewNode::BlockDevice(rdev),
            _ => return reply.error(Errno::INVAL),
        };
        self.make(reply, creation, name, node);
    }

    pub fn link(&self, reply: Reply, inode: InodeId, parent: InodeId, name: &[u8]) {
        let Some((place, reply)) = place_of(parent, name, reply) else { return };
        let call = Call::Link { inode, parent, name: place.name.clone() };
        self.add(reply, place, call);
    }

    pub fn unlink(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &[u8]) {
        let Some((place, reply)) = place_of(parent, name, reply) else { return };
        self.remove(reply, &place, Call::Unlink { parent, name: place.name.clone() });
    }

    pub fn remove_directory(self: &Arc<Self>, reply: Reply, parent: InodeId, name: &[u8]) {
        let Some((place, reply)) = place_of(parent, name, reply) else { return };
        let found = self.replaced.victim(&place, reply.pid());
        self.remove(reply, &place, Call::RemoveDirectory { parent, name: place.name.clone(), found });
    }

    fn remove(self: &Arc<Self>, reply: Reply, place: &Place, call: Call) {
        let changing = self.cache.names().changes(place);
        let (this, removed) = (self.clone(), place.clone());
        self.ask_to_remove(reply, place, call, move |reply, answered| {
            this.cache.aliases().removed(&removed);
            this.removed(answered, reply.pid());
            reply.done();
            drop(changing);
        });
    }

    /// Starts a call that removes a name, unless the kernel has allowed that because of a former owner.
    fn ask_to_remove(
        &self,
        reply: Reply,
        place: &Place,
        call: Call,
        then: impl FnOnce(Reply, Answered) + Send + 'static,
    ) {
        let calls = self.calls.clone();
        self.owners.if_removal_was_checked(reply, place, move |reply| calls.ask(reply, call, then));
    }

    /// Keeps the attributes of a removed inode, which may still be open or be a working directory. Ends the
    /// thread's retry.
    fn removed(&self, answered: Answered, thread: u32) {
        self.retries.end(thread);
        if let Answered::Removed(Some(gone)) = answered {
            self.cache.known().gone(gone);
        }
    }

    pub fn rename(self: &Arc<Self>, reply: Reply, rename: Rename<'_>) {
        let Rename { caller, from_parent, from_name, to_parent, to_name, flags } = rename;
        let Some((from, reply)) = place_of(from_parent, from_name, reply) else { return };
        let Some((to, reply)) = place_of(to_parent, to_name, reply) else { return };
        let mode = match flags {
            0 => self.replaced.victim(&to, reply.pid()).map_or(RenameMode::Replace, RenameMode::ReplaceFound),
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            _ if flags & !libc::RENAME_NOREPLACE == libc::RENAME_WHITEOUT => {
                RenameMode::Whiteout { replace: flags == libc::RENAME_WHITEOUT, uid: caller.uid, gid: caller.gid }
            }
            _ => return reply.error(Errno::INVAL),
        };
        self.retries.end_restart(reply.pid());
        let is_exchange = mode == RenameMode::Exchange;
        let changing = [self.cache.names().changes(&from), self.cache.names().changes(&to)];
        let call =
            Call::Rename { from_parent, from_name: from.name.clone(), to_parent, to_name: to.name.clone(), mode };
        let this = self.clone();
        // Only the source needs the check. The kernel always looks the target of a rename up again.
        self.ask_to_remove(reply, &from.clone(), call, move |reply, answered| {
            this.removed(answered, reply.pid());
            this.renamed(reply, &from, &to, is_exchange, changing);
        });
    }

    /// Records that the kernel moves its own entries, and replies.
    fn renamed(self: &Arc<Self>, reply: Reply, from: &Place, to: &Place, is_exchange: bool, changing: Changes) {
        self.cache.aliases().renamed(from, to, is_exchange);
        // No recall follows if the new name has no lease.
        if self.cache.places().renamed(from, to, is_exchange) && self.volume.cache_ttl().is_zero() {
            self.cache.names().doubt_places();
        }
        let pass = self.replies.pass();
        pass.renamed(from, to);
        if is_exchange {
            pass.renamed(to, from);
        }
        drop(pass);
        let new_names = if is_exchange { vec![to.clone(), from.clone()] } else { vec![to.clone()] };
        self.record_renamed_inodes(reply, new_names, changing);
    }

    /// Records the inodes that a rename has put under these names, and replies. The request does not name them.
    fn record_renamed_inodes(self: &Arc<Self>, reply: Reply, mut new_names: Vec<Place>, changing: Changes) {
        let Some(place) = new_names.pop() else {
            reply.done();
            return drop(changing);
        };
        let lookup = place.lookup();
        // An alias is only a hint, which is too little for the guard of a WAL index.
        let known = self.cache.aliases().inode_at(&place).filter(|_| !is_wal_index(&place.name));
        let this = self.clone();
        let record = move |reply: Reply, inode: Option<InodeId>| {
            if let Some(inode) = inode.filter(|inode| this.cache.known().kind(*inode).is_some()) {
                this.cache.attributes().changed(inode, reply.pid());
                // The kernel will open the file by its new name without a lookup.
                if is_wal_index(&place.name) {
                    this.cache.known().set_wal_index(inode);
                }
            }
            this.record_renamed_inodes(reply, new_names, changing);
        };
        if known.is_some() {
            return record(reply, known);
        }
        self.calls.ask_all(reply, lookup, move |reply, found| match found {
            Ok(Answered::Attributes(attributes)) => record(reply, Some(attributes.inode)),
            _ => record(reply, None),
        });
    }

    pub fn read_link(&self, reply: Reply, inode: InodeId) {
        let retries = self.retries.clone();
        self.calls.ask_all(reply, Call::ReadLink { inode }, move |reply, result| match result {
            Ok(Answered::Bytes(target)) => reply.finish(Ok(Answer::Data(vec![target]))),
            Ok(_) => unexpected(reply),
            Err(error) => match retries.link(inode) {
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

/// Validates a name from the kernel, and fails the request if it is invalid.
pub(super) fn place_of(parent: InodeId, name: &[u8], reply: Reply) -> Option<(Place, Reply)> {
    match FileName::new(name) {
        Ok(name) => Some((Place { parent, name }, reply)),
        Err(error) => {
            reply.error(errno::of_name(error));
            None
        }
    }
}
