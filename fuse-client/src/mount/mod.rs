//! Mounts, unmounts, and removes the dead mounts that a killed process leaves behind.
//!
//! Root mounts with `mount(2)` for all users, and the kernel checks permissions. Other users mount through
//! `fusermount3`, with the same checks. Their mounts are private unless they ask for `allow_other` and `/etc/fuse.conf`
//! permits it. Set-id bits and device files need `suid` and `dev`, so that write access to the cluster does not give
//! root on this host.
//!
//! Root mounts a writable volume as `fuseblk` if it can get a loop device (see `block`), and otherwise as plain `fuse`.
//!
//! Invariants:
//! * This module never touches a live mount that it did not make. [`repair`] removes only dead Holdfast mounts.
//! * Only [`repair`] sends a request to a mounted file system, from a thread that can be abandoned.

mod block;
mod error;
mod helper;
mod read_only;
mod selinux;
mod tripwire;

pub(crate) use block::{device_number, namespace};
pub use error::MountError;
pub(crate) use tripwire::Tripwire;
pub use tripwire::{TRIPWIRE_SUBCOMMAND, tripwire};

use crate::device::abi::{MINOR_BLOCK_SYNCFS, init};
use crate::device::{Channel, Negotiated, kernel};
use crate::options::{OptionError, Options};
use backon::BlockingRetryable;
use holdfast_mounts::{TYPE, is_dead};
use rustix::fd::{AsRawFd, OwnedFd};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use std::ffi::{CStr, CString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The most dead mounts removed from one mount point. Each `kill -9` and restart may have stacked another.
const REPAIRS_MAX: usize = 16;
/// How long a remount waits for the kernel to release closed files.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel's read-ahead in KiB, equal to the largest request. The default of 128 would take eight requests.
const READ_AHEAD_KIB: u32 = 1024;

/// The advice that ends the warning about a mount on which `sync` or `umount` does not wait.
const FLUSH_ADVICE: &str = "Use fsync or `holdfast sync`, or mount with -o flush_on_close";

/// Why a remount failed.
#[derive(Debug, thiserror::Error)]
pub enum RemountError {
    /// No Holdfast volume is mounted there.
    #[error("no Holdfast volume is mounted on {point}; mount it first")]
    NotMounted {
        /// The mount point.
        point: PathBuf,
    },
    /// The remount asks for `sync`, and the worker buffers writes.
    #[error("a remount cannot turn on sync for {point}; unmount it and mount it again with -o sync")]
    Sync {
        /// The mount point.
        point: PathBuf,
    },
    /// An option is invalid.
    #[error(transparent)]
    Option(#[from] OptionError),
    /// The kernel refused the call.
    #[error(transparent)]
    Mount(#[from] MountError),
}

/// A Holdfast mount.
#[derive(Clone, Debug)]
pub struct Mount {
    point: PathBuf,
    by_helper: bool,
    /// The device number, which is unique while the mount exists.
    device: Option<String>,
    kind: Kind,
}

/// How `sync` and `umount` reach a mount that does not get all their requests.
#[derive(Clone, Debug, Default)]
struct Kind {
    /// Why it is not `fuseblk`, or has no tripwire although the kernel needs one, if this process made it.
    limited_because: Option<String>,
    tripwire: Option<Arc<Tripwire>>,
}

impl Kind {
    fn limited(reason: impl ToString) -> Self {
        Self { limited_because: Some(reason.to_string()), tripwire: None }
    }
}

impl Mount {
    /// Mounts a volume. Accesses to it block until serving starts. Blocks briefly.
    ///
    /// # Errors
    /// [`MountError`].
    pub fn new(point: &Path, volume: &str, options: &Options) -> Result<(Self, Channel), MountError> {
        let point = point.canonicalize().map_err(|source| MountError::Point { point: point.into(), source })?;
        if !point.is_dir() {
            let source = std::io::Error::from(std::io::ErrorKind::NotADirectory);
            return Err(MountError::Point { point, source });
        }
        match direct(&point, volume, options) {
            Ok((channel, kind)) => {
                let mount = Self::made(point, false, kind);
                mount.raise_read_ahead();
                Ok((mount, channel))
            }
            // Not root, or root without the privilege.
            Err(MountError::Refused { errno: Errno::PERM, .. } | MountError::Device(Errno::ACCESS | Errno::PERM)) => {
                let channel = helper::mount(&point, volume, options)?;
                Ok((Self::made(point, true, Kind::limited("fuseblk needs CAP_SYS_ADMIN")), channel))
            }
            Err(error) => Err(error),
        }
    }

    fn made(point: PathBuf, by_helper: bool, kind: Kind) -> Self {
        let device = holdfast_mounts::device_of(&point);
        Self { point, by_helper, device, kind }
    }

    /// A mount that a previous worker made.
    pub fn again(point: PathBuf, by_helper: bool, device: Option<String>) -> Self {
        Self { point, by_helper, device, kind: Kind::default() }
    }

    /// The same mount, with the tripwire that the previous worker has left.
    pub(crate) fn with_tripwire(self, tripwire: Option<Tripwire>) -> Self {
        Self { kind: Kind { tripwire: tripwire.map(Arc::new), ..self.kind }, ..self }
    }

    /// What makes `sync` wait for it on a kernel that sends no `SYNCFS`.
    pub(crate) fn tripwire(&self) -> Option<&Arc<Tripwire>> {
        self.kind.tripwire.as_ref()
    }

    /// The device number, `MAJOR:MINOR`.
    pub fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }

    /// Whether the mount point is now empty or holds a different mount, so that there is nothing to unmount.
    pub(crate) fn is_gone(&self) -> bool {
        self.device.is_some() && holdfast_mounts::device_of(&self.point) != self.device
    }

    /// Whether this namespace shows it nowhere, not even through a bind mount.
    pub(crate) fn is_detached(&self) -> bool {
        self.device().is_some_and(|device| !holdfast_mounts::is_mounted(device))
    }

    /// The number of its loop device, if it is `fuseblk`. Other mounts have major number 0.
    pub(crate) fn block_device(&self) -> Option<&str> {
        self.device().filter(|device| !device.starts_with("0:"))
    }

    /// Opens its loop device, if it is `fuseblk`.
    pub(crate) fn open_block_device(&self) -> Option<OwnedFd> {
        block::open(self.block_device()?).ok()
    }

    fn sync_waits(&self, kernel: Negotiated) -> bool {
        let gets_syncfs = self.block_device().is_some() && kernel.minor >= MINOR_BLOCK_SYNCFS;
        gets_syncfs || kernel.has(init::HAS_SYNCFS) || self.tripwire().is_some()
    }

    /// Whether it must have `flush_on_close` although the options do not say so: a later `sync` could not wait for it.
    pub(crate) fn defaults_to_flush_on_close(&self, kernel: Negotiated, options: &Options) -> bool {
        options.flush_on_close.is_none() && !options.read_only && !self.sync_waits(kernel)
    }

    /// The warning for a new mount on which the kernel lets `sync` or `umount` return before the data is durable.
    pub(crate) fn durability_warning(&self, kernel: Negotiated, options: &Options) -> Option<String> {
        let point = self.point.display();
        let reason = self.kind.limited_because.as_deref().unwrap_or("that needs Linux 6.18");
        if self.defaults_to_flush_on_close(kernel, options) {
            return Some(format!(
                "sync does not wait for {point} ({reason}), so each close does, as with flush_on_close. Use fsync or \
                 `holdfast sync` for files that are still open. The option noflush_on_close is faster and less safe"
            ));
        }
        let calls = match (self.sync_waits(kernel), self.block_device().is_some()) {
            _ if options.read_only || options.flush_on_close == Some(true) => return None,
            (true, true) => return None,
            (true, false) => "umount does",
            (false, true) => "sync does",
            (false, false) => "sync and umount do",
        };
        Some(format!("{calls} not wait until writes to {point} are durable ({reason}). {FLUSH_ADVICE}"))
    }

    /// Lets the kernel read ahead a whole request. Only speed depends on it.
    fn raise_read_ahead(&self) {
        let Some(device) = self.device() else { return };
        let suffix = if self.block_device().is_some() { "-fuseblk" } else { "" };
        let setting = format!("/sys/class/bdi/{device}{suffix}/read_ahead_kb");
        if let Err(error) = std::fs::write(setting, READ_AHEAD_KIB.to_string()) {
            tracing::debug!(%error, "cannot set the kernel's read-ahead");
        }
    }

    /// Whether `fusermount3` made it.
    pub fn is_by_helper(&self) -> bool {
        self.by_helper
    }

    /// The mount point.
    pub fn point(&self) -> &Path {
        &self.point
    }

    /// Unmounts unless the mount is in use. Returns once the kernel has released it.
    ///
    /// # Errors
    /// [`MountError::InUse`] while it holds open files or a working directory.
    pub fn unmount(&self) -> Result<(), MountError> {
        if self.is_gone() {
            return Ok(());
        }
        if self.by_helper {
            return helper::unmount(&self.point, false).map_err(|_| MountError::InUse { point: self.point.clone() });
        }
        match kernel::unmount(&self.point, UnmountFlags::NOFOLLOW) {
            // EINVAL: another process unmounted it first.
            Ok(()) | Err(Errno::INVAL) => Ok(()),
            Err(Errno::BUSY) => Err(MountError::InUse { point: self.point.clone() }),
            Err(errno) => Err(MountError::Refused { point: self.point.clone(), errno }),
        }
    }

    /// Unmounts even if the mount is in use. In-flight requests fail, and open files return `ENOTCONN` from now on.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn unmount_by_force(&self) -> Result<(), MountError> {
        if self.is_gone() {
            return Ok(());
        }
        if self.by_helper {
            return helper::unmount(&self.point, true);
        }
        // FORCE aborts the connection even if it cannot unmount. DETACH then removes the mount from the namespace.
        if rustix::mount::unmount(&self.point, UnmountFlags::FORCE | UnmountFlags::NOFOLLOW).is_ok() {
            return Ok(());
        }
        match rustix::mount::unmount(&self.point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) | Err(Errno::INVAL) => Ok(()),
            Err(errno) => Err(MountError::Refused { point: self.point.clone(), errno }),
        }
    }
}

/// Mounts with our own privilege.
fn direct(point: &Path, volume: &str, options: &Options) -> Result<(Channel, Kind), MountError> {
    let channel = Channel::open().map_err(MountError::Device)?;
    let user = rustix::process::getuid();
    let mut data = format!(
        "fd={},rootmode=40000,user_id={},group_id={},default_permissions",
        channel.descriptor().as_raw_fd(),
        user.as_raw(),
        rustix::process::getgid().as_raw(),
    );
    if options.allow_other.unwrap_or(user.is_root()) {
        data.push_str(",allow_other");
    }
    let labels = selinux::options(&options.labels);
    let text = |data: String| CString::new(data).expect("numbers and words hold no zero byte");
    let source = holdfast_mounts::source_of(volume);
    let plain_because = if options.read_only {
        // A read-only mount has nothing to flush, so a host-wide `sync` need not depend on its worker.
        "it is read-only".to_owned()
    } else if !options.fuseblk {
        "mounted with nofuseblk".to_owned()
    } else {
        match mount_block(&source, point, options, &text(format!("{data}{labels},blksize=4096"))) {
            Ok(kind) => return Ok((channel, kind)),
            Err(error) => error.to_string(),
        }
    };
    let is_mounted = options.notify == Some(true)
        && options.read_only
        && read_only::mount(&source, point, options, &data, !labels.is_empty()).is_ok();
    if !is_mounted {
        data.push_str(&labels);
        rustix::mount::mount(source.as_str(), point, TYPE, flags(options), text(data).as_c_str())
            .map_err(|errno| MountError::Refused { point: point.into(), errno })?;
    }
    Ok((channel, Kind::limited(plain_because)))
}

/// Mounts as `fuseblk`, with a tripwire if the kernel needs one.
fn mount_block(source: &str, point: &Path, options: &Options, data: &CStr) -> Result<Kind, block::Unavailable> {
    let mount = |node: &block::Node| block::mount(source, node, point, flags(options), data);
    let kind = if !Tripwire::is_needed() {
        Kind::default()
    } else if options.writeback_cache {
        // The mount's own periodic `syncfs` would trip it.
        Kind::limited("with writeback_cache, that needs Linux 6.18")
    } else {
        match Tripwire::start().and_then(|(tripwire, number)| Ok((tripwire, block::Node::new(source, &number)?))) {
            Ok((tripwire, node)) => {
                mount(&node)?;
                return Ok(Kind { limited_because: None, tripwire: tripwire.arm().then(|| Arc::new(tripwire)) });
            }
            Err(error) => Kind::limited(format_args!("cannot start `holdfast tripwire`: {error}")),
        }
    };
    mount(&block::empty(source)?)?;
    Ok(kind)
}

fn flags(options: &Options) -> MountFlags {
    let mut flags = MountFlags::empty();
    flags.set(MountFlags::RDONLY, options.read_only);
    flags.set(MountFlags::NOSUID, !options.set_id);
    flags.set(MountFlags::NODEV, !options.devices);
    flags.set(MountFlags::NOEXEC, !options.execute);
    flags.set(MountFlags::NOATIME, !options.relatime);
    flags.set(MountFlags::SYNCHRONOUS, options.sync);
    flags
}

/// Changes the flags of a Holdfast mount (`mount -o remount,...`): `ro`, `suid`, `dev`, `exec` and their opposites.
/// Flags not named in `given` stay unchanged. The worker's own options (`cache`, `soft`, ...) are validated and
/// ignored, but `sync` is refused unless the mount has it. Blocks until the kernel has written back dirty pages.
///
/// # Errors
/// [`RemountError`].
pub fn remount(point: &Path, given: &[String]) -> Result<(), RemountError> {
    let point = absolute(point)?;
    let mounted = holdfast_mounts::mounted_at(&point).filter(holdfast_mounts::Mounted::is_holdfast);
    let mounted = mounted.ok_or_else(|| RemountError::NotMounted { point: point.clone() })?;
    // Either the mount or its superblock can be read-only. One `rw` must clear both.
    let mut words = vec!["suid,dev,exec".to_owned()];
    words.extend(mounted.options.split(',').filter(|word| is_flag(word)).map(str::to_owned));
    if mounted.options.split(',').any(|word| word == "ro") {
        words.push("ro".into());
    }
    words.extend(given.iter().cloned());
    // The worker keeps its own `sync`, and the mount table must not claim otherwise.
    let sync = mounted.options.split(',').any(|word| word == "sync");
    let wanted = Options::parse(&words)?;
    if wanted.sync && !sync {
        return Err(RemountError::Sync { point });
    }
    let options = Options { sync, ..wanted };
    let flags = flags(&options) | access_times(&words);
    let begun = std::time::Instant::now();
    // The kernel holds an unlinked file until the reply to RELEASE, shortly after `close(2)` returns. Until then the
    // file system cannot become read-only.
    let may_pass = |errno: &Errno| *errno == Errno::BUSY && begun.elapsed() < RELEASE_TIMEOUT;
    let remount = || rustix::mount::mount_remount(&point, flags, "");
    match remount.retry(std::iter::repeat(Duration::from_millis(10))).when(may_pass).call() {
        Ok(()) => Ok(()),
        Err(Errno::BUSY) => Err(MountError::InUse { point }.into()),
        Err(errno) => Err(MountError::Refused { point, errno }.into()),
    }
}

/// Options that `mountinfo` shows and that a remount keeps.
fn is_flag(word: &str) -> bool {
    matches!(word, "rw" | "nosuid" | "nodev" | "noexec" | "noatime" | "nodiratime" | "relatime")
}

/// The kernel's flags about access times. It ignores them for our files, but shows them.
fn access_times(words: &[String]) -> MountFlags {
    let mut flags = MountFlags::RELATIME;
    for word in words.iter().flat_map(|text| text.split(',')) {
        match word {
            "noatime" => flags = (flags - MountFlags::RELATIME) | MountFlags::NOATIME,
            "relatime" | "atime" => flags = (flags - MountFlags::NOATIME) | MountFlags::RELATIME,
            "nodiratime" => flags |= MountFlags::NODIRATIME,
            "diratime" => flags -= MountFlags::NODIRATIME,
            _ => {}
        }
    }
    flags
}

/// Prepares a mount point: removes dead mounts ([`repair`]), and creates the directory if its parent exists.
///
/// # Errors
/// As [`repair`], or if the directory cannot be created.
pub fn prepare(point: &Path) -> Result<(), MountError> {
    repair(point)?;
    match std::fs::create_dir(point) {
        Err(source) if source.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(MountError::Point { point: point.into(), source })
        }
        _ => Ok(()),
    }
}

/// Removes dead Holdfast mounts from a mount point, and returns their number. A mount is dead if its process was
/// killed, so that every access fails with `ENOTCONN` ("Transport endpoint is not connected"). Does nothing if nothing
/// is mounted or the mount point does not exist.
///
/// Blocks for a few seconds if the mount does not respond.
///
/// # Errors
/// [`MountError::Busy`] if a live Holdfast mount is there. Other errors if a dead one cannot be removed.
pub fn repair(point: &Path) -> Result<usize, MountError> {
    let point = absolute(point)?;
    for repaired in 0..REPAIRS_MAX {
        let Some(mounted) = holdfast_mounts::mounted_at(&point) else { return Ok(repaired) };
        if !mounted.is_holdfast() {
            // Another file system, which we can mount over.
            return Ok(repaired);
        }
        if !is_dead(&point) {
            return Err(MountError::Busy { point, kind: mounted.kind });
        }
        tracing::warn!(point = %point.display(), "removing a dead mount");
        match rustix::mount::unmount(&point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::PERM) => helper::unmount(&point, true)?,
            Err(errno) => return Err(MountError::Refused { point, errno }),
        }
    }
    let kind = format!("another dead mount remains after {REPAIRS_MAX} were removed");
    Err(MountError::Busy { point, kind })
}

/// Resolves the absolute path without accessing the mount point, which may be dead.
fn absolute(point: &Path) -> Result<PathBuf, MountError> {
    holdfast_mounts::absolute(point).map_err(|source| MountError::Point { point: point.into(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_that_no_sync_reaches_defaults_to_flush_on_close() {
        let verdict = |device: &str, minor, flags, option: &str| {
            let mount = Mount::again("/m".into(), false, Some(device.into()));
            let (kernel, options) = (Negotiated { minor, flags }, Options::parse(&[option.into()]).expect("valid"));
            let warning = mount.durability_warning(kernel, &options);
            let calls = warning.map(|text| text.split_once(" not wait").expect("it says so").0.to_owned());
            (mount.defaults_to_flush_on_close(kernel, &options), calls.unwrap_or_default())
        };
        for (device, minor, flags, option, flushes, calls) in [
            ("7:1", 45, 0, "rw", false, ""),
            ("7:1", 38, init::HAS_SYNCFS, "rw", false, ""),
            ("7:1", 44, 0, "rw", true, "sync does"),
            ("0:50", 47, init::HAS_SYNCFS, "rw", false, "umount does"),
            ("0:50", 45, 0, "rw", true, "sync does"),
            ("0:50", 45, 0, "noflush_on_close", false, "sync and umount do"),
            ("0:50", 45, 0, "flush_on_close", false, ""),
            ("0:50", 45, 0, "ro", false, ""),
        ] {
            assert_eq!(verdict(device, minor, flags, option), (flushes, calls.into()), "{device} {minor} {option}");
        }
    }
}
