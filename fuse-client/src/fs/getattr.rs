//! Reads the attributes of inodes, and the totals of the volume.

use super::access_time::AccessTimes;
use super::calls::{Calls, unexpected};
use super::common::Common;
use super::remote_renames::RemoteRenames;
use super::replaced::ReplacedNames;
use super::replies::Replies;
use super::view::MountView;
use super::waiting::Patience;
use crate::cache::{Asked, Busy, Cache};
use crate::device::{Answer, Reply};
use crate::errno;
use crate::handles::Handles;
use holdfast_client::{Call, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use std::sync::Arc;
use std::time::Duration;

/// A GETATTR that waits for its attributes.
struct Fetch {
    inode: InodeId,
    handle: Option<u64>,
    asked: Asked,
    /// Defers background drops of the file's pages until the reply.
    look: Option<Busy>,
}

/// Serves GETATTR, STATX and STATFS.
pub(super) struct AttributeReads {
    view: Arc<MountView>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    calls: Arc<Calls>,
    replies: Arc<Replies>,
    replaced: Arc<ReplacedNames>,
    remote_renames: Arc<RemoteRenames>,
    access_times: Arc<AccessTimes>,
}

impl AttributeReads {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            view: common.view.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            calls: common.calls.clone(),
            replies: Replies::new(common),
            replaced: ReplacedNames::new(common),
            remote_renames: RemoteRenames::new(common),
            access_times: AccessTimes::new(common),
        })
    }

    /// `handle` is set when the kernel revalidates an open file before a cached read (see `access_time`). A path walk
    /// waits here until the directory's stale names are gone.
    pub fn get(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: Option<u64>) {
        let request = self.cache.attributes().begin_request(inode);
        let reply = reply.preceded_by(move || drop(request));
        let this = self.clone();
        self.cache.names().after_names(inode, reply.pid(), move || this.fetch(reply, inode, handle, true));
    }

    /// Answers another request with the current attributes.
    pub fn answer_current(self: &Arc<Self>, reply: Reply, inode: InodeId) {
        self.fetch(reply, inode, None, true);
    }

    /// `may_follow`: if another host has moved the directory, the kernel learns its new place first (see
    /// `remote_renames`).
    fn fetch(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: Option<u64>, may_follow: bool) {
        if let Some(last) = self.cache.known().last_of(inode) {
            return self.replies.answer_attributes(reply, last);
        }
        let patience = if inode == self.view.get().root { Patience::LongUnlessUnmounting } else { Patience::Long };
        let look = self.cache.files().look(inode);
        let fetch = Fetch { inode, handle, asked: Asked::by(reply.pid(), handle), look };
        let this = self.clone();
        self.calls.ask_all_within(reply, Call::GetAttributes { inode }, patience, move |reply, result| match result {
            Ok(Answered::Attributes(attributes))
                if may_follow && this.remote_renames.needs_walk(&attributes, reply.pid()) =>
            {
                let again = this.clone();
                this.remote_renames
                    .follow_then(&attributes, reply.pid(), move || again.fetch(reply, inode, handle, false));
            }
            Ok(Answered::Attributes(attributes)) => this.count_read(reply, fetch, attributes),
            Ok(_) => unexpected(reply),
            Err(error) => match this.replaced.last_of_removed(inode, &error) {
                Some(last) => this.replies.answer_attributes(reply, last),
                None => this.replaced.fail_attributes(reply, inode, &error),
            },
        });
    }

    /// Sets the access time if the request precedes a cached read that must do so.
    fn count_read(self: &Arc<Self>, reply: Reply, fetch: Fetch, attributes: Attributes) {
        let is_due =
            |number: &u64| self.handles.reads_cached(*number) && self.access_times.awaits_cached_read(&attributes);
        let Some(number) = fetch.handle.filter(is_due) else { return self.answer(reply, fetch, attributes) };
        let this = self.clone();
        self.calls.ask(reply, Call::MarkRead { handle: HandleId(number) }, move |reply, _| {
            let calls = this.calls.clone();
            calls.ask_attributes(reply, fetch.inode, move |reply, attributes| this.answer(reply, fetch, attributes));
        });
    }

    fn answer(&self, reply: Reply, fetch: Fetch, attributes: Attributes) {
        let Fetch { asked, look, .. } = fetch;
        let replies = self.replies.clone();
        self.replies.after_pages(asked, attributes, move |attributes| {
            replies.answer_attributes(reply, attributes);
            drop(look);
        });
    }

    /// Also returns the birth time, which `stat(2)` does not show.
    pub fn get_all(self: &Arc<Self>, reply: Reply, inode: InodeId) {
        if let Some(last) = self.cache.known().last_of(inode) {
            return reply.finish(Ok(Answer::AllAttributes(last, Duration::ZERO)));
        }
        let look = self.cache.files().look(inode);
        let asked = Asked::by(reply.pid(), None);
        let this = self.clone();
        self.calls.ask_all(reply, Call::GetAttributes { inode }, move |reply, result| match result {
            Ok(Answered::Attributes(attributes)) => {
                let replies = this.replies.clone();
                this.replies.after_pages(asked, attributes, move |attributes| {
                    replies.answer_all_attributes(reply, attributes);
                    drop(look);
                });
            }
            Ok(_) => unexpected(reply),
            Err(error) => match this.replaced.last_of_removed(inode, &error) {
                Some(last) => reply.finish(Ok(Answer::AllAttributes(last, Duration::ZERO))),
                None => reply.error(errno::of_client(&error)),
            },
        });
    }

    pub fn stat_volume(&self, reply: Reply) {
        self.calls.ask_within(
            reply,
            Call::StatVolume,
            Patience::LongUnlessUnmounting,
            |reply, answered| match answered {
                Answered::Usage(usage) => reply.finish(Ok(Answer::Usage(usage))),
                _ => unexpected(reply),
            },
        );
    }
}
