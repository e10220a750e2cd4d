//! A repository: all backups at one URL. Joins the commands to a cluster.

use crate::bucket::{Bucket, Listing, Traffic, change_key};
use crate::cluster::{Purpose, Reading, Staging};
use crate::control::Control;
use crate::copy::Extract;
use crate::create::{Created, create};
use crate::error::{Error, Result};
use crate::follow::{Followed, Follower};
use crate::format::{BackupId, CONFIGS, Folder, Origin, VolumeKey};
use crate::kinship::Restoration;
use crate::local::{Destination, FileSource};
use crate::location::{Location, Options, directory_of};
use crate::markers;
use crate::prune::{Prune, Pruned, prune};
use crate::restore::{Restored, restore};
use crate::scratch::Spool;
use crate::select::Selection;
use crate::verify::{UNREAD_CAUSE, Verified, verify};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use holdfast_client::{Cluster, ClusterFile};
use holdfast_types::{FileName, Timestamp};
use holdfast_wire::pools::Placement;
use holdfast_wire::scheduler::StandbyStatus;
use holdfast_wire::volume::{Labels, check_labels};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

/// The label of a backup whose volume is outside the default pool. Its value is the pool's name.
const POOL_LABEL: &str = "holdfast.io/pool";

/// A backup to make.
#[derive(Clone, Debug, Default)]
pub struct NewBackup {
    /// The volume's name.
    pub volume: String,
    /// The name of one of its snapshots. `None` takes a temporary one.
    pub snapshot: Option<String>,
    /// Stored with the backup, so that a tool can recognize its own.
    pub labels: Labels,
}

/// A restore to make.
#[derive(Clone, Debug)]
pub struct Restore {
    pub backup: BackupId,
    /// The new volume's name. By default that of the volume that was backed up.
    pub volume: Option<String>,
    /// Its pool and its number of replicas. By default those of the backed-up volume, if it had its own and the cluster
    /// has a pool of that name that is up.
    pub placement: Placement,
    /// Leaves holes where file data is damaged, instead of failing.
    pub salvage: bool,
}

/// The backups at one URL. Any number of processes may use them at once. Every method fails with [`Error`].
///
/// The futures are boxed so that they are compiled once, here.
#[derive(Clone)]
pub struct Repository {
    bucket: Arc<Bucket>,
    /// `None` for S3.
    directory: Option<PathBuf>,
}

impl Repository {
    /// Opens `s3://BUCKET/PREFIX`, `file:///PATH` or a plain path, and checks the credentials and the key.
    pub fn open<'a>(url: &'a str, options: &'a Options) -> BoxFuture<'a, Result<Self>> {
        async move {
            let store = Location::parse(url)?.connect(options).await?;
            Ok(Self { bucket: Arc::new(Bucket::open(store, options).await?), directory: directory_of(url)? })
        }
        .boxed()
    }

    /// Makes a repository need another key, and rewrites only its configuration. Running commands are not affected.
    pub fn change_key<'a>(url: &'a str, options: &'a Options, new: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        async move { change_key(&*Location::parse(url)?.connect(options).await?, options, new).await }.boxed()
    }

    /// The repository's id. See [`Options::expected`].
    pub fn id(&self) -> String {
        self.bucket.id()
    }

    /// Whether [`Self::open`] found no repository, and started this one.
    pub fn is_new(&self) -> bool {
        self.bucket.is_new()
    }

    /// Whether names, data and hashes are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.bucket.keys().is_encrypted()
    }

    /// The bytes that have travelled since [`Self::open`].
    pub fn traffic(&self) -> Traffic {
        self.bucket.traffic()
    }

    /// The complete backups.
    pub fn list(&self) -> BoxFuture<'_, Result<Listing>> {
        markers::listing(&self.bucket).boxed()
    }

    /// Gives up what the breaks in a volume's history have lost, as far as `listing` shows them. On success that is
    /// durable: rules may remove the held backups, and standbys go on to the newest branch.
    pub fn accept<'a>(&'a self, listing: &Listing, volume: VolumeKey) -> BoxFuture<'a, Result<()>> {
        let positions = listing.history(volume).to_accept();
        async move {
            self.bucket.make_folders().await;
            self.bucket.mark(Folder::Accepted, &positions).await
        }
        .boxed()
    }

    /// Backs up a snapshot. On success the backup is durable and listed. After a failure, the next call sends only what
    /// is still missing. The certificate needs the role administrator.
    pub fn create<'a>(
        &'a self,
        cluster: &'a ClusterFile,
        new: &'a NewBackup,
        control: &'a Control,
    ) -> BoxFuture<'a, Result<Created>> {
        async move {
            check_labels(&new.labels).map_err(Error::Invalid)?;
            let mut reading = Reading::begin(cluster, &new.volume, new.snapshot.as_deref()).await?;
            let work = async {
                loop {
                    let created = self.create_from(&mut reading, new, control).await;
                    if created.is_ok() || !reading.follow_move().await {
                        return created;
                    }
                    tracing::info!(volume = new.volume, "the volume has moved, so its backup goes on in the new place");
                }
            };
            let created = control.guard(work).await;
            reading.end().await;
            created
        }
        .boxed()
    }

    async fn create_from(&self, reading: &mut Reading<'_>, new: &NewBackup, control: &Control) -> Result<Created> {
        let (source, origin) = reading.open(Purpose::Backup).await?;
        if let Some(directory) = &self.directory
            && reading.has_file(directory.join(CONFIGS[0])).await
        {
            return Err(Error::InsideVolume(new.volume.clone()));
        }
        let mut labels = new.labels.clone();
        labels.extend(reading.history(&origin).await?);
        labels.extend(reading.pool().await?.map(|pool| (POOL_LABEL.into(), pool)));
        create(&self.bucket, source, &origin, &labels, control).await
    }

    /// Backs up an open file, like a volume that has only that file under this name.
    pub fn create_of_file<'a>(
        &'a self,
        name: FileName,
        file: Spool,
        origin: &'a Origin,
        labels: &'a Labels,
        control: &'a Control,
    ) -> BoxFuture<'a, Result<Created>> {
        async move {
            let unreadable =
                |error: std::io::Error| Error::File { action: "read", path: "/".into(), source: error.into() };
            let source = Arc::new(FileSource::new(name, file).map_err(unreadable)?);
            control.guard(create(&self.bucket, source, origin, labels, control)).await
        }
        .boxed()
    }

    /// Restores a backup as a new volume, which appears under its name only once it is complete and durable.
    pub fn restore<'a>(
        &'a self,
        cluster: &'a ClusterFile,
        wanted: &'a Restore,
        control: &'a Control,
    ) -> BoxFuture<'a, Result<Restored>> {
        async move {
            let manifest = control.guard(self.bucket.manifest(wanted.backup)).await?;
            if manifest.backup.is_partial() && !wanted.salvage {
                return Err(Error::Damaged(format!(
                    "cannot restore backup {}: {UNREAD_CAUSE}. `holdfast backup verify` lists the files. Give \
                     the id of another backup, or pass --salvage to restore the rest",
                    wanted.backup
                )));
            }
            let name = wanted.volume.as_ref().unwrap_or(&manifest.backup.origin.volume);
            let origin = &manifest.backup.origin;
            let replicas = wanted.placement.replicas.or(holdfast_types::SetId::of(origin.family).replicas());
            let staging = control.guard(Staging::begin(cluster, name)).await?.needing(manifest.backup.bytes);
            let pool = match (&wanted.placement.pool, manifest.backup.labels.get(POOL_LABEL)) {
                (None, Some(former)) => control.guard(staging.can_use(former, replicas)).await?.then(|| former.clone()),
                (given, _) => given.clone(),
            };
            let work = |sink| restore(&self.bucket, &manifest, None, sink, wanted.salvage, control).boxed();
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let labels = Restoration::labels(&manifest.backup, Timestamp::from_nanos(now.as_nanos() as i128));
            staging.fill(&Placement { pool, replicas }, origin.limits, origin.open, labels, control, work).await
        }
        .boxed()
    }

    /// Applies the newest complete backup of a standby's source that it may go on to. Only the scheduler may call it.
    /// If its point `is_damaged`, it reads all the standby's files, and fetches again what it cannot read.
    pub fn follow<'a>(
        &'a self,
        file: &'a ClusterFile,
        cluster: &'a Cluster,
        status: &'a StandbyStatus,
        is_damaged: bool,
        control: &'a Control,
    ) -> BoxFuture<'a, Result<Followed>> {
        Follower::new(&self.bucket, file, cluster, status, is_damaged, control).run().boxed()
    }

    /// Copies one path out of a backup. Also returns how many owners and extended attributes could not be set.
    pub fn extract<'a>(
        &'a self,
        backup: BackupId,
        wanted: &'a Extract,
        salvage: bool,
        control: &'a Control,
    ) -> BoxFuture<'a, Result<(Restored, u64)>> {
        async move {
            let selection = Selection::new(&wanted.path, Destination::name())?;
            let manifest = control.guard(self.bucket.manifest(backup)).await?;
            let destination = Destination::prepare(&wanted.to)?;
            let work = restore(&self.bucket, &manifest, Some(&selection), destination.sink(), salvage, control);
            Ok((control.guard(work).await?, destination.publish()?))
        }
        .boxed()
    }

    /// Reads and checks all that these backups need. `quick` only checks that their file data is present. Later backups
    /// do not build on damage that this finds.
    pub fn verify<'a>(
        &'a self,
        backups: &'a [BackupId],
        quick: bool,
        control: &'a Control,
    ) -> BoxFuture<'a, Result<Verified>> {
        control.guard(verify(&self.bucket, backups, quick, control)).boxed()
    }

    /// Removes backups, and then the data that no backup needs.
    pub fn prune<'a>(&'a self, wanted: &'a Prune, control: &'a Control) -> BoxFuture<'a, Result<Pruned>> {
        control.guard(prune(&self.bucket, wanted, control)).boxed()
    }
}
