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

use holdfast_types::fault::FaultKind;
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
const WAIT_MAX: Duration = Duration::from_mins(2);
/// After this long without a restart, earlier restarts no longer lengthen the wait.
const FORGOTTEN: Duration = Duration::from_mins(10);

/// What a failed operation lacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Disk space, inodes or quota.
    Space,
    /// File descriptors, memory or threads.
    Process,
}

impl Shortage {
    /// The shortage that a fault names, if the fault can pass.
    pub fn of(fault: FaultKind) -> Option<Self> {
        match errno(fault)? {
            Errno::MFILE | Errno::NFILE => Some(Self::Process),
            _ if is_lasting(fault) => None,
            Errno::NOMEM | Errno::NOBUFS | Errno::AGAIN => Some(Self::Process),
            Errno::NOSPC | Errno::DQUOT => Some(Self::Space),
            _ => None,
        }
    }
}

fn errno(fault: FaultKind) -> Option<Errno> {
    fault.errno().map(Errno::from_raw_os_error)
}

/// Whether reopening cannot repair a fault, even if a shortage has caused it.
fn is_lasting(fault: FaultKind) -> bool {
    match fault {
        FaultKind::Call(_) => matches!(errno(fault), Some(Errno::IO | Errno::ROFS)),
        FaultKind::FileSync(_) => !matches!(errno(fault), Some(Errno::NOSPC | Errno::DQUOT)),
        FaultKind::TableSync(_) => true,
        FaultKind::Poisoned | FaultKind::Other => false,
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

/// An error that a table has logged. fjall gives the cause of a background failure only to the `log` crate, as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Logged {
    /// It only follows from an earlier error.
    Poisoned,
    /// The device has failed, or a sync of the table's journal.
    Lasting,
    NoDescriptors,
    Other,
}

impl Logged {
    fn parse(line: &str) -> Self {
        // The `Display` and the `Debug` form of `io::Error`.
        let names = |errno: Errno| {
            let code = errno.raw_os_error();
            line.contains(&format!("(os error {code})")) || line.contains(&format!("code: {code},"))
        };
        if line.contains("Poisoned") {
            Self::Poisoned
        } else if line.starts_with("Failed to fsync") || names(Errno::IO) || names(Errno::ROFS) {
            Self::Lasting
        } else if names(Errno::MFILE) || names(Errno::NFILE) {
            Self::NoDescriptors
        } else {
            Self::Other
        }
    }
}

/// The last error that a table has logged.
struct TableErrors(Mutex<Option<Logged>>);

static TABLE_ERRORS: TableErrors = TableErrors(Mutex::new(None));

impl log::Log for TableErrors {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() == log::Level::Error && metadata.target().starts_with("fjall")
    }

    fn log(&self, record: &log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let logged = Logged::parse(&record.args().to_string());
        let mut last = self.0.lock();
        // One table's shortage must not hide another's broken disk.
        if logged != Logged::Poisoned && *last != Some(Logged::Lasting) {
            *last = Some(logged);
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
    pub fn explain(&self, fault: FaultKind, is_full: bool) -> Option<Shortage> {
        self.look();
        match Shortage::of(fault) {
            None if is_lasting(fault) => None,
            None if fault == FaultKind::Poisoned => self.explain_poison(is_full),
            _ if is_full => Some(Shortage::Space),
            named => named,
        }
    }

    fn explain_poison(&self, is_full: bool) -> Option<Shortage> {
        match *TABLE_ERRORS.0.lock() {
            // fjall syncs the journal before each flush, and on btrfs that sync can fail for lack of space.
            Some(Logged::Lasting) => None,
            _ if is_full => Some(Shortage::Space),
            Some(Logged::NoDescriptors) => Some(Shortage::Process),
            _ => self.seen.load(Ordering::Relaxed).then_some(Shortage::Process),
        }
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
        let call = |errno: Errno| FaultKind::of(&io::Error::from(errno));
        let journal_sync = |errno: Errno| FaultKind::of(&crate::JournalError::sync("journal.000001", &errno.into()));
        assert_eq!(calm.explain(call(Errno::MFILE), false), Some(Shortage::Process));
        assert_eq!(calm.explain(call(Errno::NFILE), false), Some(Shortage::Process));
        assert_eq!(calm.explain(call(Errno::DQUOT), false), Some(Shortage::Space));
        for (errno, is_full) in [(Errno::NOSPC, true), (Errno::NOSPC, false), (Errno::DQUOT, false)] {
            assert_eq!(calm.explain(journal_sync(errno), is_full), Some(Shortage::Space));
            assert_eq!(calm.explain(FaultKind::TableSync(Some(errno.raw_os_error())), is_full), None);
        }
        for errno in [Errno::IO, Errno::NOMEM] {
            assert_eq!(short.explain(journal_sync(errno), true), None);
        }
        assert_eq!(short.explain(call(Errno::IO), true), None);
        assert_eq!(short.explain(FaultKind::Other, false), None);
        assert_eq!(calm.explain(FaultKind::Poisoned, false), None);
        assert_eq!(calm.explain(FaultKind::Poisoned, true), Some(Shortage::Space));
        assert_eq!(short.explain(FaultKind::Poisoned, false), Some(Shortage::Process));

        // A shortage that no sample saw. This is part of the same test, because the record is global.
        record_table_errors();
        for (errno, shortage) in
            [(Errno::MFILE, Some(Shortage::Process)), (Errno::NOMEM, None), (Errno::IO, None), (Errno::MFILE, None)]
        {
            log::error!(target: "fjall::worker_pool", "Worker #0 crashed: Io({:?})", error(errno));
            log::error!(target: "fjall::worker_pool", "Worker #1 crashed: Poisoned");
            assert_eq!(calm.explain(FaultKind::Poisoned, false), shortage);
        }

        // A full disk explains a failed flush, but does not make a failed sync pass.
        *TABLE_ERRORS.0.lock() = None;
        let full = error(Errno::NOSPC);
        log::error!(target: "fjall::worker_pool", "Worker #0 crashed: Io({full:?})");
        assert_eq!(calm.explain(FaultKind::Poisoned, true), Some(Shortage::Space));
        log::error!(target: "fjall::journal::writer", "Failed to fsync journal file at 0.jnl: {full:?}");
        log::error!(target: "fjall::worker_pool", "Worker #0 crashed: Io({full:?})");
        assert_eq!(short.explain(FaultKind::Poisoned, true), None);
    }
}
