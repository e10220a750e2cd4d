//! Reads into the page cache that meet another host's guard (docs/design/mount.md).
//!
//! A request does not say which of its pages a program needs. So one of several pages fails at once. The kernel takes that
//! for a failed read-ahead, and asks again for the one page that it needs. Only that request waits.

use super::calls::Calls;
use super::common::Common;
use super::hand_overs::HandOvers;
use crate::device::Reply;
use crate::errno;
use foldhash::HashMap;
use holdfast_client::{Call, ClientError, HandleId};
use holdfast_types::InodeId;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::NamespaceError;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The kernel repeats a failed read-ahead of one page too. For this long, such a request does not wait a second time.
const REPEAT_TIME: Duration = Duration::from_millis(500);

/// Makes those reads wait or fail.
pub(super) struct GuardedReads {
    calls: Arc<Calls>,
    hand_overs: Arc<HandOvers>,
    /// When the wait for a page has ended in vain, by file and offset.
    refused: Mutex<HashMap<(InodeId, u64), Instant>>,
}

impl GuardedReads {
    pub fn new(common: &Common, hand_overs: &Arc<HandOvers>) -> Arc<Self> {
        Arc::new(Self { calls: common.calls.clone(), hand_overs: hand_overs.clone(), refused: Mutex::default() })
    }

    /// Calls `again` once the guard of these pages has ended.
    pub fn wait(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        handle: HandleId,
        pages: Range<u64>,
        again: impl FnOnce(Reply) + Send + 'static,
    ) {
        let page = (inode, pages.start);
        let is_repeated = || self.refused.lock().remove(&page).is_some_and(|at| at.elapsed() < REPEAT_TIME);
        if pages.end - pages.start > rustix::param::page_size() as u64 || is_repeated() {
            return reply.error(Errno::BUSY);
        }
        self.hand_overs.set_aside(inode, pages.clone());
        let call = Call::AwaitPages { handle, pages: ByteRange::new(pages.start, pages.end) };
        let this = self.clone();
        self.calls.ask_all(reply, call, move |reply, result| {
            if matches!(result, Err(ClientError::Namespace(NamespaceError::Busy))) {
                let mut refused = this.refused.lock();
                refused.retain(|_, at| at.elapsed() < REPEAT_TIME);
                refused.insert(page, Instant::now());
            }
            this.hand_overs.take_up(inode, pages, move || match result {
                Ok(_) => again(reply),
                Err(error) => reply.error(errno::of_client(&error)),
            });
        });
    }
}
