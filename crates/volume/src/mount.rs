//! Mounts on this host.
//!
//! A mount is a process of its own (`holdfast mount --background`), and nobody's child once it is usable: whoever started it may be
//! stopped, killed and replaced. What is there is learned from the kernel's table of mounts and from the cluster's list of sessions;
//! nothing is remembered here.
//!
//! Invariants:
//! * Where two try to mount at one place, also two lives of one plugin, one is after the other: whoever mounts has the directory beneath
//!   locked until the mount is usable or has failed, also if whoever asked for it is killed.
//! * [`Mounts::unmount`] returns only when what was written is durable and the session is closed: a fence after it cuts nothing off.
//! * A mount that does not answer stops nobody but the call that asks about it, and that for a bounded time.

use crate::attach::Attachment;
use crate::cluster::Cluster;
use crate::errands::Errands;
use crate::error::VolumeError;
use crate::lifecycle::Volumes;
use crate::outlive::Launcher;
use crate::publish::remove_aside;
use crate::turns::{Turn, Turns};
use holdfast_mounts::{Mounted, source_of};
use holdfast_types::SessionId;
use holdfast_wire::admin::{SessionState, SessionStatus};
use holdfast_wire::namespace::VolumeFacts;
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long a mount may take to become usable before the caller is told to ask again; it goes on meanwhile. Longer than a silent
/// predecessor is waited for.
const MOUNT_PATIENCE: Duration = Duration::from_secs(50);
/// How long what was written may take to reach the cluster after an unmount, before the caller is told to ask again.
const FLUSH_PATIENCE: Duration = Duration::from_secs(50);
/// How long a mount may take to answer a question about itself.
const ANSWER_PATIENCE: Duration = Duration::from_secs(5);
/// Mounts taken from one place at the most: each killed mount and each restart may have left one on top of another.
pub(crate) const LAYERS_MAX: usize = 16;
/// Between two looks: at first, and at the most.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MOST: Duration = Duration::from_millis(500);
/// Mount options that say who mounts: they are ours to give.
const OURS: [&str; 4] = ["instance", "generation", "quarantine", "gate"];

/// How something is to be mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountHow {
    /// Nothing can be changed.
    pub read_only: bool,
    /// Mount options, as after `-o`; each may hold several, separated by commas.
    pub options: Vec<String>,
    /// A `cluster.toml` for this mount alone, which names credentials of its own. It must stay as long as the mount may be. None: that of all.
    pub cluster_file: Option<PathBuf>,
    /// A new mount asks the caller about each request until the caller opens its gate ([`holdfast_mounts::gate`]).
    pub gated: bool,
}

/// How full what is mounted somewhere is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathUsage {
    /// Bytes: available, in all, used.
    pub bytes: (u64, u64, u64),
    /// Inodes: available, in all, used.
    pub inodes: (u64, u64, u64),
}

/// Mounts volumes of a cluster on this host.
#[derive(Clone, Debug)]
pub struct Mounts<C> {
    volumes: Volumes<C>,
    turns: Turns,
    launcher: Launcher,
    cluster_file: PathBuf,
    /// What the orchestrator calls this host.
    node: String,
    deaths: Errands<bool>,
    usages: Errands<Result<PathUsage, Errno>>,
    unmounts: Errands<Result<(), Errno>>,
    detachments: Errands<Result<(), Errno>>,
}

impl<C: Cluster> Mounts<C> {
    /// `cluster_file` is the cluster's `cluster.toml`, `node` what volumes are [attached](Volumes::attach) to here.
    pub fn new(volumes: Volumes<C>, launcher: Launcher, cluster_file: PathBuf, node: String) -> Self {
        Self {
            volumes,
            turns: Turns::default(),
            launcher,
            cluster_file,
            node,
            deaths: Errands::new("is-it-dead"),
            usages: Errands::new("usage"),
            unmounts: Errands::new("unmount"),
            detachments: Errands::new("detach"),
        }
    }

    /// Waits for the turn of a caller that does several things with a volume on this host, which are to be one after the other.
    ///
    /// # Errors
    /// [`VolumeError::Pending`] if those before it take long.
    pub async fn turn(&self, name: &str) -> Result<Turn, VolumeError> {
        self.turns.take(name).await
    }

    /// Mounts a volume on a directory under an attachment of it. The same again is done at once; a mount whose process is gone, or whose
    /// session is over, is replaced.
    ///
    /// # Errors
    /// [`VolumeError::Occupied`] if something else is mounted there, or the same in another way; [`VolumeError::Invalid`] for options that
    /// make no sense; [`VolumeError::Pending`] if it takes long: it goes on.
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
        let deadline = Instant::now() + MOUNT_PATIENCE;
        for _ in 0..LAYERS_MAX {
            let Some(there) = mounted_at(&point).await else {
                let lock = self.lock(&point, deadline).await?;
                // Whoever had the lock may have mounted.
                if mounted_at(&point).await.is_none() {
                    return self.start(name, attachment, &point, (read_only, how), lock).await;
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
            tracing::warn!(point = %point.display(), "a mount whose process or session is gone is taken away");
            self.take_away(&point).await?;
        }
        Err(VolumeError::Occupied { point, what: "dead mounts, one on top of another; unmount them".into() })
    }

    /// Whether what is mounted there is of that attachment: that its session is.
    async fn is_of(&self, facts: &VolumeFacts, attachment: &Attachment, point: &Path) -> Result<bool, VolumeError> {
        let mut sessions = self.volumes.sessions(facts).await?;
        sessions.retain(|session| is_let_in_by(session, attachment));
        let (name, point) = (facts.record.name.clone(), point.to_path_buf());
        blocking(move || sessions.iter().any(|session| was_at(session, &name, &point))).await
    }

    /// The right to mount on a directory: a lock on it.
    async fn lock(&self, point: &Path, deadline: Instant) -> Result<File, VolumeError> {
        let failed = |source: std::io::Error| VolumeError::Mount {
            point: point.into(),
            reason: format!("cannot be mounted on: {source}"),
        };
        std::fs::create_dir_all(point).map_err(failed)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(point, flags, Mode::empty()).map_err(|errno| failed(errno.into()))?;
        loop {
            match rustix::fs::flock(&directory, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(directory.into()),
                Err(Errno::WOULDBLOCK) if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
                Err(Errno::WOULDBLOCK) => {
                    let what = format!("a mount on {} (it waits for the cluster)", point.display());
                    return Err(VolumeError::Pending { what });
                }
                Err(errno) => return Err(failed(errno.into())),
            }
        }
    }

    /// Starts the mount's process and waits until it is usable.
    async fn start(
        &self,
        name: &str,
        attachment: &Attachment,
        point: &Path,
        (read_only, how): (bool, &MountHow),
        lock: File,
    ) -> Result<(), VolumeError> {
        let mut command = self.launcher.command();
        let cluster_file = how.cluster_file.as_ref().unwrap_or(&self.cluster_file);
        command.arg("--cluster").arg(cluster_file);
        if attachment.access.is_single_node() {
            // Before the user's, who may say `noexclusive` to look at the volume from elsewhere.
            command.args(["-o", "exclusive"]);
        }
        for options in &how.options {
            command.arg("-o").arg(options);
        }
        if how.gated {
            command.args(["-o", "gate"]);
        }
        let who = format!("instance={},generation={}", attachment.instance, attachment.generation);
        command.arg("-o").arg(who + if read_only { ",ro" } else { ",rw" });
        command.arg("--").arg(name).arg(point);
        // It has the lock with us: if we are killed it keeps it, until it is done.
        command.stdin(Stdio::from(lock)).stdout(Stdio::null()).stderr(Stdio::piped()).process_group(0);
        let failed = |reason: String| VolumeError::Mount { point: point.into(), reason };
        let child = command.spawn().map_err(|error| {
            failed(format!("{} cannot be started: {error}", command.as_std().get_program().display()))
        })?;
        let Ok(ended) = tokio::time::timeout(MOUNT_PATIENCE, child.wait_with_output()).await else {
            return Err(VolumeError::Pending { what: format!("the mount of volume {name:?} on {}", point.display()) });
        };
        let ended = ended.map_err(|error| failed(error.to_string()))?;
        let said = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
        if ended.status.success() {
            // For example, that `sync` does not wait because this container has no loop devices.
            said.lines().for_each(|warning| tracing::warn!(volume = name, "{warning}"));
            return Ok(());
        }
        if said.contains("mount option") {
            return Err(VolumeError::Invalid { reason: said });
        }
        Err(failed(said))
    }

    /// Unmounts a volume from a directory, and waits until what was written is durable and its session closed. Where it is not mounted it
    /// is as it should be. The directory stays.
    ///
    /// # Errors
    /// [`VolumeError::InUse`] while files are open there; [`VolumeError::Pending`] if the cluster does not take what is to be written yet.
    pub async fn unmount(&self, name: &str, point: &Path) -> Result<(), VolumeError> {
        let point = absolute(point).await?;
        let begun = Instant::now();
        if mounted_at(&point).await.is_none() && point.is_dir() {
            // A mount that is being made comes first; it would be left behind.
            drop(self.lock(&point, begun + MOUNT_PATIENCE).await?);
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
            remove_aside(&copy);
        }
        let closed = self.wait_closed(name, &point, begun + FLUSH_PATIENCE).await?;
        if closed.is_some_and(|waited| waited || was_there)
            && let Some(log) = holdfast_mounts::log_file(&point)
        {
            // All went well: nobody will want to read it, and there would be one for each place that ever was.
            let _ = std::fs::remove_file(log);
        }
        Ok(())
    }

    /// Waits until nothing is left to send of what was written at a place where the volume is not mounted any more. Whether there was anybody to
    /// wait for; `None`: this node has no right to the volume any more, and what it had not sent is lost.
    ///
    /// Sessions are known by the attachment that let them in: host names change with the containers that we may run in.
    async fn wait_closed(&self, name: &str, point: &Path, deadline: Instant) -> Result<Option<bool>, VolumeError> {
        let (mut pause, mut waited, mut doubted) = (PAUSE, None, false);
        loop {
            let Some(facts) = self.volumes.find(name).await? else { return Ok(Some(waited.is_some())) };
            // Without one, whatever was mounted here is fenced, and has nothing to send that anybody takes.
            let Some(attached) = self.volumes.attachment_in(&facts, &self.node)? else { return Ok(None) };
            let mut sessions = self.volumes.sessions(&facts).await?;
            sessions.retain(|session| is_let_in_by(session, &attached));
            let (volume, at) = (name.to_owned(), point.to_path_buf());
            let left: Vec<SessionId> = sessions.iter().map(|session| session.id).collect();
            let sends = move |session: &SessionStatus| was_at(session, &volume, &at) && may_send(session, &volume);
            let Some(open) = blocking(move || sessions.into_iter().find(sends)).await? else {
                match waited.filter(|session| left.contains(session)) {
                    None => return Ok(Some(waited.is_some())),
                    // It may have left between the two questions.
                    Some(_) if !doubted => doubted = true,
                    Some(_) => {
                        let reason = "its process ended before all that was written there had reached the cluster; the mount's log says \
                                      what became of it";
                        return Err(VolumeError::Mount { point: point.into(), reason: reason.into() });
                    }
                }
                continue;
            };
            if Instant::now() > deadline {
                let what = format!("volume {name:?}: process {} still sends what was written", open.pid);
                return Err(VolumeError::Pending { what });
            }
            waited = Some(open.id);
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MOST);
        }
    }

    /// What is mounted at a place, if it is that volume.
    ///
    /// # Errors
    /// [`VolumeError::NotMounted`].
    pub async fn find(&self, name: &str, at: &Path) -> Result<Mounted, VolumeError> {
        let at = absolute(at).await?;
        let there = mounted_at(&at).await.filter(|there| is_volume(there, name));
        there.ok_or_else(|| VolumeError::NotMounted { name: name.into(), point: at })
    }

    /// How full it is there.
    ///
    /// # Errors
    /// [`VolumeError::Mount`] when it does not answer, or answers with an error: nobody can use it.
    pub async fn usage(&self, at: &Path) -> Result<PathUsage, VolumeError> {
        let failed = |reason: String| VolumeError::Mount { point: at.into(), reason };
        let Some(answer) = self.usages.run(at, ANSWER_PATIENCE, usage).await? else {
            return Err(failed(format!("no answer within {ANSWER_PATIENCE:?}: is the cluster up?")));
        };
        answer.map_err(|errno| match errno {
            Errno::NOTCONN | Errno::CONNABORTED => failed("the mount's process is gone".into()),
            Errno::IO => failed("the mount's session is over: the volume was given to somebody else".into()),
            errno => failed(errno.to_string()),
        })
    }

    /// Whether the server of what is mounted there is gone. One that does not answer lives, as far as we can tell.
    async fn is_dead(&self, point: &Path) -> Result<bool, VolumeError> {
        Ok(self.deaths.run(point, ANSWER_PATIENCE, holdfast_mounts::ask_whether_dead).await?.unwrap_or(false))
    }

    /// Unmounts, after all that was written there is durable.
    async fn take_down(&self, name: &str, point: &Path) -> Result<(), VolumeError> {
        if self.is_dead(point).await? {
            return self.take_away(point).await;
        }
        let unmount = |at: &Path| rustix::mount::unmount(at, UnmountFlags::NOFOLLOW);
        match self.unmounts.run(point, FLUSH_PATIENCE, unmount).await? {
            None => Err(VolumeError::Pending { what: format!("the unmount of {}", point.display()) }),
            Some(Ok(()) | Err(Errno::INVAL)) => Ok(()),
            Some(Err(Errno::BUSY)) => {
                let by = format!("files are open in {}, or it is the working directory of a process", point.display());
                Err(VolumeError::InUse { name: name.into(), by })
            }
            Some(Err(errno)) => Err(VolumeError::Mount { point: point.into(), reason: errno.to_string() }),
        }
    }

    /// Takes a mount out of sight, whoever uses it.
    pub(crate) async fn take_away(&self, point: &Path) -> Result<(), VolumeError> {
        let detach = |at: &Path| rustix::mount::unmount(at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        match self.detachments.run(point, ANSWER_PATIENCE, detach).await? {
            None => Err(VolumeError::Pending { what: format!("the unmount of {}", point.display()) }),
            Some(Ok(()) | Err(Errno::INVAL)) => Ok(()),
            Some(Err(errno)) => Err(VolumeError::Mount { point: point.into(), reason: errno.to_string() }),
        }
    }
}

/// How full a file system is. Blocks until it answers, which may be never.
fn usage(at: &Path) -> Result<PathUsage, Errno> {
    // What is counted may come from memory; that the session lives is seen from this.
    rustix::fs::statx(rustix::fs::CWD, at, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS)?;
    let found = rustix::fs::statvfs(at)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    let used = found.f_blocks.saturating_sub(found.f_bfree);
    Ok(PathUsage {
        bytes: (bytes(found.f_bavail), bytes(found.f_blocks), bytes(used)),
        inodes: (found.f_favail, found.f_files, found.f_files.saturating_sub(found.f_ffree)),
    })
}

/// Whether a session mounts under an attachment, and lives.
fn is_let_in_by(session: &SessionStatus, attachment: &Attachment) -> bool {
    session.instance == attachment.instance
        && session.instance_generation.0 == attachment.generation
        && !matches!(session.state, SessionState::Ending { .. })
}

/// Whether a session is, or was, mounted at a place. Its own words for the place may be others (from within a container, say): then it is that
/// one unless it is mounted elsewhere.
fn was_at(session: &SessionStatus, name: &str, point: &Path) -> bool {
    let at = Path::new(&session.mount_point);
    at == point || !holdfast_mounts::mounted_at(at).is_some_and(|there| is_volume(&there, name))
}

/// Whether a session whose mount is gone may still have something to send.
fn may_send(session: &SessionStatus, name: &str) -> bool {
    if holdfast_mounts::is_served(name, Path::new(&session.mount_point)) {
        return true;
    }
    // Its process is gone, as far as we see; what we do not see is heard of by the cluster as long as it lives.
    !holdfast_mounts::sees_all_processes() && !matches!(session.state, SessionState::Silent { .. })
}

/// Options that an orchestrator may give.
fn check(options: &[String]) -> Result<(), VolumeError> {
    for option in options.iter().flat_map(|text| text.split(',')).map(str::trim) {
        let name = option.split('=').next().unwrap_or(option);
        if OURS.contains(&name) {
            let reason = format!("mount option {name} is not for users of an orchestrator: it says who mounts");
            return Err(VolumeError::Invalid { reason });
        }
    }
    Ok(())
}

/// Whether mount options say so; of several, the last counts.
fn asks_for_read_only(options: &[String]) -> bool {
    let words = options.iter().flat_map(|text| text.split(',')).map(str::trim);
    words.fold(false, |read_only, word| match word {
        "ro" => true,
        "rw" => false,
        _ => read_only,
    })
}

pub(crate) fn words(read_only: bool) -> &'static str {
    if read_only { "read only" } else { "to write" }
}

/// Does what may wait for a disk elsewhere.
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

/// Whether what is mounted there last is that volume; none of it may be beneath something else.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn options(text: &str) -> Vec<String> {
        vec![text.into(), "noatime".into()]
    }

    #[test]
    fn options_that_say_who_mounts_are_refused_and_others_are_left_to_the_mount() {
        for text in ["instance=x", "ro,generation=3", "soft=3, quarantine=off"] {
            assert!(matches!(check(&options(text)), Err(VolumeError::Invalid { .. })), "{text}");
        }
        assert!(check(&options("soft=3,noexec")).is_ok() && check(&[]).is_ok());
    }

    #[test]
    fn of_ro_and_rw_the_last_counts() {
        assert!(asks_for_read_only(&options("rw,ro")) && !asks_for_read_only(&options("ro, rw")));
        assert!(!asks_for_read_only(&options("noexec")));
    }
}
