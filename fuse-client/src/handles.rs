//! Open files: the kernel's handle numbers and the client's handles behind them.
//!
//! The kernel's handle number is that of the client handle that `open` created. A second client handle with the
//! opposite `O_APPEND` setting is opened on demand, for two reasons: `fcntl` can change the flag later, and the kernel
//! writes back mapped pages at their own offsets through any handle of the file, even one that appends.

use crate::journal::Store;
use foldhash::HashMap;
use holdfast_client::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_client::{HandleId, OpenMode, Reopened};
use holdfast_types::InodeId;
use parking_lot::Mutex;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct OpenFile {
    inode: InodeId,
    mode: OpenMode,
    other: Option<HandleId>,
    may_map: bool,
    /// The request that opened it.
    request: u64,
    /// Reads through it use the page cache and set the access time. Not stored in the recovery journal.
    #[serde(skip)]
    reads_cached: bool,
    /// It was opened to use the page cache. Not stored in the recovery journal.
    #[serde(skip)]
    is_cached: bool,
    /// The thread that has opened it for writing or has written last. 0 if unknown.
    #[serde(skip)]
    writer: u32,
    /// The thread that has opened it for writing. 0 if unknown.
    #[serde(skip)]
    opener: u32,
}

/// The client handle to use for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForWrite {
    /// An open handle.
    Ready(HandleId),
    /// The caller must open a handle first, then call [`Handles::set_other`].
    Open(InodeId, OpenMode),
    /// No such handle.
    Unknown,
}

/// The latest write that has failed through an open file.
#[derive(Clone, Copy, Debug)]
pub struct FailedWrite {
    /// Its caller, or 0 if that is not visible.
    pub thread: u32,
    /// The end that the kernel has assumed.
    pub end: u64,
}

/// The table of open files.
#[derive(Debug, Default)]
pub struct Handles(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    files: HashMap<u64, OpenFile>,
    /// How many open files of an inode may have a shared writable mapping.
    mappable: HashMap<InodeId, usize>,
    /// How many open files an inode has.
    open: HashMap<InodeId, usize>,
    /// Open files that have lost writes for lack of space since their last `fsync`.
    out_of_space: HashMap<u64, Errno>,
    /// The open files through which a write has failed.
    failed_writes: HashMap<u64, FailedWrite>,
    /// How many open files of an inode read through the page cache and set the access time.
    cached_readers: HashMap<InodeId, usize>,
    /// The recovery journal, if this mount has a supervisor.
    store: Option<Arc<Store>>,
}

impl Table {
    fn note(&self, number: u64) {
        if let (Some(store), Some(file)) = (&self.store, self.files.get(&number)) {
            store.put(Key(Kind::Handle, number, 0), file);
        }
    }

    fn count(&mut self, file: &OpenFile) {
        *self.open.entry(file.inode).or_default() += 1;
        if file.may_map {
            *self.mappable.entry(file.inode).or_default() += 1;
        }
    }
}

fn count_down(counts: &mut HashMap<InodeId, usize>, inode: InodeId) {
    if let Entry::Occupied(mut count) = counts.entry(inode) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

impl Handles {
    /// Whether a file is open.
    pub fn is_open(&self, inode: InodeId) -> bool {
        self.0.lock().open.contains_key(&inode)
    }

    /// Records open files in the recovery journal from now on.
    pub fn remember(&self, store: Arc<Store>) {
        self.0.lock().store = Some(store);
    }

    /// Restores the previous worker's open files. Returns their client handles.
    pub fn restore(&self, memory: &JournalRecords) -> Vec<Reopened> {
        let mut table = self.0.lock();
        let mut handles = Vec::new();
        for (Key(_, number, _), value) in memory.of(Kind::Handle) {
            let Ok(file) = value.read::<OpenFile>() else { continue };
            handles.push(Reopened { handle: HandleId(*number), inode: file.inode, mode: file.mode });
            handles.extend(file.other.map(|handle| {
                let mode = OpenMode { append: !file.mode.append, ..file.mode };
                Reopened { handle, inode: file.inode, mode }
            }));
            table.count(&file);
            table.files.insert(*number, file);
        }
        handles
    }

    /// Records the file that `request` opened, and returns its kernel handle. `may_map` means that it is open for
    /// reading and writing, as shared writable mappings require. With the write-back cache, writing is enough.
    pub fn opened(&self, handle: HandleId, inode: InodeId, mode: OpenMode, may_map: bool, request: u64) -> u64 {
        let mut table = self.0.lock();
        let file = OpenFile {
            inode,
            mode,
            other: None,
            may_map,
            request,
            reads_cached: false,
            is_cached: false,
            writer: 0,
            opener: 0,
        };
        table.count(&file);
        table.files.insert(handle.0, file);
        table.note(handle.0);
        handle.0
    }

    /// Notes that reads through an open file use the page cache and set the access time.
    pub fn set_reads_cached(&self, number: u64) {
        let Table { files, cached_readers, .. } = &mut *self.0.lock();
        if let Some(file) = files.get_mut(&number) {
            file.reads_cached = true;
            *cached_readers.entry(file.inode).or_default() += 1;
        }
    }

    /// Whether reads through this open file use the page cache and set the access time.
    pub fn reads_cached(&self, number: u64) -> bool {
        self.0.lock().files.get(&number).is_some_and(|file| file.reads_cached)
    }

    /// Whether reads through any open file of an inode do.
    pub fn has_cached_reader(&self, inode: InodeId) -> bool {
        self.0.lock().cached_readers.contains_key(&inode)
    }

    /// Whether the kernel may hold dirty mapped pages of a file. A mapping keeps its file open, so this is true until
    /// the last mapping is gone.
    pub fn may_be_mapped(&self, inode: InodeId) -> bool {
        self.0.lock().mappable.contains_key(&inode)
    }

    /// All files that may have dirty mapped pages.
    pub fn mappable(&self) -> Vec<InodeId> {
        self.0.lock().mappable.keys().copied().collect()
    }

    /// Records the thread that has opened a file for writing. It is also the first [`Self::writer`].
    pub fn set_opener(&self, number: u64, thread: u32) {
        if let Some(file) = self.0.lock().files.get_mut(&number) {
            file.opener = thread;
            file.writer = thread;
        }
    }

    /// The threads that have opened a file so that they can store to a shared mapping of it.
    pub fn mappers(&self, inode: InodeId) -> BTreeSet<u32> {
        self.0
            .lock()
            .files
            .values()
            .filter(|file| file.inode == inode && file.may_map)
            .map(|file| file.opener)
            .collect()
    }

    /// Records the thread whose process will close the file after its latest change, or 0 if that is unknown.
    pub fn set_writer(&self, number: u64, thread: u32) {
        self.0.lock().files.entry(number).and_modify(|file| file.writer = thread);
    }

    /// The thread from [`Self::set_writer`].
    pub fn writer(&self, number: u64) -> u32 {
        self.0.lock().files.get(&number).map_or(0, |file| file.writer)
    }

    /// The inodes that are open for writing.
    pub fn open_for_writing(&self) -> BTreeSet<InodeId> {
        self.0.lock().files.values().filter(|file| file.mode.write).map(|file| file.inode).collect()
    }

    /// Notes that an open file uses the page cache.
    pub fn set_cached(&self, number: u64) {
        self.0.lock().files.entry(number).and_modify(|file| file.is_cached = true);
    }

    /// Whether an open file may have been opened for direct I/O.
    pub fn may_be_direct(&self, number: u64) -> bool {
        self.0.lock().files.get(&number).is_some_and(|file| !file.is_cached)
    }

    /// Records that a thread's write has failed.
    pub fn set_failed_write(&self, number: u64, thread: u32, end: u64) {
        let mut table = self.0.lock();
        if table.files.contains_key(&number) {
            table.failed_writes.insert(number, FailedWrite { thread, end });
        }
    }

    /// The latest write that has failed since [`Self::take_failed_write`].
    pub fn failed_write(&self, number: u64) -> Option<FailedWrite> {
        self.0.lock().failed_writes.get(&number).copied()
    }

    /// Returns that write, and forgets it.
    pub fn take_failed_write(&self, number: u64) -> Option<FailedWrite> {
        self.0.lock().failed_writes.remove(&number)
    }

    /// The mode that a file was opened with.
    pub fn mode(&self, number: u64) -> Option<OpenMode> {
        self.0.lock().files.get(&number).map(|file| file.mode)
    }

    /// The client handle for an appending or a positioned write.
    pub fn for_write(&self, number: u64, append: bool) -> ForWrite {
        match self.0.lock().files.get(&number) {
            None => ForWrite::Unknown,
            Some(file) if file.mode.append == append => ForWrite::Ready(HandleId(number)),
            Some(OpenFile { other: Some(other), .. }) => ForWrite::Ready(*other),
            Some(file) => ForWrite::Open(file.inode, OpenMode { append, ..file.mode }),
        }
    }

    /// Records the second handle. Returns the handle to use, and one to release if another was opened meanwhile or the
    /// file was closed.
    pub fn set_other(&self, number: u64, made: HandleId) -> (Option<HandleId>, Option<HandleId>) {
        let mut table = self.0.lock();
        match table.files.get_mut(&number) {
            None => (None, Some(made)),
            Some(OpenFile { other: Some(other), .. }) => (Some(*other), Some(made)),
            Some(file) => {
                file.other = Some(made);
                table.note(number);
                (Some(made), None)
            }
        }
    }

    /// Records that acknowledged writes to an open file were refused. Every `close` of the file fails from now on,
    /// because the first may close a duplicate descriptor, and the program may ignore that result.
    pub fn set_out_of_space(&self, number: u64, errno: Errno) {
        let mut table = self.0.lock();
        if table.files.contains_key(&number) {
            table.out_of_space.insert(number, errno);
        }
    }

    /// Like [`Self::set_out_of_space`], for every writer of a file: the kernel writes back all their pages through one
    /// of them.
    pub fn set_pages_refused(&self, inode: InodeId, errno: Errno) {
        let Table { files, out_of_space, .. } = &mut *self.0.lock();
        let writers = files.iter().filter(|(_, file)| file.inode == inode && file.may_map);
        out_of_space.extend(writers.map(|(number, _)| (*number, errno)));
    }

    /// The error with which each `close` of an open file fails.
    pub fn out_of_space(&self, number: u64) -> Option<Errno> {
        self.0.lock().out_of_space.get(&number).copied()
    }

    /// Like [`Self::out_of_space`], for an `fsync`, which also clears the error.
    pub fn take_out_of_space(&self, number: u64) -> Option<Errno> {
        self.0.lock().out_of_space.remove(&number)
    }

    /// Removes a file whose last descriptor was closed. Returns the client handles to release.
    pub fn closed(&self, number: u64) -> Vec<HandleId> {
        let mut table = self.0.lock();
        let Some(file) = table.files.remove(&number) else { return Vec::new() };
        if let Some(store) = &table.store {
            store.remove(Key(Kind::Handle, number, 0));
        }
        table.out_of_space.remove(&number);
        table.failed_writes.remove(&number);
        count_down(&mut table.open, file.inode);
        if file.may_map {
            count_down(&mut table.mappable, file.inode);
        }
        if file.reads_cached {
            count_down(&mut table.cached_readers, file.inode);
        }
        [Some(HandleId(number)), file.other].into_iter().flatten().collect()
    }

    /// Open files, for metrics.
    pub fn count(&self) -> usize {
        self.0.lock().files.len()
    }
}

/// Drops the previous worker's open files whose reply never reached the kernel. Their requests are still `waiting`, and
/// will open them again.
pub fn forget_unheard(store: &Store, waiting: &BTreeSet<u64>) {
    for (key, value) in store.memory().of(Kind::Handle) {
        if value.read::<OpenFile>().is_ok_and(|file| waiting.contains(&file.request)) {
            store.remove(*key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_uses_a_handle_with_matching_append_mode() {
        let handles = Handles::default();
        let append = OpenMode { append: true, ..OpenMode::default() };
        let number = handles.opened(HandleId(3), InodeId(9), append, false, 2);
        assert_eq!(handles.for_write(number, true), ForWrite::Ready(HandleId(3)));
        assert_eq!(handles.for_write(number, false), ForWrite::Open(InodeId(9), OpenMode::default()));
        assert_eq!(handles.set_other(number, HandleId(4)), (Some(HandleId(4)), None));
        assert_eq!(handles.set_other(number, HandleId(5)), (Some(HandleId(4)), Some(HandleId(5))));
        assert_eq!(handles.for_write(number, false), ForWrite::Ready(HandleId(4)));
        assert_eq!(handles.closed(number), [HandleId(3), HandleId(4)]);
        assert_eq!(handles.set_other(number, HandleId(6)), (None, Some(HandleId(6))), "closed meanwhile");
        assert_eq!(handles.for_write(number, true), ForWrite::Unknown);
    }

    #[test]
    fn a_file_may_be_mapped_until_its_last_mappable_handle_closes() {
        let handles = Handles::default();
        let open = |handle, may_map| handles.opened(HandleId(handle), InodeId(9), OpenMode::default(), may_map, 2);
        let (read, first, second) = (open(1, false), open(2, true), open(3, true));
        for number in [first, read] {
            handles.closed(number);
            assert!(handles.may_be_mapped(InodeId(9)));
        }
        handles.closed(second);
        assert!(!handles.may_be_mapped(InodeId(9)));
        assert_eq!(handles.count(), 0);
    }
}
