# Prometheus alert rules for Holdfast. See docs/operations/monitoring.md.
#
# Scrape all servers of a cluster as one job. The servers filter out short glitches, so most rules have no `for`.
# `keep_firing_for` (Prometheus 2.42 or newer) bridges the election of another leader.
groups:
  - name: holdfast
    interval: 2s
    rules:
      - alert: HoldfastNoQuorum
        # A halted server does not watch the quorum, so its 0 does not count.
        expr: >-
          min by (namespace, job, code) (holdfast_cluster_findings{code="no_quorum"}
          unless on (namespace, job, instance) (holdfast_metadata_halted > 0)) > 0
        labels: { severity: critical }
        annotations:
          summary: "No metadata server has a leader"
          description: "Mounts wait. Start the metadata servers that are down."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-majority-of-the-metadata-servers-is-down
      - alert: HoldfastMetadataUnreachable
        expr: >-
          group by (namespace, job) (last_over_time(holdfast_metadata_halted[1d]))
          unless group by (namespace, job) (holdfast_metadata_halted)
        labels: { severity: critical }
        annotations:
          summary: "Prometheus reaches no metadata server"
          description: "The cluster's state is unknown. Run: holdfast status"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-majority-of-the-metadata-servers-is-down
      - alert: HoldfastMetadataServerHalted
        expr: holdfast_metadata_halted > 0
        labels: { severity: warning, code: metadata_server_halted }
        annotations:
          summary: "The metadata server at {{ $labels.instance }} has halted"
          description: "Its log gives the reason."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-server-is-damaged-or-lost
      - alert: HoldfastMetadataServerWaiting
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_server_waiting"})
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} does not vote yet"
          description: "holdfast status names the servers that it waits for."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-server-waits-for-its-peers
      - alert: HoldfastMetadataServerCutOff
        expr: >-
          holdfast_cluster_findings{code="no_quorum"} > 0
          and on (namespace, job) ((holdfast_cluster_findings{code="no_quorum"} == 0)
          unless on (namespace, job, instance) (holdfast_metadata_halted > 0))
          unless on (namespace, job, instance) (holdfast_cluster_findings{code="metadata_server_waiting"} > 0)
        for: 30s
        labels: { severity: warning, code: metadata_server_waiting }
        annotations:
          summary: "The metadata server at {{ $labels.instance }} has no leader, but others have one"
          description: "Check the network between it and the other metadata servers."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-server-is-down
      - alert: HoldfastShardUnavailable
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="shard_unavailable"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.subject }} has no leader"
          description: "The mounts of its volumes wait. Start its metadata servers that are down."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-majority-of-the-metadata-servers-is-down
      - alert: HoldfastMetadataServerDown
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_server_down"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is down"
          description: "Read the end of its log. Start it, or replace it if its data is damaged or lost."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-server-is-down
      - alert: HoldfastNoSpareMetadataServer
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="no_spare_metadata_server"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The metadata quorum cannot lose another server"
          description: "Start, replace or add a metadata server."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-server-is-down
      - alert: HoldfastVotersMissing
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="voters_missing"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The metadata has fewer than three voters"
          description: "`holdfast status` says whether a host is missing, or which port does not answer."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-host-gets-no-vote
      - alert: HoldfastNoSpareHost
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="no_spare_host"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The failure of one machine would stop the cluster"
          description: "`holdfast status` names the machine."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#one-failure-would-stop-the-cluster
      - alert: HoldfastVotesInOneDomain
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="votes_in_one_domain"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Most metadata votes are in one zone or rack"
          description: "`holdfast status` prints the command that moves one."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#one-failure-would-stop-the-cluster
      - alert: HoldfastRemovedHostRuns
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="removed_host_runs"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} was removed, but runs"
          description: "Let another host join, or take this one back."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#one-failure-would-stop-the-cluster
      - alert: HoldfastMetadataMembershipChange
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_membership_change"})
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has been joining or leaving for 30 minutes"
          description: "Start the new server, or cancel the change."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-server-is-down
      - alert: HoldfastMetadataDiskLow
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_disk_low"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is low on disk space"
          description: "Free or add space on its data directory."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-disk-is-full
      - alert: HoldfastMetadataFull
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_full"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "Too few metadata servers have disk space"
          description: "New files fail with ENOSPC. Free or add space."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-metadata-disk-is-full
      - alert: HoldfastSettingIgnored
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="setting_ignored"})
        labels: { severity: info }
        annotations:
          summary: "A setting of {{ $labels.subject }} has no effect"
          description: "holdfast status names it. Set it back, and restart the server."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-setting-has-no-effect
      - alert: HoldfastPoolNotFormed
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="pool_not_formed"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "The pool is not formed"
          description: "Start every storage node."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-storage-node-is-down
      - alert: HoldfastNodeDown
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="node_down"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is down"
          description: "Start it, or replace it if it is lost."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-storage-node-is-down
      - alert: HoldfastNodeRefused
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="node_refused"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is refused or cut off"
          description: "holdfast status gives the reason."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-storage-node-is-refused
      - alert: HoldfastDiskFailed
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_failed"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has failed"
          description: "Repair or replace the disk, and restart the node."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-disk-has-failed
      - alert: HoldfastDiskEmpty
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_empty"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is empty"
          description: "Mount the disk; the node notices that."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-disks-directory-is-empty
      - alert: HoldfastDiskSlow
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_slow"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is slow or hangs"
          description: "Check the disk and its host."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-disk-or-node-is-slow
      - alert: HoldfastDiskChangingPool
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_changing_pool", severity="warning"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} cannot join the pool that it names"
          description: "Add nodes to its old pool, or undo the change."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-disk-names-another-pool
      - alert: HoldfastDiskOnVolume
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_on_volume"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is on a Holdfast volume"
          description: "Replace it with a real disk."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-server-stores-its-data-in-holdfast
      - alert: HoldfastMetadataOnVolume
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_on_volume"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has its data on a Holdfast volume"
          description: "Replace it with a server on a real disk."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-server-stores-its-data-in-holdfast
      - alert: HoldfastMetadataCopyBehind
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_copy_behind"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has no current copy of the metadata on a data disk"
          description: "Check that a data disk of its host is mounted and has room."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-copy-of-the-metadata-is-behind
      - alert: HoldfastDiskWithoutLimits
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_without_limits"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} may fill its Kubernetes node's file system"
          description: "Limit it to the size of its claim."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-disk-has-no-limits
      - alert: HoldfastDirectoryLocked
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="directory_locked"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is locked for lack of its disk key"
          description: "Supply the key that holdfast status names. Do not replace or empty it."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-directory-is-locked
      - alert: HoldfastDiskKeyLost
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_key_lost"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.subject }} could not be opened after a restart"
          description: "Do not restart its server. Put the key back, or rotate to a new one."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-key-is-lost
      - alert: HoldfastDiskKeyExposed
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="disk_key_exposed"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is on the same device as its key file"
          description: "Keep the key elsewhere, and rotate it."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-directory-is-not-protected
      - alert: HoldfastDirectoryPlain
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="directory_plain"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is not encrypted"
          description: "Give its server a disk key."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-directory-is-not-protected
      - alert: HoldfastBlocksDamaged
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="blocks_damaged"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has damaged blocks that are not repaired"
          description: "Run: holdfast admin scrub --now"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#damaged-blocks
      - alert: HoldfastReplicaKept
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="replica_kept"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has blocks that were given up"
          description: "To take them back, run: holdfast admin storage salvage"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-disk-returns-with-given-up-data
      - alert: HoldfastGroupsDegraded
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="groups_degraded"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "Groups have too few replicas"
          description: "Bring back the nodes and disks that are down."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-storage-node-is-down
      - alert: HoldfastVolumeBlocked
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="volume_blocked"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "Writes to a volume with its own pool or number of replicas wait"
          description: "Start the storage nodes that are down."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-volume-with-few-replicas-is-blocked
      - alert: HoldfastGroupsBlocked
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="groups_blocked"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "Writes to some groups wait"
          description: "Start the storage nodes that are down."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#most-replicas-of-a-group-are-down
      - alert: HoldfastGroupsNeedRecovery
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="groups_need_recovery"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "Groups are unavailable after a crash"
          description: "holdfast status names the disks that they wait for."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#groups-are-unavailable-after-a-crash
      - alert: HoldfastPoolNearlyFull
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="pool_nearly_full"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "A pool is nearly full"
          description: "Remove files, or add a storage node."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-storage-disk-is-full
      - alert: HoldfastPoolFull
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="pool_full"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "A pool is full"
          description: "Writes fail with ENOSPC. Remove files, or add a storage node."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-storage-disk-is-full
      - alert: HoldfastCertificateExpiring
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="certificate_expiring"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.subject }} is not being renewed"
          description: "Start the server, or read its log."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-certificate-expires
      - alert: HoldfastVolumeNearlyFull
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="volume_nearly_full"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is nearly full"
          description: "Remove files, or raise its limit."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-volume-is-full
      - alert: HoldfastVolumeFull
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="volume_full"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is full"
          description: "It cannot grow. Remove files, or raise its limit."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-volume-is-full
      - alert: HoldfastVolumeOverfull
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="volume_overfull"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} stores more than twice its limit"
          description: "Its writes wait. See: holdfast status"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-volume-is-full
      - alert: HoldfastMetadataRolledBack
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="metadata_rolled_back"})
        keep_firing_for: 6s
        labels: { severity: critical }
        annotations:
          summary: "The metadata servers run from older copies of their directories"
          description: "All mounts wait. See: holdfast status"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#all-metadata-servers-were-rolled-back
      - alert: HoldfastFilesLost
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="files_lost"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has files that a metadata restore found lost"
          description: "Reads of the lost bytes fail. To list the files: holdfast admin fsck"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-restore-has-lost-files
      - alert: HoldfastSnapshotFailed
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="snapshot_failed"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The scheduled snapshot of {{ $labels.subject }} has failed"
          description: "See: holdfast admin schedule list"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-scheduled-snapshot-or-backup-fails
      - alert: HoldfastSnapshotOverdue
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="snapshot_overdue"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The scheduled snapshot of {{ $labels.subject }} is overdue"
          description: "See: holdfast admin schedule list"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-scheduled-snapshot-or-backup-fails
      - alert: HoldfastBackupFailed
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="backup_failed"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The scheduled backup of {{ $labels.subject }} has failed"
          description: "See: holdfast admin schedule list"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-scheduled-snapshot-or-backup-fails
      - alert: HoldfastBackupOverdue
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="backup_overdue"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The scheduled backup of {{ $labels.subject }} is overdue"
          description: "See: holdfast admin schedule list"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-scheduled-snapshot-or-backup-fails
      - alert: HoldfastBackupRepositoryMissing
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="backup_repository_missing"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The repository of {{ $labels.subject }} is missing"
          description: "Is its disk mounted? See: holdfast admin schedule list"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-scheduled-snapshot-or-backup-fails
      - alert: HoldfastBackupHeld
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="backup_held"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "A backup of {{ $labels.subject }} may have data that the volume has lost"
          description: "See: holdfast status"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-backup-or-a-standby-is-held
      - alert: HoldfastStandbyHeld
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="standby_held"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The standby {{ $labels.subject }} may have data that its source has lost"
          description: "See: holdfast status"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-backup-or-a-standby-is-held
      - alert: HoldfastVolumeForked
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="volume_forked"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "Two sites go on with the history of {{ $labels.subject }}"
          description: "See: holdfast status"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-standby-fails-or-falls-behind
      - alert: HoldfastStandbyFailed
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="standby_failed"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The standby {{ $labels.subject }} cannot follow its source"
          description: "See: holdfast admin standby list"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-standby-fails-or-falls-behind
      - alert: HoldfastStandbyBehind
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="standby_behind"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The standby {{ $labels.subject }} has fallen behind its source"
          description: "See: holdfast admin standby list"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-standby-fails-or-falls-behind
      - alert: HoldfastMoveInterrupted
        expr: group by (namespace, job, code, subject) (holdfast_cluster_finding_start_time_seconds{code="move_interrupted"})
        keep_firing_for: 6s
        labels: { severity: warning }
        annotations:
          summary: "The move of {{ $labels.subject }} was interrupted"
          description: "Continue or cancel it with: holdfast volume move"
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-move-is-unfinished
      - alert: HoldfastBlocksRepaired
        expr: increase(holdfast_storage_blocks_repaired_total[1h]) > 0
        labels: { severity: info }
        annotations:
          summary: "The storage node at {{ $labels.instance }} has repaired damaged blocks"
          description: "No data is lost. Check the disk if this recurs."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#damaged-blocks
      - alert: HoldfastReplicaHalted
        expr: increase(holdfast_storage_replicas_halted_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A replica on the storage node at {{ $labels.instance }} has halted after an internal error"
          description: "It recovers by itself. Please report the node's log."
          runbook_url: file:///usr/share/doc/holdfast/operations/runbooks.md#a-replica-has-halted
