//! Cleanup after the cluster has ended a mount's session, or when no worker can resume the mount.

use crate::device::{Channel, is_cut_off};
use crate::error::Error;
use crate::fs::{FileSystem, Volume};
use crate::health::MountHealth;
use crate::journal::Store;
use crate::lost::{self, Ended, OnLost};
use crate::mount::{self, MountError};
use crate::options::Options;
use crate::supervisor::Keeper;
use crate::survival::Found;
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_client::{Client, LostFile};
use holdfast_wire::encryption::SealingKey;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The state needed to clean up after the cluster ends the session.
pub(crate) struct Aftermath {
    pub volume: String,
    /// The mount's latest session.
    pub session: AtomicU64,
    pub point: PathBuf,
    /// The mount's device number.
    pub device: Option<String>,
    pub on_lost: OnLost,
    pub quarantine: Option<PathBuf>,
    /// The recovery journal. It holds the lost writes until they are quarantined, in case this process exits first.
    pub store: Option<Arc<Store>>,
    /// Knows whether the cluster is encrypted, which may change while the mount runs.
    pub client: Client,
    /// Used to check whether the kernel connection is still up.
    pub channel: Arc<Channel>,
    pub health: Arc<MountHealth>,
}

impl Aftermath {
    /// Applies the `on_lost` policy, then quarantines the unsent writes of the client and the kernel. Blocks on disk
    /// I/O.
    pub fn of<V: Volume>(&self, fs: &FileSystem<V>, reason: &str, lost_bytes: u64, mut files: Vec<LostFile>) {
        let calls = match self.on_lost {
            OnLost::Error => "every call fails until the volume is mounted again".to_owned(),
            OnLost::Block => "every call waits until the volume is unmounted or the caller is killed".to_owned(),
            OnLost::Kill => {
                // After an unmount the device number may belong to another mount.
                let device = self.device.as_deref().filter(|_| !is_cut_off(self.channel.descriptor()));
                let killed = device.map_or(0, lost::kill_users);
                format!(
                    "every call fails until the volume is mounted again; {killed} processes with open files were killed"
                )
            }
        };
        self.health.is_over(reason.to_owned());
        let lost_bytes = lost_bytes + fs.write_back().add_dirty_pages(&mut files);
        tracing::error!(reason, lost_bytes, "session is over: {calls}");
        if lost_bytes == 0 {
            return;
        }
        let where_to = self.keep(reason, &files);
        self.health.is_over(format!("{reason}; {lost_bytes} bytes had not reached the cluster, {where_to}"));
        tracing::error!(lost_bytes, "bytes had not reached the cluster when the session ended; {where_to}");
    }

    /// Like [`Self::keep`], and also reports the number of uncommitted namespace changes.
    pub fn keep_all(&self, reason: &str, files: &[LostFile], changes: usize) -> String {
        let kept = if files.is_empty() { String::new() } else { self.keep(reason, files) };
        what_became(kept, changes)
    }

    /// Quarantines writes that cannot be flushed, and returns a message that says where. Blocks on disk I/O.
    pub fn keep(&self, reason: &str, files: &[LostFile]) -> String {
        self.keep_of(self.session.load(Ordering::SeqCst), reason, files)
    }

    /// Quarantines and reports what a mount dropped when it resumed. Blocks on disk I/O.
    pub fn dropped(&self, session: u64, reason: &str, files: &[LostFile], changes: usize) {
        let kept = if files.is_empty() { String::new() } else { self.keep_of(session, reason, files) };
        let lost_bytes: u64 = files.iter().map(LostFile::bytes).sum();
        let what = what_became(kept, changes);
        tracing::error!(
            session,
            lost_bytes,
            "buffered changes were dropped with the session, and the next sync fails; {what}"
        );
    }

    fn keep_of(&self, session: u64, reason: &str, files: &[LostFile]) -> String {
        let sealing_key = self.client.sealing_key().or_else(|| recorded_key(self.store.as_deref()?));
        let ended = Ended { volume: &self.volume, session, mount_point: &self.point, reason, sealing_key };
        keep(self.quarantine.as_deref(), &ended, files, self.store.as_deref())
    }
}

/// The sealing key of the last map that any worker of this mount has had.
fn recorded_key(store: &Store) -> Option<SealingKey> {
    store.memory().get(Key::SEALING_KEY)?.read().ok()?
}

/// Joins the quarantine message with the count of lost namespace changes, which are not saved anywhere.
fn what_became(kept: String, changes: usize) -> String {
    let changes = (changes > 0).then(|| format!("{changes} unsynced changes of names and attributes were lost"));
    let kept = Some(kept).filter(|kept| !kept.is_empty());
    changes.into_iter().chain(kept).collect::<Vec<_>>().join("; ")
}

/// Quarantines lost writes, and returns a message that says where.
fn keep(quarantine: Option<&Path>, ended: &Ended<'_>, files: &[LostFile], store: Option<&Store>) -> String {
    let kept = quarantine.map(|folder| (folder, lost::keep(folder, ended, files)));
    if let (None | Some((_, Ok(_))), Some(store)) = (&kept, store) {
        store.forget_all(Kind::Lost);
    }
    match kept {
        None => "they are not kept (quarantine=off)".to_owned(),
        Some((_, Ok(folder))) => format!("they are kept in {}", folder.display()),
        Some((folder, Err(error))) => format!("they could not be kept in {}: {error}", folder.display()),
    }
}

/// Ends a mount that no worker can shut down cleanly: quarantines its unsent writes and unmounts it.
///
/// # Errors
/// [`Error::GivenUp`] if any write or change had not reached the cluster. Other errors if the recovery journal cannot
/// be read or the unmount fails.
pub fn give_up(volume: &str, options: &Options, keeper: &Keeper) -> Result<(), Error> {
    let Some(found) = Found::by(keeper)? else { return Ok(()) };
    let memory = found.store.memory();
    let files = memory.lost();
    let bytes: u64 = files.iter().map(LostFile::bytes).sum();
    let changes = memory.changes_lost();
    let mut where_to = String::new();
    if !files.is_empty() {
        let ended = Ended {
            volume,
            session: memory.session().map_or(0, |session| session.0),
            mount_point: found.mount.point(),
            reason: "no worker could resume the mount",
            sealing_key: recorded_key(&found.store),
        };
        let kept = keep(options.quarantine.folder().as_deref(), &ended, &files, Some(&found.store));
        where_to = format!("{bytes} bytes had not reached the cluster, {kept}");
    }
    let kept = what_became(where_to, changes);
    let kept = if kept.is_empty() { Ok(()) } else { Err(Error::GivenUp { kept }) };
    // The unmount would wait for it, and it for a worker.
    found.mount.tripwire().inspect(|tripwire| tripwire.disarm());
    let unmounted = if found.is_mounted() {
        found.mount.unmount_by_force()
    } else {
        // Disconnected or unmounted: the mount point may now hold a different, live mount.
        match mount::repair(found.mount.point()) {
            Ok(_) | Err(MountError::Busy { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    };
    if let Err(error) = &unmounted {
        tracing::error!(%error, "cannot unmount the dead mount; remove it with `umount -l`");
    }
    keeper.over();
    kept.and(unmounted.map_err(Error::from))
}
