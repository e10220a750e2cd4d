//! A store with many more extent files than it may keep open.

use super::space::punch;
use super::*;
use holdfast_journal::memory::{Loss, MemoryFile};
use holdfast_journal::shortage::Shortage;
use holdfast_journal::{DiskFile, Space};
use holdfast_types::fault::FaultKind;
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

const CACHED_MAX: usize = 2;
const DIRTY_MAX: usize = 4;
/// Each chunk fills one file.
const FILE_BYTES: usize = 64 << 10;

/// What has happened to the handles of extent files.
#[derive(Default)]
struct Handles {
    open: usize,
    open_max: usize,
    opened: usize,
    closed_unsynced: usize,
    lacks_descriptors: bool,
}

#[derive(Clone)]
struct CountingDisk(MemoryDisk, Arc<Mutex<Handles>>);

struct CountedFile {
    file: MemoryFile,
    handles: Arc<Mutex<Handles>>,
    is_dirty: AtomicBool,
}

impl CountingDisk {
    fn counted(&self, name: &str, file: MemoryFile) -> io::Result<CountedFile> {
        let handles = if name.starts_with("extent-") { Arc::clone(&self.1) } else { Arc::default() };
        let mut counts = handles.lock();
        if counts.lacks_descriptors {
            return Err(rustix::io::Errno::MFILE.into());
        }
        counts.open += 1;
        counts.opened += 1;
        counts.open_max = counts.open_max.max(counts.open);
        drop(counts);
        Ok(CountedFile { file, handles, is_dirty: AtomicBool::new(false) })
    }
}

impl Disk for CountingDisk {
    type File = CountedFile;

    fn open(&self, name: &str) -> io::Result<CountedFile> {
        self.counted(name, self.0.open(name)?)
    }

    fn create(&self, name: &str) -> io::Result<CountedFile> {
        self.counted(name, self.0.create(name)?)
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.0.exists(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }

    fn space(&self) -> io::Result<Space> {
        self.0.space()
    }
}

impl DiskFile for CountedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.is_dirty.store(true, Ordering::Relaxed);
        self.file.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.is_dirty.store(false, Ordering::Relaxed);
        self.file.sync_data()
    }

    fn bytes_len(&self) -> io::Result<u64> {
        self.file.bytes_len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn allocate_at(&self, offset: u64, length: u64) -> io::Result<()> {
        self.file.allocate_at(offset, length)
    }

    fn bytes_allocated(&self) -> io::Result<u64> {
        self.file.bytes_allocated()
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        self.file.punch_hole(offset, length)
    }
}

impl Drop for CountedFile {
    fn drop(&mut self) {
        let mut handles = self.handles.lock();
        handles.open -= 1;
        handles.closed_unsynced += usize::from(*self.is_dirty.get_mut());
    }
}

struct Rig {
    disk: CountingDisk,
    table: MemoryTable,
    store: ChunkStore<CountingDisk>,
    count: u64,
}

impl Rig {
    fn open(disk: MemoryDisk, table: MemoryTable, count: u64) -> Self {
        let options = StoreOptions {
            file_bytes: FILE_BYTES as u64,
            step_bytes: FILE_BYTES as u64,
            files_cached_max: CACHED_MAX,
            files_dirty_max: DIRTY_MAX,
            ..StoreOptions::for_simulation()
        };
        let disk = CountingDisk(disk, Arc::default());
        let store = ChunkStore::open(disk.clone(), Arc::new(table.clone()), OWNER, options).expect("opens");
        Self { disk, table, store, count }
    }

    fn with_files(files: u64) -> Self {
        let mut rig = Self::open(MemoryDisk::new(1), MemoryTable::new(), 0);
        for index in 0..files {
            rig.apply(write(chunk(2, index), 0, vec![1; FILE_BYTES])).expect("written");
        }
        assert_eq!(rig.store.writer.extents.sizes().len() as u64, files);
        rig
    }

    fn after_power_loss(self) -> Self {
        Self::open(self.disk.0.restart(Loss::Power), self.table, self.count)
    }

    fn apply(&mut self, change: Change) -> Result<(), LocalError> {
        self.count += 1;
        self.store.apply(&[op(0, self.count, change)])[0]
    }

    /// Changes the first byte of some chunks, which reads their first blocks and writes them in place.
    fn patch(&mut self, mut chunks: std::ops::Range<u64>, byte: u8) -> Result<(), LocalError> {
        chunks.try_for_each(|index| self.apply(write(chunk(2, index), 0, vec![byte])))
    }

    fn assert_patched(&self, chunks: std::ops::Range<u64>, byte: u8) {
        for index in chunks {
            assert_eq!(read(&self.store, 0, chunk(2, index), 0, 2).expect("read"), vec![byte, 1], "chunk {index}");
        }
    }

    fn assert_bounded(&self) {
        let Handles { open_max, closed_unsynced, .. } = *self.disk.1.lock();
        // The cache opens a file before it closes another.
        assert!(open_max <= CACHED_MAX + 1 + DIRTY_MAX, "{open_max} files were open at once");
        assert_eq!(closed_unsynced, 0, "handles that were closed before their sync");
    }
}

#[test]
fn open_files_do_not_grow_with_the_data_and_none_closes_before_its_sync() {
    for files in [10, 100] {
        let mut rig = Rig::with_files(files);
        rig.patch(0..files, 7).expect("written");
        rig.assert_patched(0..files, 7);
        rig.assert_bounded();
        // The first start replays the writes. The second needs them to be durable in the extent files.
        for _ in 0..2 {
            rig = rig.after_power_loss();
            rig.assert_patched(0..files, 7);
            rig.assert_bounded();
        }
        rig.apply(Change::DeleteVolume { volume: VolumeId(1) }).expect("deleted");
        rig.store.checkpoint().expect("freed");
        rig = rig.after_power_loss();
        punch(&mut rig.store);
        rig.assert_bounded();
    }
}

#[test]
fn a_start_opens_each_full_file_once() {
    let mut rig = Rig::with_files(20);
    rig.store.checkpoint().expect("durable");
    assert_eq!(rig.after_power_loss().disk.1.lock().opened, 20);
}

#[test]
fn a_failed_sync_before_a_close_fails_the_store_and_loses_nothing() {
    let mut rig = Rig::with_files(10);
    let last = DIRTY_MAX as u64;
    rig.patch(0..last, 7).expect("written");
    assert!(rig.store.wants_checkpoint());
    // The journal's sync comes first.
    rig.disk.0.fail_sync(2);
    assert_eq!(rig.patch(last..last + 1, 7), Err(LocalError::Failed));
    let fault = rig.store.fault().expect("failed");
    assert!(matches!(fault.kind, FaultKind::FileSync(_)) && fault.reason.contains("extent file"), "{fault:?}");
    assert_eq!(rig.store.checkpoint(), Err(LocalError::Failed));
    rig.after_power_loss().assert_patched(0..last, 7);
}

#[test]
fn a_checkpoint_fails_if_a_sync_of_the_writer_took_its_error() {
    let mut rig = Rig::with_files(1);
    rig.patch(0..1, 7).expect("written");
    let job = rig.store.begin_checkpoint();
    rig.disk.0.fail_sync(1);
    // The writer has seen the error, and has yet to fail the store.
    let fresh = crate::chunk_store::record::Placed { file: 0, start: 1, bytes: vec![1; 4096].into() };
    rig.store.writer.extents.write_fresh(&[fresh]).expect_err("the sync fails");
    assert_eq!(job.run(), Err(LocalError::Failed));
    rig.after_power_loss().assert_patched(0..1, 7);
}

#[test]
fn a_file_that_does_not_open_is_a_shortage_and_no_damage() {
    let (group, chunk) = (GroupId(0), chunk(2, 0));
    let read = LocalCommand::Read { group, chunk, offset: 0, length: 1 };
    for command in [Some(read), Some(LocalCommand::Check { group, chunk }), None] {
        let mut rig = Rig::with_files(5);
        rig.disk.1.lock().lacks_descriptors = true;
        let result = match &command {
            Some(command) => rig.store.reader().serve(command).map(drop),
            None => rig.patch(0..1, 7),
        };
        assert_eq!(result, Err(LocalError::Failed), "{command:?}");
        assert_eq!(Shortage::of(rig.store.fault().expect("failed").kind), Some(Shortage::Process));
        assert_eq!(rig.store.reader().blocks_damaged(), 0);
    }
}

#[test]
fn the_event_loop_opens_no_file() {
    let rig = Rig::with_files(5);
    let is_served = |index| {
        let command = LocalCommand::Read { group: GroupId(0), chunk: chunk(2, index), offset: 0, length: 1 };
        rig.store.reader().plan_without_waiting(&command).is_some()
    };
    rig.assert_patched(0..3, 1);
    assert_eq!([2, 1, 0].map(is_served), [true, true, false]);
}
