//! The real [`Volumes`]: the cluster's volumes, and mount processes on this host.
//!
//! A host that uses a volume is *attached* to it in the cluster, with a rising generation. A single-writer volume has
//! one *holder*. The engine also mounts for `docker cp` and `docker create`, so any other host first attaches as a
//! *guest*: its mount is coherent with the holder's, like one of a shared volume, and has a closed gate. A container's
//! first request waits there while this host fences the holder and replaces it.

use crate::options::{Access, Wanted};
use crate::users::is_elsewhere;
use crate::volumes::{Created, Failure, Takeover, Usage, Use, Used, User, Volume, Volumes};
use holdfast_mounts::gate::Gates;
use holdfast_volume::{
    Attachment, Capacity, Clones, Cluster, Launcher, MountHow, Mounts, Rates, Schedule, Snapshot, Snapshots, Source,
    VolumeError, VolumeFacts, VolumeSpec, snapshot_id, volume_name,
};
use holdfast_wire::admin::{SessionState, SessionStatus};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::places::FormerPlaces;
use holdfast_wire::pools::{Placement, Pools};
use holdfast_wire::snapshot::split_name;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The driver label of the volumes that this plugin creates.
const DRIVER: &str = "docker";
/// Keys of a volume's stored parameters, named after the options.
const ACCESS: &str = "access";
const READ_ONLY: &str = "read-only";
const NOTIFY: &str = "notify";
const FROM: &str = "from";
/// A guest's mount waits until the holder has stopped caching. If the holder renews its session but keeps caching for
/// this long in a healthy cluster, the plugin fences it, because it would block every successor. Slightly below the
/// timeout of one mount attempt.
const STUCK_HOLDER_SECONDS: u32 = 45;
/// Timeout for detaching after an unmount. A leftover attachment is harmless: the next host takes the volume over.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The volumes of a cluster, mounted below a directory of this host.
#[derive(Clone, Debug)]
pub struct ClusterVolumes<C> {
    volumes: holdfast_volume::Volumes<C>,
    mounts: Mounts<C>,
    /// This host's node id, unique in the cluster.
    node: String,
    /// The parent of all mount points.
    directory: PathBuf,
    gates: Gates,
}

impl<C: Cluster> ClusterVolumes<C> {
    /// Mounts the volumes of `cluster` below `directory`. `file` is the cluster file that mounts get.
    pub fn new(cluster: C, launcher: Launcher, file: PathBuf, node: String, directory: PathBuf) -> Self {
        let volumes = holdfast_volume::Volumes::new(cluster, DRIVER);
        let mounts = Mounts::new(volumes.clone(), launcher, file, node.clone());
        // In the form that the mount table uses.
        let directory = holdfast_mounts::absolute(&directory).unwrap_or(directory);
        Self { volumes, mounts, node, gates: Gates::of(&directory), directory }
    }

    /// The gates at which this host's guest mounts ask whether a request may proceed.
    pub fn gates(&self) -> &Gates {
        &self.gates
    }

    fn point(&self, name: &str) -> Result<PathBuf, VolumeError> {
        Ok(self.directory.join(volume_name(name)?))
    }

    async fn facts(&self, name: &str) -> Result<Option<VolumeFacts>, VolumeError> {
        match self.volumes.get(&volume_name(name)?).await {
            Ok(facts) => Ok(Some(facts)),
            Err(VolumeError::NoVolume { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn facts_of(&self, name: &str) -> Result<VolumeFacts, VolumeError> {
        self.facts(name).await?.ok_or_else(|| VolumeError::NoVolume { name: name.into() })
    }

    /// A volume as containers see it.
    fn volume(&self, facts: &VolumeFacts) -> Result<Volume, Failure> {
        let managed = self.volumes.managed(facts)?;
        let kept = |name: &str| managed.parameters.get(name).map(String::as_str);
        let access = match kept(ACCESS) {
            // An administrator created the volume.
            None => Access::Shared,
            Some(text) => Access::parse(text).ok_or_else(|| {
                format!("volume {:?} has access={text:?}, which this version does not know", managed.name)
            })?,
        };
        let size_bytes = facts.record.bytes_max;
        let open = facts.record.open.rule;
        let read_only = kept(READ_ONLY) == Some("true");
        let from = kept(FROM).map(str::to_owned);
        let schedule = Schedule::of(&facts.labels).unwrap_or_default();
        Ok(Volume {
            name: managed.name,
            size_bytes,
            replicas: facts.record.replicas(),
            pool: facts.record.pool(),
            former: FormerPlaces::of(&facts.labels),
            access,
            read_only,
            notify: kept(NOTIFY).map(|flag| flag == "true"),
            open,
            from,
            schedule,
            rates: Rates::of(&facts.labels).unwrap_or_default(),
            browse_snapshots: holdfast_wire::browsing::is_on(&facts.labels),
        })
    }

    /// The snapshot `VOLUME@NAME`. VOLUME is Docker's name of a volume, or else its name in the cluster.
    async fn snapshot(&self, from: &str) -> Result<Snapshot, VolumeError> {
        let snapshots = Snapshots::of(&self.volumes);
        let (volume, name) = split_name(from).ok_or_else(|| VolumeError::NoSnapshot { name: from.into() })?;
        let escaped = format!("{}@{name}", volume_name(volume)?);
        match snapshots.find(&escaped).await? {
            Some(snapshot) => Ok(snapshot),
            None => snapshots.get(from).await,
        }
    }

    /// Creates a clone. It has the snapshot's limits and open policy, unless options set them.
    async fn clone_of(&self, from: &str, spec: VolumeSpec, wanted: &Wanted) -> Result<VolumeFacts, VolumeError> {
        let snapshot = self.snapshot(from).await?;
        let open = OpenPolicy { rule: wanted.open.unwrap_or(snapshot.open.rule), ..snapshot.open };
        let inodes = snapshot.limits.inodes.map(|inodes| inodes.max(snapshot.inodes));
        let mut spec = VolumeSpec { inodes, open, ..spec };
        spec.parameters.insert(FROM.into(), from.into());
        Clones::of(&self.volumes).shrinking().create(&spec, &Source::Snapshot(snapshot_id(&snapshot))).await
    }

    /// Attaches this host: as a guest, if the volume is single-writer and another host is attached.
    async fn admit(&self, volume: &Volume) -> Result<Attachment, VolumeError> {
        use holdfast_volume::Access as Grain;
        let name = volume_name(&volume.name)?;
        let grain = match volume.access {
            Access::Shared => Grain::MultiNodeMultiWriter,
            Access::SingleWriter => Grain::SingleNodeMultiWriter,
        };
        let mut attached = self.volumes.attach(&name, &self.node, grain, volume.read_only).await;
        if matches!(attached, Err(VolumeError::NoNode { .. })) {
            self.volumes.register_node(&self.node).await?;
            attached = self.volumes.attach(&name, &self.node, grain, volume.read_only).await;
        }
        match attached {
            // `AttachedOtherwise`: this host is already a guest.
            Err(VolumeError::AttachedElsewhere { .. } | VolumeError::AttachedOtherwise { .. })
                if volume.access == Access::SingleWriter =>
            {
                self.volumes.attach_guest(&name, &self.node, volume.read_only).await
            }
            done => done,
        }
    }

    /// Attaches this host, and takes a single-writer volume over at once.
    async fn attach(&self, volume: &Volume) -> Result<Attachment, VolumeError> {
        let attachment = self.admit(volume).await?;
        if !is_guest_of(volume, &attachment) {
            return Ok(attachment);
        }
        self.volumes.take_over(&volume_name(&volume.name)?, &self.node, attachment.generation).await
    }

    /// Returns once the cluster has been healthy for [`STUCK_HOLDER_SECONDS`] in a row.
    async fn outwait_holder(&self, name: &str) {
        let mut seconds = 0;
        while seconds < STUCK_HOLDER_SECONDS {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let asked = tokio::time::timeout(Duration::from_secs(1), self.volumes.writes_wait(name)).await;
            seconds = if matches!(asked, Ok(Ok(false))) { seconds + 1 } else { 0 };
        }
    }
}

/// The states of an attachment's sessions.
fn states_of<'a>(attachment: &'a Attachment, sessions: &'a [SessionStatus]) -> impl Iterator<Item = &'a SessionState> {
    sessions.iter().filter(|session| session.instance == attachment.instance).map(|session| &session.state)
}

fn is_guest_of(volume: &Volume, attachment: &Attachment) -> bool {
    volume.access == Access::SingleWriter && !attachment.access.is_single_node()
}

impl<C: Cluster + Sync> Volumes for ClusterVolumes<C> {
    async fn replicas(&self) -> Result<u32, Failure> {
        Ok(self.volumes.cluster().status().await?.replicas)
    }

    async fn pools(&self) -> Result<Pools, Failure> {
        Ok(self.volumes.cluster().pools().await?)
    }

    async fn find(&self, name: &str) -> Result<Option<Volume>, Failure> {
        self.facts(name).await?.map(|facts| self.volume(&facts)).transpose()
    }

    async fn list(&self) -> Result<Vec<Volume>, Failure> {
        let (all, _) = self.volumes.list("", 0).await?;
        // An unreadable volume must not hide the others.
        let readable = |facts| match self.volume(facts) {
            Ok(volume) => Some(volume),
            Err(error) => {
                tracing::warn!(volume = facts.record.name, error, "unreadable volume left out of the list");
                None
            }
        };
        Ok(all.iter().filter_map(readable).collect())
    }

    async fn create(&self, name: &str, wanted: &Wanted) -> Result<Created, Failure> {
        let access = wanted.access.unwrap_or_default();
        let parameters = [(ACCESS, access.to_string()), (READ_ONLY, wanted.read_only.unwrap_or(false).to_string())];
        let bytes = wanted.size_bytes.unwrap_or(0);
        let spec = VolumeSpec {
            name: name.into(),
            capacity: Capacity { required: bytes, limit: bytes },
            placement: Placement { pool: wanted.pool.clone(), replicas: wanted.replicas },
            open: OpenPolicy { rule: wanted.open.unwrap_or_default(), ..OpenPolicy::default() },
            schedule: wanted.schedule.clone().unwrap_or_default(),
            rates: wanted.rates.after(Rates::default()),
            browse_snapshots: wanted.browse_snapshots.unwrap_or(false),
            is_unretained: false,
            parameters: parameters
                .into_iter()
                // A volume without it keeps the parameters that earlier releases gave it.
                .chain(wanted.notify.map(|flag| (NOTIFY, flag.to_string())))
                .map(|(name, value)| (name.to_owned(), value))
                .collect::<BTreeMap<_, _>>(),
            ..VolumeSpec::default()
        };
        let created = match &wanted.from {
            Some(from) => self.clone_of(from, spec, wanted).await,
            None => self.volumes.create(&spec).await,
        };
        match created {
            Ok(_) => Ok(Created::New),
            Err(VolumeError::Different { .. }) => Ok(Created::Exists),
            Err(error) => Err(error.into()),
        }
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        let Some(facts) = self.facts(name).await? else { return Ok(()) };
        // Lost hosts stay attached without a mount, so the attachments found here do not block the deletion. A mount
        // does, and so does an attachment made after this lookup.
        let lost = self.volumes.attachments(&facts)?;
        Ok(self.volumes.delete(&facts.record.name, &lost).await?)
    }

    async fn usage(&self, name: &str) -> Result<Usage, Failure> {
        let facts = self.facts_of(name).await?;
        let open = |session: &SessionStatus| !matches!(session.state, SessionState::Ending { .. });
        let user = |session: SessionStatus| User {
            alive: !matches!(session.state, SessionState::Silent { .. }),
            host: session.host,
            mount_point: session.mount_point,
            generation: session.instance_generation.0,
        };
        let users = self.volumes.sessions(&facts).await?.into_iter().filter(open).map(user).collect();
        let used = match self.mounted_at(name) {
            None => None,
            Some(at) => match self.mounts.usage(&at).await {
                Ok(usage) => Some(Used { bytes: usage.bytes.used, inodes: usage.inodes.used }),
                Err(error) => {
                    tracing::warn!(volume = name, %error, "cannot read the volume's usage");
                    None
                }
            },
        };
        Ok(Usage { used, users })
    }

    async fn mount(&self, volume: &Volume, takeover: Takeover) -> Result<PathBuf, Failure> {
        let known = volume_name(&volume.name)?;
        let point = self.point(&volume.name)?;
        let facts = self.facts_of(&volume.name).await?;
        let attachment = match takeover {
            Takeover::Now => self.attach(volume).await?,
            Takeover::Deferred => self.admit(volume).await?,
        };
        let gated = is_guest_of(volume, &attachment);
        if gated { self.gates.close(&known) } else { self.gates.open(&known, attachment.generation) }?;
        // Disabling a plugin hides its mounts, so later containers of this host need a second mount.
        let notify = volume.notify.map(|flag| if flag { NOTIFY } else { "nonotify" });
        let options = ["noexclusive"].into_iter().chain(notify).map(str::to_owned).collect();
        let how = MountHow { read_only: volume.read_only, options, gated, ..MountHow::default() };
        let mut mounting = Box::pin(self.mounts.mount(&facts, &attachment, &point, &how));
        tokio::select! {
            mounted = &mut mounting => mounted?,
            () = self.outwait_holder(&facts.record.name), if gated => {
                tracing::warn!(volume = volume.name, "the holder blocks another host's mount and is fenced");
                self.take_over(&volume.name, attachment.generation).await?;
                mounting.await?;
            }
        }
        Ok(point.clone())
    }

    fn is_guest(&self, name: &str) -> bool {
        volume_name(name).is_ok_and(|known| self.gates.is_closed(&known)) && self.mounted_at(name).is_some()
    }

    async fn is_held_elsewhere(&self, name: &str) -> Result<bool, Failure> {
        let Some(facts) = self.facts(name).await? else { return Ok(false) };
        let attachments = self.volumes.attachments(&facts)?;
        let holder = attachments.iter().find(|other| other.node != self.node && other.access.is_single_node());
        let Some(holder) = holder else { return Ok(false) };
        let sessions = self.volumes.sessions(&facts).await?;
        Ok(states_of(holder, &sessions)
            .any(|state| matches!(state, SessionState::Attaching | SessionState::Attached { .. })))
    }

    async fn detach_silent_guests(&self, name: &str) -> Result<(), Failure> {
        let Some(facts) = self.facts(name).await? else { return Ok(()) };
        let (holders, guests): (Vec<_>, Vec<_>) =
            self.volumes.attachments(&facts)?.into_iter().partition(|other| other.access.is_single_node());
        // A shared volume has no holder, and its hosts may be silent for a while.
        if guests.is_empty() || !holders.iter().any(|holder| holder.node == self.node) {
            return Ok(());
        }
        let sessions = self.volumes.sessions(&facts).await?;
        for guest in &guests {
            // A guest without a session may be about to mount.
            let is_silent = |state: &SessionState| matches!(state, SessionState::Silent { .. });
            if states_of(guest, &sessions).next().is_some() && states_of(guest, &sessions).all(is_silent) {
                self.volumes.detach_guest(&facts.record.name, guest).await?;
            }
        }
        Ok(())
    }

    async fn take_over(&self, name: &str, generation: u64) -> Result<(), Failure> {
        let known = volume_name(name)?;
        self.volumes.take_over(&known, &self.node, generation).await?;
        self.gates.open(&known, generation)?;
        if let Err(error) = self.detach_silent_guests(name).await {
            tracing::warn!(volume = name, %error, "cannot detach the guests on lost hosts");
        }
        Ok(())
    }

    async fn unmount(&self, name: &str) -> Result<(), Failure> {
        let point = self.point(name)?;
        // The directory exists for as long as the volume may be mounted, or is being mounted.
        if self.mounted_at(name).is_none() && !point.exists() {
            return Ok(());
        }
        let known = volume_name(name)?;
        self.mounts.unmount(&known, &point).await?;
        self.gates.remove(&known);
        let detached = self.volumes.detach(&known, Some(&self.node));
        match tokio::time::timeout(DETACH_TIMEOUT, detached).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(volume = name, %error, "cannot detach; this host stays attached"),
            Err(_) => tracing::warn!(volume = name, "detaching timed out; this host stays attached"),
        }
        if let Err(error) = std::fs::remove_dir(&point) {
            tracing::debug!(volume = name, %error, "cannot remove the mount point");
        }
        Ok(())
    }

    async fn use_here(&self, name: &str) -> Result<Use, Failure> {
        let known = volume_name(name)?;
        let point = self.point(name)?;
        let there = self.mounted_at(name).and_then(|point| holdfast_mounts::mounted_at(&point));
        let look = move || {
            if there.as_ref().map(is_elsewhere).transpose()? == Some(true) {
                return Ok(Use::PresentMount);
            }
            let has_earlier = holdfast_mounts::supervisors(&known, &point) > usize::from(there.is_some());
            Ok(if has_earlier { Use::EarlierMount } else { Use::None })
        };
        tokio::task::spawn_blocking(look).await?
    }

    fn mounted_at(&self, name: &str) -> Option<PathBuf> {
        let point = self.point(name).ok()?;
        let source = holdfast_mounts::source_of(&volume_name(name).ok()?);
        holdfast_mounts::mounted_at(&point).filter(|there| there.is_holdfast() && there.source == source)?;
        Some(point)
    }

    fn mounted(&self) -> Vec<String> {
        let ours = |point: &Path| point.parent() == Some(&self.directory);
        let there = holdfast_mounts::mounted().into_iter().filter(|there| there.is_holdfast() && ours(&there.point));
        // The mount table has escaped volume names, but mount requests use Docker's unescaped ones. Skip names that
        // needed escaping: they would match no request, and so look unused.
        let mut names: Vec<String> =
            there.filter_map(|there| there.source.strip_prefix("holdfast:").map(str::to_owned)).collect();
        names.retain(|name| volume_name(name).is_ok_and(|known| known == *name));
        names.sort();
        names.dedup();
        names
    }
}

#[cfg(test)]
mod tests;
