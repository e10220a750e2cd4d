//! Mounts on this host.
//!
//! A mount is a separate process (`holdfast mount --background`) that detaches once it is usable, so the plugin may be
//! stopped, killed or replaced. This module keeps no state: it reads the kernel's mount table and the cluster's
//! sessions.
//!
//! Invariants:
//! * Attempts to mount at one path are serialized, also across plugin processes. The underlying directory stays locked
//!   until the mount is usable or has failed, even if the plugin is killed.
//! * [`Mounts::unmount`] returns only when all writes are durable and the session is closed, so a later fence loses
//!   nothing.
//! * Nothing in another mount namespace keeps an unmounted volume on this host.
//! * A hung mount blocks only the calls that concern it, and only for a bounded time.

use crate::attachment::Attachment;
use crate::cluster::Cluster;
use crate::copies;
use crate::errands::Errands;
use crate::error::VolumeError;
use crate::lifecycle::Volumes;
use crate::locks::{VolumeLock, VolumeLocks};
use crate::outlive::Launcher;
use crate::scratch::remove_scratch;
use backon::Retryable;
use holdfast_mounts::{MountFailure, Mounted, source_of};
use holdfast_types::SessionId;
use holdfast_wire::admin::{SessionState, SessionStatus};
use holdfast_wire::volume::VolumeFacts;
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::fs::File;
use std::iter::repeat;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long a mount may take to become usable before the caller is told to retry; it continues meanwhile. Longer than
/// the wait for a silent predecessor.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(50);
/// How long the flush after an unmount may take before the caller is told to retry.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(50);
/// How long an unmounted mount may live on before it is told to end. One that only flushes is not disturbed by that.
const LINGER_MAX: Duration = Duration::from_secs(5);
/// How long a mount may take to answer a status query.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The most stacked mounts that are removed from one path. Each killed mount and each restart may have left one.
pub(crate) const LAYERS_MAX: usize = 16;
/// The first and the longest pause between polls.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MOST: Duration = Duration::from_millis(500);
/// Mount options that only the plugin may set.
const OURS: [&str; 6] = ["instance", "generation", "quarantine", "gate", "disk_cache", "disk_cache_size"];

/// The settings of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountHow {
    /// The mount cannot write.
    pub read_only: bool,
    /// Mount options, as after `-o`; each may hold several, separated by commas.
    pub options: Vec<String>,
    /// A `cluster.toml` with this mount's own credentials, which must exist for as long as the mount. `None` selects
    /// the common one.
    pub cluster_file: Option<PathBuf>,
    /// A new mount asks the caller about each request until the caller opens its gate ([`holdfast_mounts::gate`]).
    pub gated: bool,
}

/// A mount's used and free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathUsage {
    pub bytes: Amounts,
    pub inodes: Amounts,
}

/// How much of one resource a file system has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amounts {
    /// What an unprivileged user can still take.
    pub available: u64,
    /// The capacity.
    pub total: u64,
    /// What is taken.
    pub used: u64,
}

/// Mounts volumes of a cluster on this host.
#[derive(Clone, Debug)]
pub struct Mounts<C> {
    volumes: Volumes<C>,
    locks: VolumeLocks,
    launcher: Launcher,
    cluster_file: PathBuf,
    /// The orchestrator's id for this host.
    node: String,
    deaths: Errands<bool>,
    usages: Errands<Result<PathUsage, Errno>>,
    unmounts: Errands<Result<(), Errno>>,
    detachments: Errands<Result<(), Errno>>,
}

impl<C: Cluster> Mounts<C> {
    /// `cluster_file` is the cluster's `cluster.toml`, and `node` the id under which this host is
    /// [attached](Volumes::attach).
    pub fn new(volumes: Volumes<C>, launcher: Launcher, cluster_file: PathBuf, node: String) -> Self {
        Self {
            volumes,
            locks: VolumeLocks::default(),
            launcher,
            cluster_file,
            node,
            deaths: Errands::new("is-it-dead"),
            usages: Errands::new("usage"),
            unmounts: Errands::new("unmount"),
            detachments: Errands::new("detach"),
        }
    }

    /// Locks a volume on this host, for a caller that performs several steps on it.
    ///
    /// # Errors
    /// [`VolumeError::Pending`] if earlier callers take too long.
    pub async fn lock_volume(&self, name: &str) -> Result<VolumeLock, VolumeError> {
        self.locks.take(name).await
    }

    /// Mounts a volume on a directory under an attachment. Idempotent; a mount whose process or session has ended is
    /// replaced.
    ///
    /// # Errors
    /// [`VolumeError::Occupied`] if something else is mounted there, or the same volume with another mode;
    /// [`VolumeError::Invalid`] for invalid options; [`VolumeError::Pending`] if the mount is still in progress.
    pub async fn mount(
        &self,
        facts: &VolumeFacts,
        attachment: &Attachment,
        point: &Path,
        how: &MountHow,
    ) -> Result<(), VolumeError> {
        check(&how.options)?;
        let point = absolute(point).await?;
        let name = &facts.record.name;
        let read_only = how.read_only || attachment.read_only || asks_for_read_only(&how.options);
        let deadline = Instant::now() + MOUNT_TIMEOUT;
        for _ in 0..LAYERS_MAX {
            let Some(there) = mounted_at(&point).await else {
                let lock = self.lock(&point, deadline).await?;
                // The previous lock holder may have mounted it.
                if mounted_at(&point).await.is_none() {
                    return self.start(name, attachment, &point, read_only, how, lock).await;
                }
                continue;
            };
            if !is_volume(&there, name) {
                let what = format!("{} ({}) is mounted there", there.source, there.kind);
                return Err(VolumeError::Occupied { point, what });
            }
            if !self.is_dead(&point).await? && self.is_of(facts, attachment, &point).await? {
                if there.is_read_only() != read_only {
                    let what = format!("volume {name:?} is mounted there {}", words(there.is_read_only()));
                    return Err(VolumeError::Occupied { point, what });
                }
                return Ok(());
            }
            tracing::warn!(point = %point.display(), "removing a mount whose process or session has ended");
            self.take_away(&point).await?;
        }
        Err(VolumeError::Occupied { point, what: "too many dead mounts are stacked there; unmount them".into() })
    }

    /// Whether the mount at `point` has a session under this attachment.
    async fn is_of(&self, facts: &VolumeFacts, attachment: &Attachment, point: &Path) -> Result<bool, VolumeError> {
        let mut sessions = self.volumes.sessions(facts).await?;
        sessions.retain(|session| is_let_in_by(session, attachment));
        let name = facts.record.name.clone();
        let point = point.to_path_buf();
        blocking(move || sessions.iter().any(|session| was_at(session, &name, &point))).await
    }

    /// Locks a directory for mounting.
    async fn lock(&self, point: &Path, deadline: Instant) -> Result<File, VolumeError> {
        let failed = |source: std::io::Error| VolumeError::Mount {
            point: point.into(),
            reason: format!("cannot be mounted on: {source}"),
        };
        std::fs::create_dir_all(point).map_err(failed)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(point, flags, Mode::empty()).map_err(|errno| failed(errno.into()))?;
        let take = || async { rustix::fs::flock(&directory, FlockOperation::NonBlockingLockExclusive) };
        match take.retry(repeat(PAUSE)).when(|errno| *errno == Errno::WOULDBLOCK && Instant::now() < deadline).await {
            Ok(()) => Ok(directory.into()),
            Err(Errno::WOULDBLOCK) => {
                let what = format!("a mount on {} (it waits for the cluster)", point.display());
                Err(VolumeError::Pending { what })
            }
            Err(errno) => Err(failed(errno.into())),
        }
    }

    /// Starts the mount's process and waits until it is usable.
    async fn start(
        &self,
        name: &str,
        attachment: &Attachment,
        point: &Path,
        read_only: bool,
        how: &MountHow,
        lock: File,
    ) -> Result<(), VolumeError> {
        let mut command = self.launcher.command();
        let cluster_file = how.cluster_file.as_ref().unwrap_or(&self.cluster_file);
        command.arg("--cluster").arg(cluster_file);
        if attachment.access.is_single_node() {
            // Before the user's options, so that `noexclusive` can override it.
            command.args(["-o", "exclusive"]);
        }
        for options in &how.options {
            command.arg("-o").arg(options);
        }
        if how.gated {
            command.args(["-o", "gate"]);
        }
        command.arg("-o").arg(identity_options(attachment) + if read_only { "ro" } else { "rw" });
        command.arg("--").arg(name).arg(point);
        // The child inherits the lock, and keeps it until it is done even if the plugin is killed.
        command.stdin(Stdio::from(lock)).stdout(Stdio::null()).stderr(Stdio::piped()).process_group(0);
        let failed = |reason: String| VolumeError::Mount { point: point.into(), reason };
        let child = command.spawn().map_err(|error| {
            failed(format!("{} cannot be started: {error}", command.as_std().get_program().display()))
        })?;
        let Ok(ended) = tokio::time::timeout(MOUNT_TIMEOUT, child.wait_with_output()).await else {
            return Err(VolumeError::Pending { what: format!("the mount of volume {name:?} on {}", point.display()) });
        };
        let ended = ended.map_err(|error| failed(error.to_string()))?;
        let said = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
        if ended.status.success() {
            // For example, that `sync` does not wait because this container has no loop devices.
            for warning in said.lines() {
                tracing::warn!(volume = name, "{warning}");
            }
            return Ok(());
        }
        match MountFailure::of_output(&said) {
            MountFailure::InvalidOption => Err(VolumeError::Invalid { reason: said }),
            MountFailure::Other => Err(failed(said)),
        }
    }

    /// Unmounts a volume, and waits until its writes are durable and its session is closed. Succeeds if it is not
    /// mounted there. The directory stays.
    ///
    /// # Errors
    /// [`VolumeError::InUse`] while files are open there; [`VolumeError::Pending`] if the flush has not finished.
    pub async fn unmount(&self, name: &str, point: &Path) -> Result<(), VolumeError> {
        let point = absolute(point).await?;
        let begun = Instant::now();
        if mounted_at(&point).await.is_none() && point.is_dir() {
            // Wait for a mount in progress, which would otherwise be left behind.
            drop(self.lock(&point, begun + MOUNT_TIMEOUT).await?);
        }
        if let Some(other) = self.shown_elsewhere(name, &point).await {
            let by = format!("it is published on {}, too; unpublish it there first", other.display());
            return Err(VolumeError::InUse { name: name.into(), by });
        }
        let mut was_there = false;
        for _ in 0..LAYERS_MAX {
            if !is_on_top(name, &point).await? {
                break;
            }
            self.take_down(name, &point).await?;
            was_there = true;
        }
        for copy in self.left_behind(name, &point).await {
            self.take_down(name, &copy).await?;
            remove_scratch(&copy);
        }
        if mounted_at(&point).await.is_none() {
            let at = point.clone();
            if let Err(error) = blocking(move || copies::detach(&at)).await? {
                tracing::warn!(point = %point.display(), %error, "cannot detach the mount's copies in other namespaces");
            }
        }
        let closed = self.wait_closed(name, &point, begun + FLUSH_TIMEOUT).await?;
        if closed.is_some_and(|waited| waited || was_there)
            && let Some(log) = holdfast_mounts::log_file(&point)
        {
            blocking(move || remove_if_uneventful(&log)).await?;
        }
        Ok(())
    }

    /// Waits until a mount that was unmounted from `point` has flushed. Returns whether there was a session to wait
    /// for, or `None` if this node is no longer attached and its unsent writes are lost.
    ///
    /// Sessions are identified by their attachment, because the host name changes with the plugin's container.
    async fn wait_closed(&self, name: &str, point: &Path, deadline: Instant) -> Result<Option<bool>, VolumeError> {
        let mut pause = PAUSE;
        let mut waited = None;
        let mut doubted = false;
        let mut end_at = Some(Instant::now() + LINGER_MAX);
        loop {
            // Without an attachment the mount is fenced, and no server accepts its writes.
            let found = match self.volumes.find(name).await {
                Err(VolumeError::Unpublished { .. }) => return Ok(None),
                found => found?,
            };
            let Some(facts) = found else { return Ok(Some(waited.is_some())) };
            let Some(attached) = self.volumes.attachment_in(&facts, &self.node)? else { return Ok(None) };
            let mut sessions = self.volumes.sessions(&facts).await?;
            sessions.retain(|session| is_let_in_by(session, &attached));
            let volume = name.to_owned();
            let at = point.to_path_buf();
            let left: Vec<SessionId> = sessions.iter().map(|session| session.id).collect();
            let sends = move |session: &SessionStatus| was_at(session, &volume, &at) && may_send(session, &volume);
            let Some(open) = blocking(move || sessions.into_iter().find(sends)).await? else {
                match waited.filter(|session| left.contains(session)) {
                    None => return Ok(Some(waited.is_some())),
                    // The session may have closed between the two queries.
                    Some(_) if !doubted => doubted = true,
                    Some(_) => {
                        let reason = "its process ended before all writes had reached the cluster; see the mount's log for the unsent \
                                      data";
                        return Err(VolumeError::Mount { point: point.into(), reason: reason.into() });
                    }
                }
                continue;
            };
            if Instant::now() > deadline {
                let what = format!("the flush of volume {name:?} by process {}", open.pid);
                return Err(VolumeError::Pending { what });
            }
            if end_at.take_if(|due| Instant::now() >= *due).is_some() {
                end_lingering(name, point, &attached).await?;
            }
            waited = Some(open.id);
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MOST);
        }
    }

    /// The mount at a path, if it is of that volume.
    ///
    /// # Errors
    /// [`VolumeError::NotMounted`].
    pub async fn find(&self, name: &str, at: &Path) -> Result<Mounted, VolumeError> {
        let at = absolute(at).await?;
        let there = mounted_at(&at).await.filter(|there| is_volume(there, name));
        there.ok_or_else(|| VolumeError::NotMounted { name: name.into(), point: at })
    }

    /// The used and free space of the mount at a path.
    ///
    /// # Errors
    /// [`VolumeError::Mount`] when the mount hangs or answers with an error, and so is unusable.
    pub async fn usage(&self, at: &Path) -> Result<PathUsage, VolumeError> {
        let failed = |reason: String| VolumeError::Mount { point: at.into(), reason };
        let Some(answer) = self.usages.run(at, ANSWER_TIMEOUT, usage).await? else {
            return Err(failed(format!("no answer within {ANSWER_TIMEOUT:?}: is the cluster up?")));
        };
        answer.map_err(|errno| match errno {
            Errno::NOTCONN | Errno::CONNABORTED => failed("the mount's process is gone".into()),
            Errno::IO => failed("the mount's session is over: it was fenced".into()),
            errno => failed(errno.to_string()),
        })
    }

    /// Whether the mount's process is gone. A mount that does not answer counts as alive.
    async fn is_dead(&self, point: &Path) -> Result<bool, VolumeError> {
        Ok(self.deaths.run(point, ANSWER_TIMEOUT, holdfast_mounts::ask_whether_dead).await?.unwrap_or(false))
    }

    /// Unmounts after all writes are durable.
    async fn take_down(&self, name: &str, point: &Path) -> Result<(), VolumeError> {
        if self.is_dead(point).await? {
            return self.take_away(point).await;
        }
        let unmount = |at: &Path| rustix::mount::unmount(at, UnmountFlags::NOFOLLOW);
        match self.unmounts.run(point, FLUSH_TIMEOUT, unmount).await? {
            None => Err(VolumeError::Pending { what: format!("the unmount of {}", point.display()) }),
            Some(Ok(()) | Err(Errno::INVAL)) => Ok(()),
            Some(Err(Errno::BUSY)) => {
                let by = format!("files are open in {}, or it is the working directory of a process", point.display());
                Err(VolumeError::InUse { name: name.into(), by })
            }
            Some(Err(errno)) => Err(VolumeError::Mount { point: point.into(), reason: errno.to_string() }),
        }
    }

    /// Detaches a mount lazily, even if it is in use.
    pub(crate) async fn take_away(&self, point: &Path) -> Result<(), VolumeError> {
        let detach = |at: &Path| rustix::mount::unmount(at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        match self.detachments.run(point, ANSWER_TIMEOUT, detach).await? {
            None => Err(VolumeError::Pending { what: format!("the unmount of {}", point.display()) }),
            Some(Ok(()) | Err(Errno::INVAL)) => Ok(()),
            Some(Err(errno)) => Err(VolumeError::Mount { point: point.into(), reason: errno.to_string() }),
        }
    }
}

/// Ends an unmounted mount that another namespace keeps alive, by an open file or by a bind of its own. The mount
/// flushes first, and that namespace's calls fail afterwards.
async fn end_lingering(name: &str, point: &Path, attachment: &Attachment) -> Result<(), VolumeError> {
    let (volume, at, identity) = (name.to_owned(), point.to_path_buf(), identity_options(attachment));
    if blocking(move || holdfast_mounts::terminate(&volume, &at, &identity)).await? > 0 {
        tracing::info!(volume = name, point = %point.display(), "the mount has outlived its unmount; telling it to flush and end");
    }
    Ok(())
}

/// The start of the options by which a mount names its attachment.
fn identity_options(attachment: &Attachment) -> String {
    format!("instance={},generation={},", attachment.instance, attachment.generation)
}

/// A file system's used and free space. May block for ever.
fn usage(at: &Path) -> Result<PathUsage, Errno> {
    // `statvfs` may be answered from a cache; this call proves that the session is alive.
    rustix::fs::statx(rustix::fs::CWD, at, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS)?;
    let found = rustix::fs::statvfs(at)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    let used = found.f_blocks.saturating_sub(found.f_bfree);
    Ok(PathUsage {
        bytes: Amounts { available: bytes(found.f_bavail), total: bytes(found.f_blocks), used: bytes(used) },
        inodes: Amounts {
            available: found.f_favail,
            total: found.f_files,
            used: found.f_files.saturating_sub(found.f_ffree),
        },
    })
}

/// Whether a session belongs to an attachment and is not ending.
fn is_let_in_by(session: &SessionStatus, attachment: &Attachment) -> bool {
    session.instance == attachment.instance
        && session.instance_generation.0 == attachment.generation
        && !matches!(session.state, SessionState::Ending { .. })
}

/// Whether a session is, or was, mounted at `point`. A session may report another path, for example from within a
/// container; it then matches unless the volume is mounted at that other path.
fn was_at(session: &SessionStatus, name: &str, point: &Path) -> bool {
    let at = Path::new(&session.mount_point);
    at == point || !holdfast_mounts::mounted_at(at).is_some_and(|there| is_volume(&there, name))
}

/// Whether an unmounted session may still have writes to send.
fn may_send(session: &SessionStatus, name: &str) -> bool {
    if holdfast_mounts::is_served(name, Path::new(&session.mount_point)) {
        return true;
    }
    // No visible process serves the mount. If some of the host's processes are hidden from us, only the session's
    // silence proves that the mount's process has ended.
    !holdfast_mounts::sees_all_processes() && !matches!(session.state, SessionState::Silent { .. })
}

/// Rejects options that are reserved for the plugin.
fn check(options: &[String]) -> Result<(), VolumeError> {
    for option in holdfast_mounts::split_options(options) {
        let name = option.split('=').next().unwrap_or(option);
        if OURS.contains(&name) {
            let reason = format!("mount option {name} is set by the plugin; remove it");
            return Err(VolumeError::Invalid { reason });
        }
    }
    Ok(())
}

/// Whether the options select read-only; the last of `ro` and `rw` wins.
fn asks_for_read_only(options: &[String]) -> bool {
    let words = holdfast_mounts::split_options(options);
    words.fold(false, |read_only, word| match word {
        "ro" => true,
        "rw" => false,
        _ => read_only,
    })
}

pub(crate) fn words(read_only: bool) -> &'static str {
    if read_only { "read only" } else { "writable" }
}

/// Runs blocking work on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, VolumeError> {
    let broken = |error: tokio::task::JoinError| VolumeError::Broken { reason: error.to_string() };
    tokio::task::spawn_blocking(work).await.map_err(broken)
}

pub(crate) async fn absolute(point: &Path) -> Result<PathBuf, VolumeError> {
    holdfast_mounts::absolute(point)
        .map_err(|error| VolumeError::Mount { point: point.into(), reason: error.to_string() })
}

pub(crate) async fn table() -> Vec<Mounted> {
    tokio::task::spawn_blocking(holdfast_mounts::mounted).await.unwrap_or_default()
}

pub(crate) async fn mounted_at(point: &Path) -> Option<Mounted> {
    table().await.into_iter().rfind(|there| there.point == point)
}

/// Whether a mount is one of that volume.
pub(crate) fn is_volume(there: &Mounted, name: &str) -> bool {
    there.is_holdfast() && there.source == source_of(name)
}

/// Whether the topmost mount at `point` is that volume. Fails if the volume is covered by another mount.
pub(crate) async fn is_on_top(name: &str, point: &Path) -> Result<bool, VolumeError> {
    let mut layers = table().await;
    layers.retain(|there| there.point == point);
    let is = |there: &Mounted| is_volume(there, name);
    match layers.last() {
        Some(top) if is(top) => Ok(true),
        Some(top) if layers.iter().any(is) => {
            let what = format!("{} is mounted over it; unmount that first", top.source);
            Err(VolumeError::Occupied { point: point.into(), what })
        }
        _ => Ok(false),
    }
}

/// Removes a mount's log, because logs would pile up for every path ever used. One with an error stays: it may be the only
/// report of the writes that this mount or an earlier one has lost.
fn remove_if_uneventful(log: &Path) {
    let has_error = |text: &str| text.contains("ERROR") || text.lines().any(|line| line.starts_with("holdfast: "));
    if std::fs::read(log).is_ok_and(|bytes| !has_error(&String::from_utf8_lossy(&bytes))) {
        let _ = std::fs::remove_file(log);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_log_without_errors_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        for (line, stays) in
            [("INFO unmounted", false), ("ERROR bytes were lost", true), ("holdfast: not flushed", true)]
        {
            std::fs::write(&log, format!("{line}\nINFO a later mount\n")).unwrap();
            remove_if_uneventful(&log);
            assert_eq!(log.exists(), stays, "{line}");
        }
    }

    fn options(text: &str) -> Vec<String> {
        vec![text.into(), "noatime".into()]
    }

    #[test]
    fn identity_options_are_refused_and_others_pass_through() {
        for text in ["instance=x", "ro,generation=3", "soft=3, quarantine=off", "disk_cache=/etc"] {
            assert!(matches!(check(&options(text)), Err(VolumeError::Invalid { .. })), "{text}");
        }
        assert!(check(&options("soft=3,noexec")).is_ok() && check(&[]).is_ok());
    }

    #[test]
    fn last_of_ro_and_rw_wins() {
        assert!(asks_for_read_only(&options("rw,ro")) && !asks_for_read_only(&options("ro, rw")));
        assert!(!asks_for_read_only(&options("noexec")));
    }
}
