//! What `crate::echo` may know and do: it sees the kernel's caches, and reads from the volume.
//!
//! Invariant: no method makes a call that changes the volume. Only [`KernelView::recall`] takes a lease which no program
//! here needs.

use super::common::Common;
use super::replies::Replies;
use super::retries::is_gone;
use super::view::MountView;
use crate::cache::{Asked, Cache};
use crate::device::{Answer, Reply};
use crate::pool;
use crate::volume::Volume;
use holdfast_client::{Call, ClientError, PageLease, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::changes::Peek;
use holdfast_wire::namespace::Attributes;
use rustix::io::Errno;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// How long an echo waits for attributes while it holds the file system and the file's lock. If every attempt times
/// out, the mount raises a less specific event instead.
const ATTRIBUTES_TIMEOUT: Duration = Duration::from_secs(1);

/// The file system, without the means to change it.
pub(crate) struct KernelView {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    replies: Arc<Replies>,
}

impl KernelView {
    pub(super) fn new(common: &Common) -> Self {
        Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            replies: Replies::new(common),
        }
    }

    /// Whether other hosts use a file, or one is about to.
    pub fn is_shared(&self, file: InodeId) -> bool {
        self.volume.takes_turns() && self.volume.page_lease(file) != PageLease::Exclusive
    }

    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// The mounted directory.
    pub fn root(&self) -> InodeId {
        self.view.get().root
    }

    /// The inode that the kernel means by a node id.
    pub fn inode_of(&self, node: InodeId) -> InodeId {
        self.view.inode_of(node)
    }

    pub fn generation_of(&self, node: InodeId) -> u32 {
        self.view.generation_of(node)
    }

    /// Starts a read.
    pub fn read(&self, peek: Peek) -> mpsc::Receiver<Result<Answered, ClientError>> {
        self.start(Call::Peek(peek))
    }

    /// Starts a read that ends another host's write lease on an inode. That host then commits its changes, and tells the
    /// leader whether the file is open.
    pub fn recall(&self, inode: InodeId) -> mpsc::Receiver<Result<Answered, ClientError>> {
        self.start(Call::GetAttributes { inode })
    }

    fn start(&self, call: Call) -> mpsc::Receiver<Result<Answered, ClientError>> {
        let (sender, answer) = mpsc::channel();
        self.volume.call(call, Box::new(move |result| drop(sender.send(result))));
        answer
    }

    /// Answers with an inode's committed attributes. `answer` gets `None` if the inode is deleted. `is_set`: the request is
    /// a `SETATTR`, whose reply the kernel never ignores.
    pub fn answer_as_committed(
        &self,
        reply: Reply,
        inode: InodeId,
        is_set: bool,
        answer: impl FnOnce(Option<Attributes>) -> Answer + Send + 'static,
    ) {
        let thread = reply.pid();
        let asked = Asked::by(thread, None);
        let replies = self.replies.clone();
        let files = self.cache.files().clone();
        let peeked = self.read(Peek::Attributes(inode));
        pool::run(move || match peeked.recv_timeout(ATTRIBUTES_TIMEOUT) {
            Ok(Ok(Answered::Attributes(attributes))) => {
                let (recorder, cache) = (replies.clone(), files.clone());
                let tell = move |current| {
                    let send = move |size_max| {
                        let current = recorder.for_echo(&reply, asked, current, is_set, size_max);
                        reply.finish(Ok(answer(Some(current))));
                    };
                    if is_set { cache.set_for_echo(inode, thread, send) } else { send(cache.size_max(inode)) }
                };
                // A drop would make the kernel ignore a short read, on which a mount depends that cannot lower sizes.
                if (files.is_cut(inode) && !files.lowers_sizes()) || files.may_skip_pages(&attributes) {
                    tell(attributes);
                } else {
                    replies.after_pages(asked, attributes, tell);
                }
            }
            Ok(Err(error)) if is_gone(&error) => reply.finish(Ok(answer(None))),
            _ => reply.error(Errno::INTR),
        });
    }
}
