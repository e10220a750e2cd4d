//! A large disk, made of sparse extent files and generated index rows. It prints the figures of
//! `docs/operations/sizing.md`.
//!
//! `HOLDFAST_TEST_DISK_GIB` sets the size. Only group 0 has checksum rows, which would otherwise take a GiB for each TiB.
//!
//! With `HOLDFAST_TEST_DISK_PATH`, the test only fills the empty disk of a stopped node in this way. That node must then
//! run without `fallocate`, or it fills its file system.

use super::*;
use crate::chunk_store::rows::{ChunkRow, Extent, ROW_BLOCKS, SumsRow};
use crate::chunk_store::{files, keys};
use holdfast_journal::{DirectoryDisk, Space, Syncing};
use holdfast_store::{Batch, FjallConfig, FjallTable, Table};
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BLOCKS};
use holdfast_types::size::GIB;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use std::path::Path;
use std::time::Instant;

const GROUPS: u64 = 128;
const FILE_BLOCKS: u64 = 65_536;
/// Whole chunks, and chunks of one block: 20 million on four disks of 16 TiB.
const WHOLE_PER_GIB: u64 = 256;
const SMALL_PER_GIB: u64 = 305;

fn options() -> StoreOptions {
    StoreOptions {
        segment_bytes: 1 << 20,
        batch_bytes_max: 1 << 19,
        ballast_bytes: 0,
        ..StoreOptions::for_disk(Space { total: 1 << 44, available: 0 })
    }
}

fn open_index(path: &Path) -> FjallTable {
    FjallTable::open(&path.join("index"), FjallConfig { caches_rows: false, ..FjallConfig::default() })
        .expect("an index")
}

fn open_store(path: &Path) -> ChunkStore<DirectoryDisk> {
    let disk = DirectoryDisk::open(path, Syncing::Real).expect("it is not locked");
    ChunkStore::open(disk, Arc::new(open_index(path)), OWNER, options()).expect("opens")
}

/// Makes this thread see a file system that cannot reserve space. The store would otherwise fill the sparse files.
fn forbid_fallocate() {
    let rules = [(libc::SYS_fallocate, Vec::new())].into();
    let arch = std::env::consts::ARCH.try_into().expect("a known machine");
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(libc::EOPNOTSUPP as u32), arch);
    let filter: BpfProgram = filter.expect("a filter").try_into().expect("compiles");
    seccompiler::apply_filter(&filter).expect("a thread may forbid itself calls");
}

/// Adds chunks of zeros to a closed store, and returns their blocks. Neighbours on the disk are in different groups.
fn generate(path: &Path, gib: u64) -> u64 {
    let (whole, small) = (gib * WHOLE_PER_GIB, gib * SMALL_PER_GIB);
    let first_block = |inode: u64| inode.min(whole) * CHUNK_BLOCKS + inode.saturating_sub(whole);
    let table = open_index(path);
    let mut batch = Batch::new();
    let mut put = |key: Bytes, value: Bytes| {
        batch.put(key, value);
        if batch.len() == 256 {
            table.commit(std::mem::take(&mut batch)).expect("committed");
        }
    };
    let inodes_of = |group| (group..whole + small).step_by(GROUPS as usize);
    let blocks_of = |inode| (first_block(inode + 1) - first_block(inode)) as u32;
    for inode in (0..GROUPS).flat_map(inodes_of) {
        let (first, blocks) = (first_block(inode), blocks_of(inode));
        let extent = Extent { at: 0, blocks, file: (first / FILE_BLOCKS) as u32, start: (first % FILE_BLOCKS) as u32 };
        let row = ChunkRow { length: blocks * BLOCK_BYTES as u32, extents: vec![extent], ..ChunkRow::default() };
        put(keys::chunk(GroupId((inode % GROUPS) as u32), &chunk(inode, 0)), row.encode());
    }
    let [of_whole, of_small] = [u64::MAX, 1].map(|written| SumsRow { written, ..SumsRow::default() }.encode());
    for inode in inodes_of(0) {
        let sums = if inode < whole { &of_whole } else { &of_small };
        for row in 0..blocks_of(inode).div_ceil(ROW_BLOCKS) {
            put(keys::sums(GroupId(0), &chunk(inode, 0), row), sums.clone());
        }
    }
    table.commit(batch).and_then(|()| table.persist()).expect("durable");
    let blocks = first_block(whole + small);
    for id in 0..blocks.div_ceil(FILE_BLOCKS) {
        let file = std::fs::File::create(path.join(files::name(id as u32))).expect("created");
        file.set_len(FILE_BLOCKS * BLOCK_BYTES).expect("sparse");
    }
    blocks
}

fn timed<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let begun = Instant::now();
    let result = work();
    println!("{what}: {:.1?}", begun.elapsed());
    result
}

fn extent_descriptors(path: &Path) -> usize {
    let prefix = path.canonicalize().expect("exists").join("extent-").display().to_string();
    let targets =
        std::fs::read_dir("/proc/self/fd").expect("listed").filter_map(|entry| entry.ok()?.path().read_link().ok());
    targets.filter(|target| target.to_string_lossy().starts_with(&prefix)).count()
}

fn measure(path: &Path, gib: u64) {
    forbid_fallocate();
    open_store(path).close().expect("closed");
    let blocks = timed("generation", || generate(path, gib));
    let mut store = timed("start", || open_store(path));
    assert_eq!(timed("space report", || store.space()).expect("there").stored, blocks * BLOCK_BYTES);
    assert!(blocks * BLOCK_BYTES > gib * GIB);

    // Each of these chunks is in another file.
    let spread = |n: u64| chunk(n * GROUPS, 0);
    let writes = |byte: u8| -> Vec<LocalOp> {
        (0..100).map(|n| op(0, u64::from(byte) * 100 + n, write(spread(n), 0, vec![byte; 4096]))).collect()
    };
    assert!(timed("100 writes", || store.apply(&writes(1))).iter().all(Result::is_ok));
    timed("their checkpoint", || store.checkpoint()).expect("durable");
    assert!(store.apply(&writes(2)).iter().all(Result::is_ok));
    drop(store);
    let store = timed("start after a crash", || open_store(path));
    assert!((0..100).all(|n| read(&store, 0, spread(n), 4095, 2).expect("read") == vec![2u8, 0]));

    let listed = timed("listing of a group", || list(&store, 0)).len() as u64;
    assert_eq!(listed, (gib * (WHOLE_PER_GIB + SMALL_PER_GIB)).div_ceil(GROUPS));
    let check = LocalCommand::Check { group: GroupId(0), chunk: spread(0) };
    let checked = timed("scrub of a chunk", || store.reader().serve(&check));
    assert!(matches!(checked, Ok(LocalOutcome::Checked { found: Some(found) }) if found.bad.is_empty()));

    let descriptors = extent_descriptors(path);
    let status = std::fs::read_to_string("/proc/self/status").expect("readable");
    let memory: Vec<&str> =
        status.lines().filter(|line| line.starts_with("VmHWM") || line.starts_with("VmRSS")).collect();
    println!("{descriptors} descriptors of extent files\n{}", memory.join("\n"));
    // The scrub has opened one file a second time, for direct I/O.
    assert!(descriptors <= options().files_cached_max + 1, "{descriptors} descriptors");
}

#[test]
fn a_large_disk_serves_with_few_descriptors() {
    let gib = std::env::var("HOLDFAST_TEST_DISK_GIB").map_or(64, |gib| gib.parse().expect("a number of at least 64"));
    if let Some(path) = std::env::var_os("HOLDFAST_TEST_DISK_PATH") {
        let path = Path::new(&path);
        assert!(!path.join(files::name(0)).exists(), "the disk holds data");
        return println!("{} blocks", generate(path, gib));
    }
    let directory = tempfile::tempdir().expect("a directory for the test");
    std::thread::spawn(move || measure(directory.path(), gib)).join().expect("no panic");
}
