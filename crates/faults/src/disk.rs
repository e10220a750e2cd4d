//! A [`Disk`] wrapper that injects the delays and errors of the fault plan.

use crate::current;
use crate::plan::{DiskFaults, Plan};
use holdfast_config::Span;
use holdfast_journal::ReadRing;
use holdfast_journal::disk::{Disk, DiskFile, Read, Space, Write};
use holdfast_types::prng::mix;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The kind of I/O that an operation performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    /// A write to the page cache. It can fail, but is never delayed.
    Cached,
    Write,
    Sync,
}

/// Injects the faults of one disk, and counts its operations.
#[derive(Debug)]
struct Injector {
    id: Option<u32>,
    operations: AtomicU64,
}

impl Injector {
    /// Returns the plan if it applies to this disk.
    fn faults(&self) -> Option<Arc<Plan>> {
        let plan = current();
        let named = plan.disk.ids.is_empty() || self.id.is_some_and(|id| plan.disk.ids.contains(&id));
        named.then_some(plan)
    }

    /// For each kind of I/O in one operation, sleeps for its delay and then possibly fails.
    fn inject(&self, kinds: &[Kind]) -> io::Result<()> {
        let Some(plan) = self.faults() else { return Ok(()) };
        for kind in kinds {
            if let Some(Span(delay)) = delay(&plan.disk, *kind) {
                std::thread::sleep(delay);
            }
            self.fail(&plan, *kind)?;
        }
        Ok(())
    }

    fn fail(&self, plan: &Plan, kind: Kind) -> io::Result<()> {
        let probability = match kind {
            Kind::Read => plan.disk.read_error,
            Kind::Cached | Kind::Write => plan.disk.write_error,
            Kind::Sync => plan.disk.sync_error,
        };
        if probability <= 0.0 {
            return Ok(());
        }
        let number = self.operations.fetch_add(1, Ordering::Relaxed);
        let drawn = (mix(plan.seed ^ mix(number)) >> 11) as f64 / (1u64 << 53) as f64;
        if drawn < probability { Err(rustix::io::Errno::IO.into()) } else { Ok(()) }
    }

    /// Whether reads must miss the page cache, so that they inject the read faults.
    fn bypasses_cache(&self) -> bool {
        self.faults().is_some_and(|plan| plan.disk.read_delay.is_some() || plan.disk.read_error > 0.0)
    }
}

fn delay(faults: &DiskFaults, kind: Kind) -> Option<Span> {
    match kind {
        Kind::Read => faults.read_delay,
        Kind::Write => faults.write_delay,
        Kind::Sync => faults.sync_delay,
        Kind::Cached => None,
    }
}

/// A disk with injected faults.
#[derive(Clone, Debug)]
pub struct FaultyDisk<D> {
    inner: D,
    injector: Arc<Injector>,
}

/// A file on a [`FaultyDisk`].
#[derive(Debug)]
pub struct FaultyFile<F> {
    inner: F,
    injector: Arc<Injector>,
}

impl<D> FaultyDisk<D> {
    /// Wraps `inner`. Plans select the disk by `id`.
    pub fn new(inner: D, id: Option<u32>) -> Self {
        Self { inner, injector: Arc::new(Injector { id, operations: AtomicU64::new(0) }) }
    }

    fn file<F>(&self, inner: F) -> FaultyFile<F> {
        FaultyFile { inner, injector: Arc::clone(&self.injector) }
    }
}

impl<D: Disk> Disk for FaultyDisk<D> {
    type File = FaultyFile<D::File>;

    fn open(&self, name: &str) -> io::Result<Self::File> {
        self.inner.open(name).map(|file| self.file(file))
    }

    fn create(&self, name: &str) -> io::Result<Self::File> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.create(name).map(|file| self.file(file))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.inner.exists(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.rename(from, to)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.injector.inject(&[Kind::Sync])?;
        self.inner.sync_directory()
    }

    fn space(&self) -> io::Result<Space> {
        self.inner.space()
    }

    fn reads_at_once(&self) -> usize {
        self.inner.reads_at_once()
    }

    fn read_many(&self, reads: Vec<Read<'_, Self::File>>, done: &mut dyn FnMut(usize, io::Result<Vec<u8>>)) {
        // The reads run concurrently, so they share one delay.
        let plan = self.injector.faults();
        if let Some(Span(delay)) = plan.as_ref().and_then(|plan| plan.disk.read_delay) {
            std::thread::sleep(delay);
        }
        let inner = |Read { file, offset, buffer }| Read { file: &(file as &Self::File).inner, offset, buffer };
        self.inner.read_many(reads.into_iter().map(inner).collect(), &mut |index, result| {
            let fault = plan.as_ref().map_or(Ok(()), |plan| self.injector.fail(plan, Kind::Read));
            done(index, fault.and(result));
        });
    }

    fn read_ring(&self) -> Option<ReadRing> {
        self.inner.read_ring()
    }

    fn write_many_past_cache(&self, writes: &[Write<'_, Self::File>]) -> io::Result<()> {
        self.injector.inject(&[Kind::Write])?;
        let mut inner = Vec::with_capacity(writes.len());
        for Write { file, offset, bytes } in writes {
            inner.push(Write { file: &file.inner, offset: *offset, bytes });
        }
        self.inner.write_many_past_cache(&inner)
    }

    fn sync_many(&self, files: &[&Self::File]) -> io::Result<()> {
        self.injector.inject(&[Kind::Sync])?;
        let files: Vec<&D::File> = files.iter().map(|file| &file.inner).collect();
        self.inner.sync_many(&files)
    }
}

impl<F: DiskFile> DiskFile for FaultyFile<F> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.injector.inject(&[Kind::Read])?;
        self.inner.read_at(buffer, offset)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
        if self.injector.bypasses_cache() { Ok(false) } else { self.inner.read_cached_at(buffer, offset) }
    }

    fn descriptor(&self, is_direct: bool) -> Option<BorrowedFd<'_>> {
        if self.injector.bypasses_cache() { None } else { self.inner.descriptor(is_direct) }
    }

    fn write_vectored_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.write_vectored_at(parts, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.write_at(bytes, offset)
    }

    fn write_past_cache_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.injector.inject(&[Kind::Write])?;
        self.inner.write_past_cache_at(bytes, offset)
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        // A durable write is one request to the disk, so only the longer delay applies.
        let late = self.injector.faults().and_then(|plan| plan.disk.write_delay.max(plan.disk.sync_delay));
        if let Some(Span(delay)) = late {
            std::thread::sleep(delay);
        }
        if let Some(plan) = self.injector.faults() {
            self.injector.fail(&plan, Kind::Write)?;
            self.injector.fail(&plan, Kind::Sync)?;
        }
        self.inner.write_durable_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.injector.inject(&[Kind::Sync])?;
        self.inner.sync_data()
    }

    fn bytes_len(&self) -> io::Result<u64> {
        self.inner.bytes_len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.set_len(bytes)
    }

    fn allocate_at(&self, offset: u64, length: u64) -> io::Result<()> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.allocate_at(offset, length)
    }

    fn bytes_allocated(&self) -> io::Result<u64> {
        self.inner.bytes_allocated()
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        self.injector.inject(&[Kind::Cached])?;
        self.inner.punch_hole(offset, length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::install;
    use holdfast_journal::MemoryDisk;
    use std::time::{Duration, Instant};

    /// A single test, because the plan is global to the process.
    #[test]
    fn disk_injects_only_the_planned_faults() {
        let disk = FaultyDisk::new(MemoryDisk::new(1), Some(1));
        let other = FaultyDisk::new(MemoryDisk::new(1), Some(2));
        let file = disk.create("a").expect("created");
        let spared = other.create("a").expect("created");
        let plan = |text: &str| {
            let plan = format!("[disk]\nids = [1]\n{text}");
            install(holdfast_config::parse(&plan, std::path::Path::new("p")).expect("a plan"));
        };
        let mut buffer = [0; 4];
        file.write_durable_at(b"abcd", 0).expect("nothing fails");
        plan("write-error = 1.0");
        assert_eq!(file.write_durable_at(b"xxxx", 0).expect_err("fails").raw_os_error(), Some(5));
        assert!(file.write_at(b"xxxx", 0).is_err() && file.sync_data().is_ok());
        spared.write_durable_at(b"abcd", 0).expect("another disk");
        plan("sync-error = 1.0");
        assert!(file.write_at(b"efgh", 0).is_ok() && file.sync_data().is_err() && disk.sync_directory().is_err());
        assert!(disk.sync_many(&[&file]).is_err() && file.write_durable_at(b"xxxx", 0).is_err());
        plan("read-error = 1.0");
        assert!(file.read_at(&mut buffer, 0).is_err());
        assert!(!file.read_cached_at(&mut buffer, 0).expect("left to the read proper"));
        let mut ended = Vec::new();
        disk.read_many(vec![Read { file: &file, offset: 0, buffer: vec![0; 4] }], &mut |_, read| ended.push(read));
        assert!(matches!(ended.as_slice(), [Err(_)]));
        plan("read-error = 0.5");
        let failed = (0..1000).filter(|_| file.read_at(&mut buffer, 0).is_err()).count();
        assert!((400..600).contains(&failed), "{failed} of 1000");
        plan("read-delay = \"40 ms\"\nwrite-delay = \"20 ms\"\nsync-delay = \"30 ms\"");
        let took = |work: &dyn Fn()| {
            let begun = Instant::now();
            work();
            begun.elapsed()
        };
        let at_least = |ms: u64, work: &dyn Fn()| assert!(took(work) >= Duration::from_millis(ms));
        at_least(40, &|| file.read_at(&mut [0; 4], 0).expect("late"));
        at_least(30, &|| file.write_durable_at(b"abcd", 0).expect("late"));
        at_least(20, &|| file.write_past_cache_at(b"abcd", 0).expect("late"));
        at_least(30, &|| disk.sync_many(&[&file, &file]).expect("late"));
        plan("");
        assert!(file.read_at(&mut buffer, 0).is_ok());
        assert_eq!(&buffer, b"abcd");
    }
}
