# See docs/guide/kubernetes.md. docs/reference/chart.md explains the values that every component has, such as `nodeSelector`.

image:
  # Where you have pushed the image of `cargo xtask package`.
  repository: holdfast
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets for private registries, in the release's namespace. Every pod gets them.
  pullSecrets: []
  # amd64 or arm64 keeps all pods on such nodes. Leave it empty only if the image runs on every Linux node.
  architecture: ""

# Labels for every object and pod.
commonLabels: {}

# Lets OpenShift assign the pods' ids, and lets the node plugins be privileged there: true, false, or auto.
openShift: auto

# Whether to run the servers in this Kubernetes cluster. If false, only the CSI driver is installed.
servers: true

# Set it to the chart's appVersion to run `holdfast admin upgrade finalize` after `helm upgrade`. Afterwards `helm rollback` to the previous
# release is impossible. See docs/operations/upgrading.md.
finalizeUpgrade: ""

# Encryption at rest. See docs/operations/encryption.md.
encryption:
  # The name of an existing Secret whose entry `key` encrypts the servers' data. The chart never creates or deletes it.
  # An earlier release cannot run on encrypted data, so finalize an upgrade before you set this.
  secretName: ""
  # Declares that the servers' storage classes encrypt.
  declared: false

# Rotates the certificate authority. Rotations are numbered from 1, and each happens once. See docs/guide/kubernetes.md.
ca:
  # The last rotation to begin. Both authorities are then trusted.
  rotate: 0
  # The last rotation to finish. Only the new authority is then trusted.
  finish: 0
  # As `finish`, even if that cuts off a server or a mount.
  force: 0

# The priority classes. Keep them high: other pods need these for their volumes.
priority:
  nodes: system-node-critical
  controllers: system-cluster-critical
  # The metadata servers and storage nodes. null gives them the controllers' class, and "" none. A kubelet that is short
  # of space or memory evicts no pod of a `system-` class.
  servers: null
  # A ResourceQuota for these classes. GKE admits the `system-` classes only in a namespace that has one.
  quota: true

# Environment variables for the servers and the mounts, as in a pod's `env`. See docs/operations/monitoring.md.
extraEnv: []

metadata:
  # The servers of each shard: 1, 3 or 5. It cannot change after the install.
  replicas: 3
  # Shards of volumes, up to 8. Raise it once the cluster runs; it cannot fall. Each server needs a node of its own.
  shards: 1
  # The ids of servers whose disks are gone. An upgrade deletes their claims and starts new servers in their pods.
  replace: []
  volume:
    # Prefer a fast, node-local class: each server keeps a full copy. Empty selects the default class.
    storageClassName: ""
    size: 20Gi
  resources:
    requests: { cpu: 500m, memory: 512Mi }
    limits: { memory: 2Gi }
  nodeSelector: {}
  tolerations: []
  affinity: {}
  labels: {}
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}
  # For the metadata servers, which make the scheduled backups, and the console: S3 keys, a key file, a CA bundle or a
  # directory. As in a pod's `env`, `volumes` and `volumeMounts`. See docs/guide/backup.md.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

storage:
  # Raising it adds nodes. Lowering it first drains the last ones, which must finish within Helm's --timeout.
  replicas: 3
  # As metadata.replace.
  replace: []
  # Gives each storage node the zone of its Kubernetes node, so that replicas are spread over the zones and mounts read
  # from their own. Enabling it restarts the storage nodes, and may move replicas.
  zones: false
  volume:
    storageClassName: ""
    size: 500Gi
    # If the claim is a directory on a shared file system, as with local-path, a new disk takes at most `size`, and leaves
    # this much free: a size or a percentage. By default, a kubelet evicts pods below 15 %.
    reserve: 20%
    # Whether disks from release 0.4.0 or earlier get those limits too. One that exceeds them counts as full.
    limitExisting: false
  resources:
    requests: { cpu: "1", memory: 1Gi }
    limits: { memory: 4Gi }
  nodeSelector: {}
  tolerations: []
  affinity: {}
  labels: {}
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}

# Moves pods with Holdfast volumes off lost nodes.
failover:
  enabled: true
  replicas: 2
  resources:
    requests: { cpu: 50m, memory: 64Mi }
  nodeSelector: {}
  tolerations: []
  affinity: {}
  labels: {}
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}

# The Jobs that set up the cluster, protect its claims, finalize an upgrade and guard an uninstall.
hooks:
  resources: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  labels: {}
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}

# Objects for the Prometheus operator, which must be installed first. See docs/operations/monitoring.md.
monitoring:
  serviceMonitor: false
  prometheusRule: false
  interval: 5s
  # The labels by which your Prometheus selects these objects, such as `release: kube-prometheus-stack`.
  labels: {}
  # Where you publish docs/operations/runbooks.md. The alerts link to it.
  runbookUrl: ""

# The web console, for `kubectl port-forward`. Its pod has the administrator's key, and the metadata servers' pod values,
# variables and volumes, so that it can read their backups. See docs/operations/monitoring.md.
console:
  enabled: false
  # Without this it is read-only.
  allowChanges: false
  resources: {}

csi:
  driverName: csi.holdfast.io
  # Whether nodes get the label topology.holdfast.io/cluster. Set it to false for a second Holdfast cluster on the same nodes.
  clusterLabel: true
  # The `--root-dir` of the kubelets.
  kubeletDirectory: /var/lib/kubelet
  # Lets a VolumeAttributesClass change `inodes`, `open`, `openWait`, the rate limits and the schedule, if the API server serves it.
  volumeAttributesClasses: true
  # The snapshotter sidecar and the volumeSnapshotClasses: true, false, or auto if the cluster has the snapshot CRDs.
  snapshots: auto
  # Serves VolumeGroupSnapshot, and adds a VolumeGroupSnapshotClass for each of the volumeSnapshotClasses. Needs those CRDs.
  groupSnapshots: false
  # Volumes that a pod declares itself. No ResourceQuota covers them. See docs/reference/chart.md.
  inline:
    enabled: true
    # The largest size of each, and that of one that names none. `none` lifts the bound.
    maxSize: 100Gi
  controller:
    replicas: 2
    resources: {}
    nodeSelector: {}
    tolerations: []
    affinity: {}
    labels: {}
    annotations: {}
    podLabels: {}
    podAnnotations: {}
    podSecurityContext: {}
  node:
    # Lets the plugin start before the pod network is up. Its mounts always use the host's network.
    hostNetwork: false
    # For probes and metrics. With hostNetwork, the port must be free on the host.
    telemetryPort: 9841
    # For the plugin only: its mounts run in the host's cgroup `holdfast-mounts`.
    resources:
      requests: { cpu: 100m, memory: 256Mi }
    # How many plugins an upgrade replaces at once: a number or a percentage.
    maxUnavailable: 1
    # Keeps what a node's mounts read from other hosts on its disk. See docs/guide/mounting.md.
    diskCache:
      # A directory of the node, such as /var/cache/holdfast. Empty: no cache.
      directory: ""
      size: 10Gi
    nodeSelector: {}
    # A pod can use a volume only on a node that runs the plugin.
    tolerations:
      - operator: Exists
    affinity: {}
    labels: {}
    annotations: {}
    podLabels: {}
    podAnnotations: {}
    podSecurityContext: {}
  # For each sidecar container.
  sidecarResources: {}
  sidecars:
    # If empty, the chart chooses the versions that fit the API server. docs/reference/chart.md lists them.
    provisioner: ""
    resizer: ""
    snapshotter: ""
    attacher: registry.k8s.io/sig-storage/csi-attacher:v4.13.0
    registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0

# A claim's access modes, not its class, decide whether one node or many can use it.
# The parameter `pool` chooses a storage pool (docs/operations/pools.md). This chart's own storage nodes are in the default pool.
# A deleted claim's volume keeps its space for a day, so that it can be undeleted. For scratch data, a class with
# `parameters: { retention: none }` frees it at once.
storageClasses:
  # For ReadWriteOnce and general use.
  - name: holdfast
    mountOptions: []
  # For ReadWriteMany: any node may open any file.
  - name: holdfast-shared
    parameters: { open: shared }
    mountOptions: []
  # Databases: while one node has a file open for writing, a second writer is refused.
  - name: holdfast-data
    parameters: { open: single-writer }
    mountOptions: [noatime]
    reclaimPolicy: Retain
  # Write-ahead logs: synced immediately, and read only after a crash.
  - name: holdfast-journal
    parameters: { open: exclusive }
    mountOptions: [noatime, writeback_delay=100ms, cache=16MiB]
    reclaimPolicy: Retain
  # Application logs: many small writes. A node crash loses up to five seconds of them.
  - name: holdfast-logs
    mountOptions: [noatime, noexec, writeback_delay=5s]

volumeSnapshotClasses:
  - name: holdfast
    # Used for this driver's claims by a VolumeSnapshot that names no class.
    default: true
    deletionPolicy: Delete
