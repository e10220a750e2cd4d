//! The catalogue of findings. Each code has a row in docs/operations/runbooks.md and, unless it is a notice, an alert
//! rule.

use holdfast_wire::health::{Finding, Severity};

macro_rules! codes {
    ($($variant:ident $name:literal $severity:ident $effect:literal;)+) => {
        /// A kind of finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = $effect] $variant,)+
        }

        impl Code {
            /// Every code.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The stable name.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// The usual severity. A finding may have a lower one.
            pub const fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)+ }
            }

            const fn effect(self) -> &'static str {
                match self { $(Self::$variant => $effect,)+ }
            }
        }
    };
}

codes! {
    NoQuorum "no_quorum" Unavailable "Mounts wait for every call that needs the metadata service, and new mounts wait.";
    ShardUnavailable "shard_unavailable" Unavailable "The mounts of this shard's volumes wait. Other shards are not affected.";
    MetadataRolledBack "metadata_rolled_back" Unavailable "All mounts wait. The storage nodes keep the newer data untouched.";
    MetadataServerDown "metadata_server_down" Degraded "None while a majority of the metadata servers runs.";
    MetadataServerHalted "metadata_server_halted" Degraded "None while a majority of the metadata servers works.";
    MetadataServerWaiting "metadata_server_waiting" Degraded "The server does not count towards the quorum yet.";
    NoSpareMetadataServer "no_spare_metadata_server" Degraded "If one more metadata server fails, all mounts wait.";
    SingleMetadataServer "single_metadata_server" Notice "While that server is down, all mounts wait.";
    VotersMissing "voters_missing" Degraded "If one voter fails, mounts wait until it is back.";
    NoSpareHost "no_spare_host" Degraded "If that machine fails, mounts wait until it is back.";
    VotesInOneDomain "votes_in_one_domain" Warning "If that failure domain is lost, mounts wait until it is back.";
    RemovedHostRuns "removed_host_runs" Degraded "A removed host stores new data, and its replicas do not count.";
    MetadataMembershipChange "metadata_membership_change" Degraded "No other metadata server can join or leave meanwhile.";
    MetadataDiskLow "metadata_disk_low" Warning "None while a majority of the metadata servers has space.";
    MetadataOnVolume "metadata_on_volume" Warning "The server can start only while that volume works.";
    MetadataCopyBehind "metadata_copy_behind" Warning "If all system disks are lost, a restore needs another server's copy.";
    MetadataFull "metadata_full" Unavailable "New files, names and extended attributes fail with ENOSPC.";
    PoolNotFormed "pool_not_formed" Unavailable "No volume can be created or mounted.";
    NodeDown "node_down" Degraded "Its groups have one replica fewer.";
    NodeRefused "node_refused" Degraded "That process serves no data, or only where no other replica can.";
    NodeDraining "node_draining" Notice "None.";
    DiskFailed "disk_failed" Warning "Its groups have one replica fewer until they are rebuilt on other disks.";
    DiskEmpty "disk_empty" Warning "Its groups have one replica fewer until they are rebuilt on other disks.";
    DiskSlow "disk_slow" Degraded "Writes are slow in the groups that cannot spare the disk.";
    DiskChangingPool "disk_changing_pool" Warning "The disk holds no data of the pool that it names.";
    DiskOnVolume "disk_on_volume" Warning "Its replicas are not independent, and it can start only while that volume works.";
    DiskWithoutLimits "disk_without_limits" Warning "If it fills that file system, the kubelet evicts the node's pods.";
    DirectoryLocked "directory_locked" Degraded "The directory serves nothing. Its data is intact.";
    DiskKeyLost "disk_key_lost" Warning "None until its server restarts. The directory is then locked.";
    DiskKeyExposed "disk_key_exposed" Warning "A thief of that device can read the directory.";
    DirectoryPlain "directory_plain" Warning "A thief of that disk can read its data.";
    PathSlow "path_slow" Notice "Writes are slow in the groups that have replicas on both nodes.";
    BlocksDamaged "blocks_damaged" Degraded "Reads of a block that no reachable replica has wait, and then fail with EIO.";
    FilesLost "files_lost" Degraded "Reads of the lost bytes fail with EIO. Backups that need them are partial, and a move stops at them.";
    ReplicaKept "replica_kept" Degraded "Reads of those blocks fail with EIO. The disk keeps them, and serves none of their groups meanwhile.";
    GroupsDegraded "groups_degraded" Degraded "The data in these groups survives fewer further failures.";
    GroupsBlocked "groups_blocked" Unavailable "Writes to these groups wait. Reads wait too where no replica is up.";
    VolumeBlocked "volume_blocked" Unavailable "Writes to these groups wait. Reads wait too where no replica is up. Volumes with another pool or number of replicas are not affected.";
    GroupsNeedRecovery "groups_need_recovery" Unavailable "Reads and writes in these groups wait.";
    Rebuilding "rebuilding" Notice "The copying takes some disk and network bandwidth.";
    PoolNearlyFull "pool_nearly_full" Warning "Writes will fail with ENOSPC once any one disk of the pool is full.";
    PoolFull "pool_full" Unavailable "Writes that need space fail with ENOSPC. Reading and removing work.";
    VolumeNearlyFull "volume_nearly_full" Warning "The volume will stop growing at its limit.";
    VolumeFull "volume_full" Warning "Calls that would grow this volume fail with EDQUOT. Other volumes are not affected.";
    VolumeOverfull "volume_overfull" Warning "Writes to this volume wait. Other volumes are not affected.";
    VolumeMoving "volume_moving" Notice "The copying takes space and bandwidth. During the last step, new mounts of the volume wait.";
    MoveInterrupted "move_interrupted" Warning "The volume works as before. Its unfinished copy and a snapshot take space.";
    SnapshotFailed "snapshot_failed" Warning "The volume's latest changes are in no snapshot.";
    SnapshotOverdue "snapshot_overdue" Warning "The volume's latest changes are in no snapshot.";
    BackupFailed "backup_failed" Warning "The latest changes may be in no sound backup.";
    BackupOverdue "backup_overdue" Warning "The latest changes may be in no sound backup.";
    BackupRepositoryMissing "backup_repository_missing" Degraded "No backup reaches this target, and its earlier backups may be lost.";
    BackupHeld "backup_held" Warning "Older backups may have data that the volume has lost. They stay, and new backups go on.";
    StandbyHeld "standby_held" Warning "The standby may have data that its source has lost. It lacks the source's later changes.";
    StandbyFailed "standby_failed" Warning "A promotion would lack the source's latest changes.";
    StandbyBehind "standby_behind" Warning "A promotion would lack the source's latest changes.";
    StandbySourceInDoubt "standby_source_in_doubt" Notice "If the other volume has replaced the source, a promotion would lack its changes.";
    VolumeForked "volume_forked" Warning "Each site lacks the other's changes, and they cannot be merged.";
    CertificateExpiring "certificate_expiring" Warning "Once it has expired, the other servers refuse its new connections.";
    CaRotationUnfinished "ca_rotation_unfinished" Notice "Certificates of the old authority are still accepted.";
    SharedCredential "shared_credential" Notice "A removed host can still mount with its copy of client-1.";
    MixedBuilds "mixed_builds" Notice "None.";
    UpgradeNotFinalized "upgrade_not_finalized" Notice "Features of the new release are off, and a rollback is possible.";
    SettingIgnored "setting_ignored" Warning "The cluster keeps the value that it was formed with.";
}

impl Code {
    /// The findings that each metadata server makes about itself. The leader makes the others.
    pub const OWN: [Self; 6] = [
        Self::NoQuorum,
        Self::MetadataServerHalted,
        Self::MetadataServerWaiting,
        Self::SettingIgnored,
        Self::MetadataOnVolume,
        Self::MetadataCopyBehind,
    ];

    /// A finding of this kind, without a start time.
    pub fn finding(self, subject: impl Into<String>, summary: impl Into<String>, action: impl Into<String>) -> Finding {
        Finding {
            code: self.name().into(),
            subject: subject.into(),
            severity: self.severity(),
            summary: summary.into(),
            effect: self.effect().into(),
            action: action.into(),
            since: None,
        }
    }

    /// The code with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// Whether a finding is of this kind.
    pub fn matches(self, finding: &Finding) -> bool {
        finding.code == self.name()
    }
}
