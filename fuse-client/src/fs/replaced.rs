//! Keeps `ESTALE` from programs when another host removes or replaces a name in the middle of their system call.
//!
//! One call is several requests: a lookup, and then requests for the inode that it has found. If that inode is gone by
//! then, the mount replies `ESTALE`, and the kernel repeats the call once (`retry_estale`). The mount makes that retry
//! succeed: it *pins* what the retry looks up before it replies. A call that meets no such race pays nothing.
//!
//! A removed directory needs no retry. It was empty, so every name in it gives `ENOENT`.
//!
//! After an `rmdir`, or a rename over a directory, the kernel marks the directory that it had looked up as dead
//! (`S_DEAD`). If another host has moved that one away meanwhile, the call must fail and be repeated instead.

use super::retries::Hold;
use super::state::unexpected;
use super::waiting::Patience;
use super::{FileSystem, Volume};
use crate::attrs::deleted_file;
use crate::device::{Answer, Caller, Reply};
use crate::system_call::is_linking;
use crate::{errno, pool};
use holdfast_client::{Call, ClientError, HandleId, OpenMode, Reply as Answered};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError, SetAttributes};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// How often one request starts over because the name has changed again. Each try races the other host anew.
const TRIES_MAX: u32 = 100;

/// The mode of a file that everyone may link to.
pub(super) const LINKABLE: u16 = 0o666;

/// What a call gives if its inode no longer exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfGone {
    /// `ENOENT`, as on a local file system.
    NotFound,
    /// `ESTALE`, and the kernel retries.
    Retry,
    /// `ESTALE`, which reaches the program: the call names no path.
    Stale,
}

/// An `open(2)` with `O_CREAT` and without `O_EXCL`.
pub(super) struct OpenOrCreate {
    pub caller: Caller,
    pub parent: InodeId,
    pub name: FileName,
    /// The exclusive create.
    pub create: Call,
    pub flags: u32,
    pub mode: OpenMode,
}

type Found = Result<Answered, ClientError>;
type Then<V> = Box<dyn FnOnce(&Arc<FileSystem<V>>, Reply, Found) + Send>;

pub(super) fn is_gone(error: &ClientError) -> bool {
    matches!(error, ClientError::Stale | ClientError::Namespace(NamespaceError::Stale))
}

impl<V: Volume> FileSystem<V> {
    pub(super) fn if_gone(&self, call: &Call, thread: u32) -> IfGone {
        match call {
            Call::Lookup { .. }
            | Call::Create { .. }
            | Call::CreateUnnamed { .. }
            | Call::Unlink { .. }
            | Call::RemoveDirectory { .. }
            | Call::Rename { .. } => IfGone::NotFound,
            // The retry has pinned the file, so it is the directory that is gone.
            Call::Link { .. } if self.retries.is_retrying(thread) => IfGone::NotFound,
            Call::Link { .. }
            | Call::Open { .. }
            | Call::ReadLink { .. }
            | Call::GetAttributes { .. }
            | Call::SetAttributes { .. }
            | Call::GetXattr { .. }
            | Call::ListXattrs { .. }
            | Call::SetXattr { .. }
            | Call::RemoveXattr { .. }
            | Call::SetAcl { .. } => IfGone::Retry,
            _ => IfGone::Stale,
        }
    }

    /// Applies `if_gone` to the result of a call.
    pub(super) fn unless_gone(&self, if_gone: IfGone, thread: u32, result: Found) -> Found {
        match (&result, if_gone) {
            (Err(error), IfGone::NotFound) if is_gone(error) => return Err(NamespaceError::NotFound.into()),
            (Err(ClientError::Namespace(NamespaceError::Moved)), _) => self.expect_retry(thread),
            (Err(error), IfGone::Retry) if is_gone(error) => self.expect_retry(thread),
            _ => {}
        }
        result
    }

    /// Records that a thread is about to get `ESTALE`.
    pub(super) fn expect_retry(&self, thread: u32) {
        self.retries.begin(thread);
        self.cache.gone_stale.notify_one();
    }

    /// Ends a thread's retry, and releases what was pinned for it.
    pub(super) fn end_retry(self: &Arc<Self>, thread: u32) {
        self.retries.end(thread).into_iter().for_each(|handle| self.release_handle(handle));
    }

    /// The directory that the kernel will mark as dead if this name is removed, unless that needs no check or the
    /// kernel would not repeat the call.
    pub(super) fn victim(&self, parent: InodeId, name: &FileName, thread: u32) -> Option<InodeId> {
        if self.volume.is_exclusive() || !self.may_retry(thread) {
            return None;
        }
        self.cache.places().at(&(parent, name.clone()))
    }

    /// Looks a name up. In a retry, the file or symbolic link that it finds stays usable.
    pub(super) fn look_up(
        self: &Arc<Self>,
        reply: Reply,
        parent: InodeId,
        name: FileName,
        then: impl FnOnce(&Arc<Self>, Reply, Found) + Send + 'static,
    ) {
        if self.retries.is_retrying(reply.pid()) {
            self.look_up_and_pin(reply, parent, name, TRIES_MAX, Box::new(then));
        } else {
            self.ask_all(reply, Call::Lookup { parent, name }, then);
        }
    }

    fn look_up_and_pin(self: &Arc<Self>, reply: Reply, parent: InodeId, name: FileName, tries: u32, then: Then<V>) {
        self.ask_all(reply, Call::Lookup { parent, name: name.clone() }, move |fs, reply, found| {
            let Ok(Answered::Attributes(attributes)) = found else { return then(fs, reply, found) };
            let inode = attributes.inode;
            let call = match attributes.kind {
                FileKind::File => Call::Open { inode, mode: OpenMode { keep_atime: true, ..OpenMode::default() } },
                FileKind::Symlink => Call::ReadLink { inode },
                _ => return then(fs, reply, Ok(Answered::Attributes(attributes))),
            };
            // The caller gets no access by this, so root squash does not apply.
            fs.start(reply, call, Patience::Long, move |fs, reply, held| {
                let hold = match held {
                    Ok(Answered::Opened { handle, .. }) => Some(Hold::Open(handle)),
                    Ok(Answered::Bytes(target)) => Some(Hold::Target(target)),
                    Err(error) if is_gone(&error) && tries > 0 => {
                        return fs.look_up_and_pin(reply, parent, name, tries - 1, then);
                    }
                    // An open policy may refuse the open. The caller's own request reports that.
                    Ok(_) | Err(_) => None,
                };
                hold.into_iter().for_each(|hold| fs.retries.pin(reply.pid(), attributes.clone(), hold));
                then(fs, reply, Ok(Answered::Attributes(attributes)));
            });
        });
    }

    /// The last attributes of an inode for which a call has failed, if it is gone and a program may still use it.
    pub(super) fn last_of_removed(&self, inode: InodeId, error: &ClientError) -> Option<Attributes> {
        let pinned = || self.retries.link(inode).map(|(attributes, _)| attributes);
        is_gone(error).then(|| self.cache.known().gone_elsewhere(inode).or_else(pinned)).flatten()
    }

    /// Fails a request for attributes, unless it is the permission check of a `link(2)` whose file is gone.
    pub(super) fn fail_attributes(self: &Arc<Self>, reply: Reply, inode: InodeId, error: &ClientError) {
        let linkable = Attributes { mode: LINKABLE, links: 1, ..deleted_file(inode, Timestamp::default()) };
        self.fail_check(reply, inode, error, Ok(Answer::Attributes(linkable, Duration::ZERO)));
    }

    /// Fails a request that may be part of a permission check. In a `link(2)`, the kernel would turn `ESTALE` into
    /// `EPERM` without a retry (`may_linkat`). That call gets `pass` instead, and then `ESTALE` from the link itself.
    pub(super) fn fail_check(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        error: &ClientError,
        pass: Result<Answer, Errno>,
    ) {
        if !is_gone(error) || self.cache.known().kind(inode) != Some(FileKind::File) {
            return reply.error(errno::of_client(error));
        }
        let fs = self.clone();
        pool::run(move || {
            if !is_linking(reply.pid()) {
                return reply.error(Errno::STALE);
            }
            fs.end_retry(reply.pid());
            reply.finish(pass);
        });
    }

    /// Continues an open whose create has found the name taken. `then` gets a result as from the create.
    ///
    /// The kernel has not checked the permissions of that file, so it should repeat the call. If it already has, the
    /// mount opens the file itself.
    pub(super) fn open_existing(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, then: Then<V>) {
        let tries = if self.retries.is_retrying(reply.pid()) { TRIES_MAX } else { 0 };
        self.try_existing(reply, open, tries, then);
    }

    fn try_existing(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, tries: u32, then: Then<V>) {
        let Some(tries) = tries.checked_sub(1) else { return self.leave_to_kernel(reply) };
        let lookup = Call::Lookup { parent: open.parent, name: open.name.clone() };
        self.ask_all(reply, lookup, move |fs, reply, found| match found {
            Ok(Answered::Attributes(file)) => {
                fs.ask(reply, Call::GetAttributes { inode: open.parent }, move |fs, reply, parent| match parent {
                    Answered::Attributes(parent) if surely_may_open(&open, &parent, &file) => {
                        fs.open_found(reply, open, file.inode, tries, then);
                    }
                    _ => fs.leave_to_kernel(reply),
                });
            }
            Ok(_) => unexpected(reply),
            Err(ClientError::Namespace(NamespaceError::NotFound)) => {
                fs.ask_all(reply, open.create.clone(), move |fs, reply, created| match created {
                    Err(ClientError::Namespace(NamespaceError::Exists)) => fs.try_existing(reply, open, tries, then),
                    created => then(fs, reply, created),
                });
            }
            Err(error) => then(fs, reply, Err(error)),
        });
    }

    fn open_found(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, inode: InodeId, tries: u32, then: Then<V>) {
        self.ask_all(reply, Call::Open { inode, mode: open.mode }, move |fs, reply, opened| match opened {
            Ok(Answered::Opened { handle, attributes, .. }) if open.flags.cast_signed() & libc::O_TRUNC == 0 => {
                then(fs, reply, Ok(existing(attributes, handle)));
            }
            // The kernel does not truncate a file that it believes to be new.
            Ok(Answered::Opened { handle, .. }) => {
                let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
                fs.ask_all(reply, Call::SetAttributes { inode, set }, move |fs, reply, truncated| match truncated {
                    Ok(Answered::Attributes(attributes)) => then(fs, reply, Ok(existing(attributes, handle))),
                    failed => {
                        fs.release_handle(handle);
                        then(fs, reply, failed);
                    }
                });
            }
            Err(error) if is_gone(&error) => fs.try_existing(reply, open, tries, then),
            failed => then(fs, reply, failed),
        });
    }

    fn leave_to_kernel(&self, reply: Reply) {
        self.expect_retry(reply.pid());
        reply.error(Errno::STALE);
    }
}

fn existing(attributes: Attributes, handle: HandleId) -> Answered {
    Answered::Created { attributes, new: false, handle: Some(handle) }
}

/// Whether the mode bits allow an open, whatever the caller's other groups, and nothing else could forbid it.
fn surely_may_open(open: &OpenOrCreate, parent: &Attributes, file: &Attributes) -> bool {
    const READ: u16 = 4;
    const WRITE: u16 = 2;
    const SET_IDS: u16 = 0o6000;
    const STICKY: u16 = 0o1000;
    let flags = open.flags.cast_signed();
    let reads = flags & libc::O_ACCMODE != libc::O_WRONLY;
    let writes = open.mode.write || flags & libc::O_TRUNC != 0;
    let needed = if reads { READ } else { 0 } | if writes { WRITE } else { 0 };
    let (owner, group, others) = (file.mode >> 6, file.mode >> 3, file.mode);
    let granted = if open.caller.uid == file.uid {
        owner
    } else if parent.mode & STICKY != 0 || flags & libc::O_NOATIME != 0 || file.xattrs {
        // `fs.protected_regular`, the rule for `O_NOATIME` or an ACL may apply.
        0
    } else if open.caller.gid == file.gid {
        group
    } else {
        group & others
    };
    let loses_privileges = flags & libc::O_TRUNC != 0 && (file.mode & SET_IDS != 0 || file.xattrs);
    file.kind == FileKind::File && granted & needed == needed && !loses_privileges
}
