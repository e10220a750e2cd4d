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

use super::calls::{Calls, Outcome, Then, unexpected};
use super::common::Common;
use super::retries::{Anchor, Retries, is_gone};
use super::waiting::Patience;
use crate::attrs::deleted_file;
use crate::cache::{Cache, Place};
use crate::callers::{Callers, SystemCall};
use crate::device::{Answer, Caller, Reply};
use crate::volume::Volume;
use crate::{errno, pool};
use holdfast_client::{Call, ClientError, HandleId, OpenMode, Reply as Answered};
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError, SetAttributes};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// How often one request starts over because the name has changed again. Each try races the other host anew.
const TRIES_MAX: u32 = 100;

/// The mode of a file that everyone may link to.
pub(super) const LINKABLE: u16 = 0o666;

/// An `open(2)` with `O_CREAT` and without `O_EXCL`.
pub(super) struct OpenOrCreate {
    pub caller: Caller,
    pub place: Place,
    /// The exclusive create.
    pub create: Call,
    pub flags: u32,
    pub mode: OpenMode,
}

/// The steps of a request that meets a removed or replaced name.
pub(super) struct ReplacedNames {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    retries: Arc<Retries>,
    calls: Arc<Calls>,
}

impl ReplacedNames {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            retries: common.retries.clone(),
            calls: common.calls.clone(),
        })
    }

    /// The directory that the kernel will mark as dead if this name is removed, unless that needs no check or the
    /// kernel would not repeat the call.
    pub fn victim(&self, place: &Place, thread: u32) -> Option<InodeId> {
        if self.volume.is_exclusive() || !self.retries.may_retry(thread) {
            return None;
        }
        self.cache.places().at(place)
    }

    /// Looks a name up. In a retry, the file or symbolic link that it finds stays usable.
    pub fn look_up(self: &Arc<Self>, reply: Reply, place: Place, then: impl FnOnce(Reply, Outcome) + Send + 'static) {
        if self.retries.is_retrying(reply.pid()) {
            self.look_up_and_pin(reply, place, TRIES_MAX, Box::new(then));
        } else {
            self.calls.ask_all(reply, place.lookup(), then);
        }
    }

    fn look_up_and_pin(self: &Arc<Self>, reply: Reply, place: Place, tries: u32, then: Then) {
        let this = self.clone();
        self.calls.ask_all(reply, place.lookup(), move |reply, found| match found {
            Ok(Answered::Attributes(attributes)) => this.pin(reply, place, attributes, tries, then),
            other => then(reply, other),
        });
    }

    fn pin(self: &Arc<Self>, reply: Reply, place: Place, attributes: Attributes, tries: u32, then: Then) {
        let inode = attributes.inode;
        let call = match attributes.kind {
            FileKind::File => Call::Open { inode, mode: OpenMode { keep_atime: true, ..OpenMode::default() } },
            FileKind::Symlink => Call::ReadLink { inode },
            _ => return then(reply, Ok(Answered::Attributes(attributes))),
        };
        let this = self.clone();
        // The caller gets no access by this, so root squash does not apply.
        self.calls.start(reply, call, Patience::Long, move |reply, held| {
            let anchor = match held {
                Ok(Answered::Opened { handle, .. }) => Some(Anchor::Open(handle)),
                Ok(Answered::Bytes(target)) => Some(Anchor::Target(target)),
                Err(error) if is_gone(&error) && tries > 0 => {
                    return this.look_up_and_pin(reply, place, tries - 1, then);
                }
                // An open policy may refuse the open. The caller's own request reports that.
                Ok(_) | Err(_) => None,
            };
            if let Some(anchor) = anchor {
                this.retries.pin(reply.pid(), attributes.clone(), anchor);
            }
            then(reply, Ok(Answered::Attributes(attributes)));
        });
    }

    /// The last attributes of an inode for which a call has failed, if it is gone and a program may still use it.
    pub fn last_of_removed(&self, inode: InodeId, error: &ClientError) -> Option<Attributes> {
        let pinned = || self.retries.link(inode).map(|(attributes, _)| attributes);
        is_gone(error).then(|| self.cache.known().gone_elsewhere(inode).or_else(pinned)).flatten()
    }

    /// Whether a call for extended attributes has failed because the inode is gone, and may report that there are none.
    /// If it had some, the call must fail, so that the kernel looks its name up again. A pinned link is in that retry.
    pub fn was_without_xattrs(&self, inode: InodeId, error: &ClientError) -> bool {
        self.last_of_removed(inode, error).is_some_and(|last| !last.xattrs || self.retries.link(inode).is_some())
    }

    /// Fails a request for attributes, unless it is the permission check of a `link(2)` whose file is gone.
    pub fn fail_attributes(&self, reply: Reply, inode: InodeId, error: &ClientError) {
        let linkable = Attributes { mode: LINKABLE, links: 1, ..deleted_file(inode, Timestamp::default()) };
        self.fail_check(reply, inode, error, Ok(Answer::Attributes(linkable, Duration::ZERO)));
    }

    /// Fails a request that may be part of a permission check. In a `link(2)`, the kernel would turn `ESTALE` into
    /// `EPERM` without a retry (`may_linkat`). That call gets `pass` instead, and then `ESTALE` from the link itself.
    pub fn fail_check(&self, reply: Reply, inode: InodeId, error: &ClientError, pass: Result<Answer, Errno>) {
        if !is_gone(error) || self.cache.known().kind(inode) != Some(FileKind::File) {
            return reply.error(errno::of_client(error));
        }
        let retries = self.retries.clone();
        pool::run(move || {
            if Callers::host().is_in(reply.pid(), SystemCall::Link) != Ok(true) {
                return reply.error(Errno::STALE);
            }
            retries.end(reply.pid());
            reply.finish(pass);
        });
    }

    /// Continues an open whose create has found the name taken. `then` gets a result as from the create.
    ///
    /// The kernel has not checked the permissions of that file, so it should repeat the call. If it already has, the
    /// mount opens the file itself.
    pub fn open_existing(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, then: Then) {
        let tries = if self.retries.is_retrying(reply.pid()) { TRIES_MAX } else { 0 };
        self.try_existing(reply, open, tries, then);
    }

    fn try_existing(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, tries: u32, then: Then) {
        let Some(tries) = tries.checked_sub(1) else { return self.leave_to_kernel(reply) };
        let this = self.clone();
        self.calls.ask_all(reply, open.place.lookup(), move |reply, found| match found {
            Ok(Answered::Attributes(file)) => this.check_found(reply, open, file, tries, then),
            Ok(_) => unexpected(reply),
            Err(ClientError::Namespace(NamespaceError::NotFound)) => this.create_again(reply, open, tries, then),
            Err(error) => then(reply, Err(error)),
        });
    }

    fn create_again(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, tries: u32, then: Then) {
        let this = self.clone();
        self.calls.ask_all(reply, open.create.clone(), move |reply, created| match created {
            Err(ClientError::Namespace(NamespaceError::Exists)) => this.try_existing(reply, open, tries, then),
            created => then(reply, created),
        });
    }

    fn check_found(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, file: Attributes, tries: u32, then: Then) {
        let this = self.clone();
        self.calls.ask(reply, Call::GetAttributes { inode: open.place.parent }, move |reply, parent| match parent {
            Answered::Attributes(parent) if surely_may_open(&open, &parent, &file) => {
                this.open_found(reply, open, file.inode, tries, then);
            }
            _ => this.leave_to_kernel(reply),
        });
    }

    fn open_found(self: &Arc<Self>, reply: Reply, open: OpenOrCreate, inode: InodeId, tries: u32, then: Then) {
        let this = self.clone();
        self.calls.ask_all(reply, Call::Open { inode, mode: open.mode }, move |reply, opened| match opened {
            Ok(Answered::Opened { handle, attributes, .. }) if open.flags.cast_signed() & libc::O_TRUNC == 0 => {
                then(reply, Ok(existing(attributes, handle)));
            }
            // The kernel does not truncate a file that it believes to be new.
            Ok(Answered::Opened { handle, .. }) => this.truncate_found(reply, inode, handle, then),
            Err(error) if is_gone(&error) => this.try_existing(reply, open, tries, then),
            failed => then(reply, failed),
        });
    }

    fn truncate_found(&self, reply: Reply, inode: InodeId, handle: HandleId, then: Then) {
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        let volume = self.volume.clone();
        self.calls.ask_all(reply, Call::SetAttributes { inode, set }, move |reply, truncated| match truncated {
            Ok(Answered::Attributes(attributes)) => then(reply, Ok(existing(attributes, handle))),
            failed => {
                volume.release_handle(handle);
                then(reply, failed);
            }
        });
    }

    fn leave_to_kernel(&self, reply: Reply) {
        self.retries.begin(reply.pid());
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
    let owner = file.mode >> 6;
    let group = file.mode >> 3;
    let others = file.mode;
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
