# What can be chosen. docs/kubernetes.md says how a cluster is made; `holdfast init --kubernetes` must have been told the same numbers of
# servers, and the same names of release and namespace.

image:
  # Made by deploy/docker/Dockerfile; there is no public one yet.
  repository: holdfast
  # The chart's appVersion, if empty.
  tag: ""
  pullPolicy: IfNotPresent

# Servers in this cluster. False: they run elsewhere, and only the CSI driver is installed.
servers: true

# Set it to the chart's appVersion to run `holdfast admin upgrade finalize` after `helm upgrade`. Afterwards `helm rollback` to the previous
# release is impossible. See docs/upgrading.md.
finalizeUpgrade: ""

metadata:
  # 1, 3 or 5.
  replicas: 3
  volume:
    # Fast, and on the node if there is such a class: each server has its own copy of everything. The cluster's default class, if empty.
    storageClassName: ""
    size: 20Gi
  resources:
    requests: { cpu: 500m, memory: 512Mi }
    limits: { memory: 2Gi }

storage:
  replicas: 3
  volume:
    storageClassName: ""
    size: 500Gi
  resources:
    requests: { cpu: "1", memory: 1Gi }
    limits: { memory: 4Gi }

csi:
  driverName: csi.holdfast.io
  # The `--root-dir` of the kubelets.
  kubeletDirectory: /var/lib/kubelet
  # Claims may change what a class of attributes says (`inodes`, `open`, `openWait`). The API server must serve storage.k8s.io/v1beta1, which these
  # sidecars speak and which is off as Kubernetes comes; where it does not, the resizer works, and complains in its log until this is false.
  volumeAttributesClasses: true
  controller:
    replicas: 2
  node:
    # Of the plugin itself, so that it does not wait for the network of pods. Its mounts have the host's in any case.
    hostNetwork: false
    # For probes and metrics. With the host's network it must be free there.
    telemetryPort: 9841
    # Of the plugin itself: its mounts are in the host's cgroup `holdfast-mounts`.
    resources:
      requests: { cpu: 100m, memory: 256Mi }
  sidecars:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
    attacher: registry.k8s.io/sig-storage/csi-attacher:v4.8.0
    resizer: registry.k8s.io/sig-storage/csi-resizer:v1.13.1
    registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.13.0

# Whether a claim is for one node or for many is said by its access modes, whatever the class.
storageClasses:
  # For ReadWriteOnce, and whatever has no wishes.
  - name: holdfast
    mountOptions: []
  # For ReadWriteMany: everybody may open everything.
  - name: holdfast-shared
    parameters: { open: shared }
    mountOptions: []
  # Databases: of two nodes that open a file to write, by whatever mistake, the second is refused.
  - name: holdfast-data
    parameters: { open: single-writer }
    mountOptions: [noatime]
    reclaimPolicy: Retain
  # Write-ahead logs: synced at once, and read after a crash alone.
  - name: holdfast-journal
    parameters: { open: exclusive }
    mountOptions: [noatime, writeback_delay=100ms, cache=16MiB]
    reclaimPolicy: Retain
  # What programs say: much, in small pieces, and nobody waits for it. A node that dies takes up to five seconds of it along.
  - name: holdfast-logs
    mountOptions: [noatime, noexec, writeback_delay=5s]
