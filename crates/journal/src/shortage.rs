//! Tells a disk fault that can pass, a shortage of some resource, from one that cannot.
//!
//! After a shortage a server reopens its logs and tables, which recovers them as after a crash. After a failed sync,
//! the kernel may have dropped the pages and would still serve them from its cache, so it matters what was synced:
//! * A journal or an extent file may be reopened. Recovery rewrites the newest segment, and replays all records since
//!   the last checkpoint. A sync that names a lack of space, as on btrfs, NFS and thin volumes, is therefore a shortage.
//!   With any other error, the device is suspect and the fault lasts.
//! * A table does not rewrite what it recovers, so its failed sync lasts, whatever the error.
//! * A durable append and a write of fresh extents include a sync, but report as writes and are judged as writes. No
//!   operation was acknowledged on the strength of that sync.
//!
//! A fault arrives as text, because that is all that passes through the tables and the pure cores.

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Descriptors that a flush or a compaction opens at once, by eye. With fewer, the process is short of them.
const DESCRIPTORS_FEW: usize = 4;
/// Descriptors that must be free before a server reopens its files.
const DESCRIPTORS_ENOUGH: usize = 16;
/// The file that [`can_write`] creates, and its size.
const TRIAL_NAME: &str = "space-trial";
const TRIAL_BYTES: usize = 1 << 20;
/// The longest wait before a restart.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// After this long without a restart, earlier restarts no longer lengthen the wait.
const FORGOTTEN: Duration = Duration::from_secs(600);

/// What a failed operation lacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Disk space, inodes or quota.
    Space,
    /// File descriptors, memory or threads.
    Process,
}

impl Shortage {
    /// The shortage that an error names, given its text with all causes.
    pub fn named_by(error: &str) -> Option<Self> {
        Fault::parse(error).shortage()
    }
}

/// What failed, and why.
#[derive(Clone, Copy, Debug)]
struct Fault {
    /// Whether it was a sync, and of what.
    sync: Option<Synced>,
    lacks_descriptors: bool,
    lacks_memory: bool,
    lacks_space: bool,
    is_device_error: bool,
    /// A table refuses all work because of an earlier error.
    is_poisoned: bool,
}

#[derive(Clone, Copy, Debug)]
enum Synced {
    /// A journal or an extent file, which recovery rewrites.
    File,
    Table,
}

impl Fault {
    /// The only function that reads a fault's text.
    fn parse(text: &str) -> Self {
        // The `Display` and the `Debug` form of `io::Error`.
        let names = |errno: Errno| {
            let code = errno.raw_os_error();
            text.contains(&format!("(os error {code})")) || text.contains(&format!("code: {code},"))
        };
        let is_sync = text.split(' ').any(|word| word == "sync");
        let synced = if text.contains("sync the table") { Synced::Table } else { Synced::File };
        Self {
            sync: is_sync.then_some(synced),
            lacks_descriptors: names(Errno::MFILE) || names(Errno::NFILE),
            lacks_memory: names(Errno::NOMEM) || names(Errno::NOBUFS) || names(Errno::AGAIN),
            lacks_space: names(Errno::NOSPC) || names(Errno::DQUOT),
            is_device_error: names(Errno::IO) || names(Errno::ROFS),
            is_poisoned: text.contains("Poisoned"),
        }
    }

    fn is_lasting(self) -> bool {
        match self.sync {
            _ if self.is_device_error => true,
            Some(Synced::Table) => true,
            Some(Synced::File) => !self.lacks_space,
            None => false,
        }
    }

    fn shortage(self) -> Option<Shortage> {
        if self.lacks_descriptors {
            Some(Shortage::Process)
        } else if self.is_lasting() {
            None
        } else if self.lacks_memory {
            Some(Shortage::Process)
        } else {
            self.lacks_space.then_some(Shortage::Space)
        }
    }
}

/// Whether the process can open enough files to reopen a disk.
pub fn has_descriptors() -> bool {
    can_open(DESCRIPTORS_ENOUGH)
}

fn can_open(count: usize) -> bool {
    let open = |_| rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    !matches!((0..count).map(open).collect::<Result<Vec<_>, _>>(), Err(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

/// Whether a new file in this directory takes data. Free blocks do not show a lack of quota or inodes. Blocks on I/O.
pub fn can_write(directory: &Path) -> bool {
    let path = directory.join(TRIAL_NAME);
    let trial = || -> io::Result<()> {
        let mut file = std::fs::File::create(&path)?;
        std::fs::remove_file(&path)?;
        file.write_all(&vec![0xa5; TRIAL_BYTES])?;
        file.sync_data()
    };
    trial().is_ok()
}

/// Spaces out a server's in-process restarts. No test shows for certain that a shortage has ended, and each restart
/// also interrupts the server's healthy disks or shards.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestartBackoff {
    last: Option<Instant>,
    /// Restarts that followed each other closely, up to the last.
    streak: u32,
}

impl RestartBackoff {
    /// Records a restart.
    pub fn restarted(&mut self, now: Instant) {
        *self = Self { last: Some(now), streak: self.streak_at(now).saturating_add(1) };
    }

    /// How long a shortage must have been over: `first`, doubled for each recent restart, up to a limit.
    pub fn wait(&self, first: Duration, now: Instant) -> Duration {
        first.saturating_mul(2u32.saturating_pow(self.streak_at(now))).min(WAIT_MAX)
    }

    fn streak_at(&self, now: Instant) -> u32 {
        if self.last.is_some_and(|last| now < last + FORGOTTEN) { self.streak } else { 0 }
    }
}

/// The last error that a table has logged. fjall gives the cause of a background failure only to the `log` crate.
struct TableErrors(Mutex<Option<Fault>>);

static TABLE_ERRORS: TableErrors = TableErrors(Mutex::new(None));

impl log::Log for TableErrors {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() == log::Level::Error && metadata.target().starts_with("fjall")
    }

    fn log(&self, record: &log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let fault = Fault::parse(&record.args().to_string());
        let mut last = self.0.lock();
        // Poison only follows from an earlier error, and one table's shortage must not hide another's broken disk.
        if !fault.is_poisoned && !last.is_some_and(|last| last.is_device_error) {
            *last = Some(fault);
        }
    }

    fn flush(&self) {}
}

/// Makes the process record the errors that its tables log, for [`ShortageWatch::explain`].
pub fn record_table_errors() {
    if log::set_logger(&TABLE_ERRORS).is_ok() {
        log::set_max_level(log::LevelFilter::Error);
    }
}

/// Explains faults. When a table's background thread fails, the table reports only that it is poisoned, and only at its
/// next commit. The cause is the error that the table logged or, after a panic, a shortage of descriptors seen earlier.
#[derive(Debug, Default)]
pub struct ShortageWatch {
    seen: AtomicBool,
}

impl ShortageWatch {
    /// Looks for a shortage. Call it periodically.
    pub fn look(&self) {
        self.seen.fetch_or(!can_open(DESCRIPTORS_FEW), Ordering::Relaxed);
    }

    /// The shortage that explains a fault, or `None` if the fault cannot pass. `is_full` describes the file system: a
    /// full one causes many different errors.
    pub fn explain(&self, fault: &str, is_full: bool) -> Option<Shortage> {
        self.look();
        let fault = Fault::parse(fault);
        match fault.shortage() {
            None if fault.is_lasting() => None,
            _ if is_full => Some(Shortage::Space),
            None if fault.is_poisoned => self.explain_poison(),
            named => named,
        }
    }

    fn explain_poison(&self) -> Option<Shortage> {
        // Other logged errors may come from a sync, which fjall does not say.
        let is_logged = TABLE_ERRORS.0.lock().is_some_and(|fault| fault.lacks_descriptors);
        (is_logged || self.seen.load(Ordering::Relaxed)).then_some(Shortage::Process)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_restarts_double_the_wait_up_to_a_limit() {
        let mut backoff = RestartBackoff::default();
        let mut now = Instant::now();
        let first = Duration::from_secs(10);
        let mut waits = Vec::new();
        for _ in 0..40 {
            let wait = backoff.wait(first, now);
            waits.push(wait.as_secs());
            now += wait;
            backoff.restarted(now);
        }
        assert_eq!(waits[..4], [10, 20, 40, 80]);
        assert_eq!(waits[4..], [120; 36]);
        now += FORGOTTEN;
        assert_eq!(backoff.wait(first, now), first);
        backoff.restarted(now);
        assert_eq!(backoff.wait(first, now), first * 2);
    }

    #[test]
    fn a_trial_write_leaves_no_file_and_fails_where_none_can_be_created() {
        let directory = tempfile::tempdir().expect("created");
        assert!(can_write(directory.path()));
        assert_eq!(std::fs::read_dir(directory.path()).expect("listed").count(), 0);
        assert!(!can_write(&directory.path().join("missing")));
    }

    #[test]
    fn a_shortage_passes_and_a_failed_sync_only_if_recovery_repairs_it() {
        let calm = ShortageWatch::default();
        let short = ShortageWatch { seen: AtomicBool::new(true) };
        let error = io::Error::from;
        assert_eq!(calm.explain(&format!("extents: {}", error(Errno::MFILE)), false), Some(Shortage::Process));
        assert_eq!(calm.explain(&format!("index: {:?}", error(Errno::NFILE)), false), Some(Shortage::Process));
        assert_eq!(calm.explain(&format!("index: {:?}", error(Errno::DQUOT)), false), Some(Shortage::Space));
        for (errno, is_full) in [(Errno::NOSPC, true), (Errno::NOSPC, false), (Errno::DQUOT, false)] {
            let explain = |what: &str| calm.explain(&format!("{what}: {}", error(errno)), is_full);
            assert_eq!(explain("cannot sync journal.000001"), Some(Shortage::Space));
            assert_eq!(explain("sync of an extent file"), Some(Shortage::Space));
            assert_eq!(explain("index: cannot sync the table's journal"), None);
        }
        for errno in [Errno::IO, Errno::NOMEM] {
            assert_eq!(short.explain(&format!("cannot sync journal.000001: {}", error(errno)), true), None);
        }
        assert_eq!(short.explain(&format!("cannot write: {}", error(Errno::IO)), true), None);
        assert_eq!(short.explain("the table is damaged", false), None);
        assert_eq!(calm.explain("FjallError: Poisoned", false), None);
        assert_eq!(calm.explain("FjallError: Poisoned", true), Some(Shortage::Space));
        assert_eq!(short.explain("FjallError: Poisoned", false), Some(Shortage::Process));

        // A shortage that no sample saw. This is part of the same test, because the record is global.
        record_table_errors();
        for (errno, shortage) in
            [(Errno::MFILE, Some(Shortage::Process)), (Errno::NOMEM, None), (Errno::IO, None), (Errno::MFILE, None)]
        {
            log::error!(target: "fjall::worker_pool", "Worker #0 crashed: Io({:?})", error(errno));
            log::error!(target: "fjall::worker_pool", "Worker #1 crashed: Poisoned");
            assert_eq!(calm.explain("FjallError: Poisoned", false), shortage);
        }
    }
}
