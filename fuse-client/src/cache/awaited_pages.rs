//! The pages whose reads wait for another host's guard. The kernel has locked them, so a drop would block there.
//!
//! That host may in turn wait for this one to write its own pages back. Such a read also proves its pages absent, so the
//! drops for a hand-over or a lock leave them out.

use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::ops::Range;

/// The requests in flight bound the number of entries.
#[derive(Default)]
pub struct AwaitedPages(Mutex<HashMap<InodeId, Vec<Range<u64>>>>);

impl AwaitedPages {
    pub fn of(&self, inode: InodeId) -> Vec<Range<u64>> {
        self.0.lock().get(&inode).cloned().unwrap_or_default()
    }

    pub fn add(&self, inode: InodeId, pages: Range<u64>) {
        self.0.lock().entry(inode).or_default().push(pages);
    }

    pub fn remove(&self, inode: InodeId, pages: &Range<u64>) {
        let mut files = self.0.lock();
        files.entry(inode).or_default().retain(|awaited| awaited != pages);
        if files[&inode].is_empty() {
            files.remove(&inode);
        }
    }
}
