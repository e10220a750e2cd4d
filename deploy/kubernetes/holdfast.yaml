# Holdfast in Kubernetes: deploy/kubernetes/chart with its own values, for amd64 and the namespace `holdfast`. docs/guide/kubernetes.md says how it is used.
# Made, and compared, by tests/deploy: change the chart, then HOLDFAST_WRITE_DOCS=1 cargo test --release -p holdfast-tests --test deploy
---
# Source: holdfast/templates/quota.yaml
# GKE admits pods of the critical classes only in a namespace with such a quota. It is too large to limit anything.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: holdfast-priority
  namespace: holdfast
  labels:
    app.kubernetes.io/component: priority
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  hard: { pods: 1M }
  scopeSelector:
    matchExpressions:
      - { scopeName: PriorityClass, operator: In, values: ["system-node-critical", "system-cluster-critical"] }

---
# Source: holdfast/templates/servers.yaml
# A server is ready once it has caught up, so a drain evicts the next only then. One that is not ready may hold the only
# current copy of something, so `unhealthyPodEvictionPolicy` keeps its default.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-metadata
  namespace: holdfast
  labels:
    app.kubernetes.io/component: metadata
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: metadata
---
# Source: holdfast/templates/servers.yaml
# A server is ready once it has caught up, so a drain evicts the next only then. One that is not ready may hold the only
# current copy of something, so `unhealthyPodEvictionPolicy` keeps its default.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-storage
  namespace: holdfast
  labels:
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: storage
---
# Source: holdfast/templates/csi-node.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-csi-node
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
---
# Source: holdfast/templates/failover.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-failover
  namespace: holdfast
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
---
# Source: holdfast/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
---
# Source: holdfast/templates/csi-node.yaml
# The CSI controller fills it with the cluster's addresses and authority.
apiVersion: v1
kind: Secret
metadata:
  name: holdfast-csi-node
  namespace: holdfast
  annotations:
    # Its uid marks the node credentials that this release issued.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
  labels:
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
---
# Source: holdfast/templates/csi-driver.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/component: csi
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
provisioner: csi.holdfast.io
reclaimPolicy: Delete
allowVolumeExpansion: true
# Every node can reach a volume, so binding need not wait for a pod.
volumeBindingMode: Immediate
---
# Source: holdfast/templates/csi-driver.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-shared
  labels:
    app.kubernetes.io/component: csi
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
provisioner: csi.holdfast.io
parameters:
  open: shared
reclaimPolicy: Delete
allowVolumeExpansion: true
# Every node can reach a volume, so binding need not wait for a pod.
volumeBindingMode: Immediate
---
# Source: holdfast/templates/csi-driver.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-data
  labels:
    app.kubernetes.io/component: csi
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
provisioner: csi.holdfast.io
parameters:
  open: single-writer
mountOptions:
  - noatime
reclaimPolicy: Retain
allowVolumeExpansion: true
# Every node can reach a volume, so binding need not wait for a pod.
volumeBindingMode: Immediate
---
# Source: holdfast/templates/csi-driver.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-journal
  labels:
    app.kubernetes.io/component: csi
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
provisioner: csi.holdfast.io
parameters:
  open: exclusive
mountOptions:
  - noatime
  - writeback_delay=100ms
  - cache=16MiB
reclaimPolicy: Retain
allowVolumeExpansion: true
# Every node can reach a volume, so binding need not wait for a pod.
volumeBindingMode: Immediate
---
# Source: holdfast/templates/csi-driver.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-logs
  labels:
    app.kubernetes.io/component: csi
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
provisioner: csi.holdfast.io
mountOptions:
  - noatime
  - noexec
  - writeback_delay=5s
reclaimPolicy: Delete
allowVolumeExpansion: true
# Every node can reach a volume, so binding need not wait for a pod.
volumeBindingMode: Immediate

---
# Source: holdfast/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: holdfast-csi-node
  labels:
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
rules:
  - { apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [create, get] }
  # For the zone of its node.
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
# Source: holdfast/templates/failover.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: holdfast-failover
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, patch] }
  # Releases fenced volumes from `volumesInUse`.
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
  - { apiGroups: [""], resources: [pods], verbs: [list, delete] }
  # Marks a fenced pod as failed, for which a Job may wait.
  - { apiGroups: [""], resources: [pods/status], verbs: [patch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [get] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
# Source: holdfast/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: holdfast-csi-controller
  labels:
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  # For volume expansion.
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  # For snapshots, and claims that are restored from them.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  # The provisioner keeps a snapshot from being deleted during a restore, with a finalizer.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
  # The node plugins' certificates. The last rule confines the others to Holdfast's own signer.
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [list]
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
    verbs: [update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [holdfast.io/holdfast.holdfast-csi-node]
    verbs: [approve, sign]
---
# Source: holdfast/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: holdfast-csi-node
  labels:
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: holdfast-csi-node }
subjects:
  - { kind: ServiceAccount, name: holdfast-csi-node, namespace: holdfast }
---
# Source: holdfast/templates/failover.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: holdfast-failover
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: holdfast-failover }
subjects:
  - { kind: ServiceAccount, name: holdfast-failover, namespace: holdfast }
---
# Source: holdfast/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: holdfast-csi-controller
  labels:
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: holdfast-csi-controller }
subjects:
  - { kind: ServiceAccount, name: holdfast-csi-controller, namespace: holdfast }
---
# Source: holdfast/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast-csi-node
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [holdfast-csi-node], verbs: [get] }
---
# Source: holdfast/templates/failover.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast-failover
  namespace: holdfast
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [holdfast-failover], verbs: [get, update] }
---
# Source: holdfast/templates/failover.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast-failover
  namespace: kube-node-lease
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list] }
---
# Source: holdfast/templates/rbac.yaml
# Leader election among the sidecars, and the node plugins' Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, watch, list, create, update, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [holdfast-csi-node]
    verbs: [get, update]
---
# Source: holdfast/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast-csi-node
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: holdfast-csi-node }
subjects:
  - { kind: ServiceAccount, name: holdfast-csi-node, namespace: holdfast }

---
# Source: holdfast/templates/failover.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast-failover
  namespace: holdfast
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: holdfast-failover }
subjects:
  - { kind: ServiceAccount, name: holdfast-failover, namespace: holdfast }
---
# Source: holdfast/templates/failover.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast-failover
  namespace: kube-node-lease
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: holdfast-failover }
subjects:
  - { kind: ServiceAccount, name: holdfast-failover, namespace: holdfast }

---
# Source: holdfast/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: holdfast-csi-controller }
subjects:
  - { kind: ServiceAccount, name: holdfast-csi-controller, namespace: holdfast }

---
# Source: holdfast/templates/servers.yaml
# Gives each server a stable DNS name. The name resolves before the pod is ready, because servers wait for each other.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-metadata
  namespace: holdfast
  labels:
    app.kubernetes.io/component: metadata
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: metadata
  ports:
    - { name: metadata, port: 4100, protocol: UDP }
---
# Source: holdfast/templates/servers.yaml
# Gives each server a stable DNS name. The name resolves before the pod is ready, because servers wait for each other.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-storage
  namespace: holdfast
  labels:
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: storage
  ports:
    - { name: storage, port: 4200, protocol: TCP }
---
# Source: holdfast/templates/csi-node.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: holdfast-csi-node
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: csi-node
  # Mounts outlive this pod, and upgrade to the binary of the next (docs/design/plugins.md).
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 1 }
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/component: csi-node
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/version: 0.6.0
    spec:
      nodeSelector:
        kubernetes.io/arch: amd64
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      # The pod's token proves its node. It mounts no Secret, because a kubelet may read all of every Secret that it mounts.
      serviceAccountName: holdfast-csi-node
      priorityClassName: "system-node-critical"
      # A process cannot leave its PID namespace, so without this the mounts would be killed with the pod.
      hostPID: true
      containers:
        - name: holdfast
          image: holdfast:0.6.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --role=node
            - --endpoint=unix:///csi/csi.sock
            - --node-identities=holdfast-csi-node
            - --driver-name=csi.holdfast.io
            - --mounts-outlive=container
            - --telemetry=[::]:9841
          env:
            - name: NODE_ID
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
            - { name: HOLDFAST_INLINE_SIZE_MAX, value: "100Gi" }
          ports:
            - { name: telemetry, containerPort: 9841 }
          livenessProbe:
            httpGet: { path: /healthz, port: telemetry }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: telemetry }
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
          securityContext:
            # Needed to mount, and to propagate mounts to the host and its pods.
            privileged: true
          volumeMounts:
            - { name: plugin, mountPath: /csi }
            # The same path as on the host, because the kubelet passes host paths.
            - { name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }
            # The node's key, the mounts' binary, their logs, and the quarantined writes of fenced mounts.
            - { name: state, mountPath: /var/lib/holdfast }
            - { name: logs, mountPath: /var/log/holdfast }
            # Per-mount credentials, kept in the host's memory while the mount exists.
            - { name: run, mountPath: /run/holdfast }
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
          args:
            - --csi-address=/csi/csi.sock
            # The plugin tries the cluster for some seconds before it answers.
            - --timeout=30s
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.holdfast.io/csi.sock
          securityContext:
            # SELinux keeps a confined container from the socket of a privileged one, and from the kubelet's directory.
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - { name: plugin, mountPath: /csi }
            - { name: registration, mountPath: /registration }
      volumes:
        - name: plugin
          hostPath: { path: /var/lib/kubelet/plugins/csi.holdfast.io, type: DirectoryOrCreate }
        - name: kubelet
          hostPath: { path: /var/lib/kubelet, type: Directory }
        - name: registration
          hostPath: { path: /var/lib/kubelet/plugins_registry, type: Directory }
        - name: state
          hostPath: { path: /var/lib/holdfast, type: DirectoryOrCreate }
        - name: logs
          hostPath: { path: /var/log/holdfast, type: DirectoryOrCreate }
        - name: run
          hostPath: { path: /run/holdfast, type: DirectoryOrCreate }
---
# Source: holdfast/templates/csi-controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  # All replicas can be active at once; the sidecars elect a leader.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: csi-controller
  template:
    metadata:
      labels:
        app.kubernetes.io/component: csi-controller
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/version: 0.6.0
    spec:
      nodeSelector:
        kubernetes.io/arch: amd64
        kubernetes.io/os: linux
      serviceAccountName: holdfast-csi-controller
      priorityClassName: "system-cluster-critical"
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
              app.kubernetes.io/component: csi-controller
      containers:
        - name: holdfast
          image: holdfast:0.6.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --role=controller
            - --endpoint=unix:///csi/csi.sock
            - --cluster=/etc/holdfast/cluster.toml
            - --node-identities=holdfast-csi-node
            - --driver-name=csi.holdfast.io
            - --telemetry=[::]:9100
          env:
            - { name: HOLDFAST_LOG_FORMAT, value: json }
          ports:
            - { name: telemetry, containerPort: 9100 }
          livenessProbe:
            httpGet: { path: /healthz, port: telemetry }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: telemetry }
            periodSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
            - { name: socket, mountPath: /csi }
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: socket, mountPath: /csi }
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.13.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
            # A failover needs the attacher, whose leader may have been on the lost node.
            - --leader-election-lease-duration=10s
            - --leader-election-renew-deadline=8s
            - --leader-election-retry-period=1s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: socket, mountPath: /csi }
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: socket, mountPath: /csi }
      volumes:
        - name: config
          secret:
            secretName: holdfast-csi
            defaultMode: 0400
            items:
              - { key: cluster.toml, path: cluster.toml }
              - { key: client.ca.pem, path: client/ca.pem }
              - { key: client.cert.pem, path: client/cert.pem }
              - { key: client.key.pem, path: client/key.pem }
              - { key: admin.ca.pem, path: admin/ca.pem }
              - { key: admin.cert.pem, path: admin/cert.pem }
              - { key: admin.key.pem, path: admin/key.pem }
        - name: socket
          emptyDir: {}

---
# Source: holdfast/templates/failover.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-failover
  namespace: holdfast
  labels:
    app.kubernetes.io/component: failover
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: failover
  template:
    metadata:
      labels:
        app.kubernetes.io/component: failover
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/version: 0.6.0
    spec:
      nodeSelector:
        kubernetes.io/arch: amd64
        kubernetes.io/os: linux
      serviceAccountName: holdfast-failover
      priorityClassName: "system-cluster-critical"
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
              app.kubernetes.io/component: failover
      containers:
        - name: holdfast
          image: holdfast:0.6.0
          imagePullPolicy: IfNotPresent
          args:
            - failover-controller
            - --cluster=/etc/holdfast/cluster.toml
            - --driver-name=csi.holdfast.io
            - --lease=holdfast-failover
            - --telemetry=[::]:9100
          env:
            - { name: HOLDFAST_LOG_FORMAT, value: json }
          ports:
            - { name: telemetry, containerPort: 9100 }
          livenessProbe:
            httpGet: { path: /healthz, port: telemetry }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: telemetry }
            periodSeconds: 5
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
      volumes:
        - name: config
          secret:
            secretName: holdfast-csi
            defaultMode: 0400
            items:
              - { key: cluster.toml, path: cluster.toml }
              - { key: client.ca.pem, path: client/ca.pem }
              - { key: client.cert.pem, path: client/cert.pem }
              - { key: client.key.pem, path: client/key.pem }
              - { key: admin.ca.pem, path: admin/ca.pem }
              - { key: admin.cert.pem, path: admin/cert.pem }
              - { key: admin.key.pem, path: admin/key.pem }
---
# Source: holdfast/templates/servers.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-metadata
  namespace: holdfast
  labels:
    app.kubernetes.io/component: metadata
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  serviceName: holdfast-metadata
  replicas: 3
  # Pod ordinals match the server ids.
  ordinals: { start: 1 }
  # A server may need the others to become ready.
  podManagementPolicy: Parallel
  # A server of release 0.4.0 or earlier is ready before it has caught up.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: metadata
  template:
    metadata:
      labels:
        app.kubernetes.io/component: metadata
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/version: 0.6.0
    spec:
      nodeSelector:
        kubernetes.io/arch: amd64
        kubernetes.io/os: linux
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: metadata
                app.kubernetes.io/instance: holdfast
                app.kubernetes.io/name: holdfast
            topologyKey: kubernetes.io/hostname
      automountServiceAccountToken: false
      # On SIGTERM a server finishes its requests, hands over to the others and checkpoints each disk.
      terminationGracePeriodSeconds: 60
      priorityClassName: "system-cluster-critical"
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
              app.kubernetes.io/component: metadata
      containers:
        - name: holdfast
          image: holdfast:0.6.0
          imagePullPolicy: IfNotPresent
          args: [metadata, --config, /etc/holdfast/config.toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
          ports:
            - { name: metadata, containerPort: 4100, protocol: UDP }
            - { name: telemetry, containerPort: 9100 }
          # Allows up to ten minutes for replaying the log at startup.
          startupProbe:
            httpGet: { path: /healthz, port: telemetry }
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /healthz, port: telemetry }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: telemetry }
            periodSeconds: 5
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            # Each server mounts only its own files from the Secret. A mounted directory would become empty when the Secret changes.
            - { name: config, mountPath: /etc/holdfast/config.toml, subPathExpr: $(POD_NAME)/config.toml, readOnly: true }
            - { name: config, mountPath: /etc/holdfast/ca.pem, subPathExpr: $(POD_NAME)/ca.pem, readOnly: true }
            - { name: config, mountPath: /etc/holdfast/cert.pem, subPathExpr: $(POD_NAME)/cert.pem, readOnly: true }
            - { name: config, mountPath: /etc/holdfast/key.pem, subPathExpr: $(POD_NAME)/key.pem, readOnly: true }
            - { name: config, mountPath: /etc/holdfast/ca.key, subPathExpr: $(POD_NAME)/ca.key, readOnly: true }
            - { name: data, mountPath: /var/lib/holdfast }
            # Scheduled backups keep their lists of files here.
            - { name: temporary, mountPath: /var/tmp }
      volumes:
        - { name: temporary, emptyDir: {} }
        - name: config
          secret:
            secretName: holdfast-metadata
            defaultMode: 0440
            # A missing file stops only the server that needs it.
            optional: true
            items:
              - { key: holdfast-metadata-1.config.toml, path: holdfast-metadata-1/config.toml }
              - { key: holdfast-metadata-1.ca.pem, path: holdfast-metadata-1/ca.pem }
              - { key: holdfast-metadata-1.cert.pem, path: holdfast-metadata-1/cert.pem }
              - { key: holdfast-metadata-1.key.pem, path: holdfast-metadata-1/key.pem }
              - { key: holdfast-metadata-1.ca.key, path: holdfast-metadata-1/ca.key }
              - { key: holdfast-metadata-2.config.toml, path: holdfast-metadata-2/config.toml }
              - { key: holdfast-metadata-2.ca.pem, path: holdfast-metadata-2/ca.pem }
              - { key: holdfast-metadata-2.cert.pem, path: holdfast-metadata-2/cert.pem }
              - { key: holdfast-metadata-2.key.pem, path: holdfast-metadata-2/key.pem }
              - { key: holdfast-metadata-2.ca.key, path: holdfast-metadata-2/ca.key }
              - { key: holdfast-metadata-3.config.toml, path: holdfast-metadata-3/config.toml }
              - { key: holdfast-metadata-3.ca.pem, path: holdfast-metadata-3/ca.pem }
              - { key: holdfast-metadata-3.cert.pem, path: holdfast-metadata-3/cert.pem }
              - { key: holdfast-metadata-3.key.pem, path: holdfast-metadata-3/key.pem }
              - { key: holdfast-metadata-3.ca.key, path: holdfast-metadata-3/ca.key }
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
# Source: holdfast/templates/servers.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-storage
  namespace: holdfast
  labels:
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  serviceName: holdfast-storage
  replicas: 3
  # Pod ordinals match the server ids.
  ordinals: { start: 1 }
  # A server may need the others to become ready.
  podManagementPolicy: Parallel
  # A server of release 0.4.0 or earlier is ready before it has caught up.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: storage
  template:
    metadata:
      labels:
        app.kubernetes.io/component: storage
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/version: 0.6.0
    spec:
      nodeSelector:
        kubernetes.io/arch: amd64
        kubernetes.io/os: linux
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: storage
                app.kubernetes.io/instance: holdfast
                app.kubernetes.io/name: holdfast
            topologyKey: kubernetes.io/hostname
      automountServiceAccountToken: false
      # On SIGTERM a server finishes its requests, hands over to the others and checkpoints each disk.
      terminationGracePeriodSeconds: 60
      priorityClassName: "system-cluster-critical"
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
              app.kubernetes.io/component: storage
      containers:
        - name: holdfast
          image: holdfast:0.6.0
          imagePullPolicy: IfNotPresent
          args: [storage, --config, /etc/holdfast/config.toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
            - { name: HOLDFAST_CLAIM_SIZE, value: "500Gi" }
            - { name: HOLDFAST_CLAIM_RESERVE, value: "20%" }
          ports:
            - { name: storage, containerPort: 4200, protocol: TCP }
            - { name: telemetry, containerPort: 9100 }
          # Allows up to ten minutes for replaying the log at startup.
          startupProbe:
            httpGet: { path: /healthz, port: telemetry }
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /healthz, port: telemetry }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: telemetry }
            periodSeconds: 5
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            # Each server mounts only its own files from the Secret. A mounted directory would become empty when the Secret changes.
            - { name: config, mountPath: /etc/holdfast/config.toml, subPathExpr: $(POD_NAME)/config.toml, readOnly: true }
            - { name: config, mountPath: /etc/holdfast/ca.pem, subPathExpr: $(POD_NAME)/ca.pem, readOnly: true }
            - { name: config, mountPath: /etc/holdfast/cert.pem, subPathExpr: $(POD_NAME)/cert.pem, readOnly: true }
            - { name: config, mountPath: /etc/holdfast/key.pem, subPathExpr: $(POD_NAME)/key.pem, readOnly: true }
            - { name: data, mountPath: /var/lib/holdfast }
      volumes:
        - name: config
          secret:
            secretName: holdfast-storage
            defaultMode: 0440
            # A missing file stops only the server that needs it.
            optional: true
            items:
              - { key: holdfast-storage-1.config.toml, path: holdfast-storage-1/config.toml }
              - { key: holdfast-storage-1.ca.pem, path: holdfast-storage-1/ca.pem }
              - { key: holdfast-storage-1.cert.pem, path: holdfast-storage-1/cert.pem }
              - { key: holdfast-storage-1.key.pem, path: holdfast-storage-1/key.pem }
              - { key: holdfast-storage-2.config.toml, path: holdfast-storage-2/config.toml }
              - { key: holdfast-storage-2.ca.pem, path: holdfast-storage-2/ca.pem }
              - { key: holdfast-storage-2.cert.pem, path: holdfast-storage-2/cert.pem }
              - { key: holdfast-storage-2.key.pem, path: holdfast-storage-2/key.pem }
              - { key: holdfast-storage-3.config.toml, path: holdfast-storage-3/config.toml }
              - { key: holdfast-storage-3.ca.pem, path: holdfast-storage-3/ca.pem }
              - { key: holdfast-storage-3.cert.pem, path: holdfast-storage-3/cert.pem }
              - { key: holdfast-storage-3.key.pem, path: holdfast-storage-3/key.pem }
              - { key: holdfast-storage-4.config.toml, path: holdfast-storage-4/config.toml }
              - { key: holdfast-storage-4.ca.pem, path: holdfast-storage-4/ca.pem }
              - { key: holdfast-storage-4.cert.pem, path: holdfast-storage-4/cert.pem }
              - { key: holdfast-storage-4.key.pem, path: holdfast-storage-4/key.pem }
              - { key: holdfast-storage-5.config.toml, path: holdfast-storage-5/config.toml }
              - { key: holdfast-storage-5.ca.pem, path: holdfast-storage-5/ca.pem }
              - { key: holdfast-storage-5.cert.pem, path: holdfast-storage-5/cert.pem }
              - { key: holdfast-storage-5.key.pem, path: holdfast-storage-5/key.pem }
              - { key: holdfast-storage-6.config.toml, path: holdfast-storage-6/config.toml }
              - { key: holdfast-storage-6.ca.pem, path: holdfast-storage-6/ca.pem }
              - { key: holdfast-storage-6.cert.pem, path: holdfast-storage-6/cert.pem }
              - { key: holdfast-storage-6.key.pem, path: holdfast-storage-6/key.pem }
              - { key: holdfast-storage-7.config.toml, path: holdfast-storage-7/config.toml }
              - { key: holdfast-storage-7.ca.pem, path: holdfast-storage-7/ca.pem }
              - { key: holdfast-storage-7.cert.pem, path: holdfast-storage-7/cert.pem }
              - { key: holdfast-storage-7.key.pem, path: holdfast-storage-7/key.pem }
              - { key: holdfast-storage-8.config.toml, path: holdfast-storage-8/config.toml }
              - { key: holdfast-storage-8.ca.pem, path: holdfast-storage-8/ca.pem }
              - { key: holdfast-storage-8.cert.pem, path: holdfast-storage-8/cert.pem }
              - { key: holdfast-storage-8.key.pem, path: holdfast-storage-8/key.pem }
              - { key: holdfast-storage-9.config.toml, path: holdfast-storage-9/config.toml }
              - { key: holdfast-storage-9.ca.pem, path: holdfast-storage-9/ca.pem }
              - { key: holdfast-storage-9.cert.pem, path: holdfast-storage-9/cert.pem }
              - { key: holdfast-storage-9.key.pem, path: holdfast-storage-9/key.pem }
              - { key: holdfast-storage-10.config.toml, path: holdfast-storage-10/config.toml }
              - { key: holdfast-storage-10.ca.pem, path: holdfast-storage-10/ca.pem }
              - { key: holdfast-storage-10.cert.pem, path: holdfast-storage-10/cert.pem }
              - { key: holdfast-storage-10.key.pem, path: holdfast-storage-10/key.pem }
              - { key: holdfast-storage-11.config.toml, path: holdfast-storage-11/config.toml }
              - { key: holdfast-storage-11.ca.pem, path: holdfast-storage-11/ca.pem }
              - { key: holdfast-storage-11.cert.pem, path: holdfast-storage-11/cert.pem }
              - { key: holdfast-storage-11.key.pem, path: holdfast-storage-11/key.pem }
              - { key: holdfast-storage-12.config.toml, path: holdfast-storage-12/config.toml }
              - { key: holdfast-storage-12.ca.pem, path: holdfast-storage-12/ca.pem }
              - { key: holdfast-storage-12.cert.pem, path: holdfast-storage-12/cert.pem }
              - { key: holdfast-storage-12.key.pem, path: holdfast-storage-12/key.pem }
              - { key: holdfast-storage-13.config.toml, path: holdfast-storage-13/config.toml }
              - { key: holdfast-storage-13.ca.pem, path: holdfast-storage-13/ca.pem }
              - { key: holdfast-storage-13.cert.pem, path: holdfast-storage-13/cert.pem }
              - { key: holdfast-storage-13.key.pem, path: holdfast-storage-13/key.pem }
              - { key: holdfast-storage-14.config.toml, path: holdfast-storage-14/config.toml }
              - { key: holdfast-storage-14.ca.pem, path: holdfast-storage-14/ca.pem }
              - { key: holdfast-storage-14.cert.pem, path: holdfast-storage-14/cert.pem }
              - { key: holdfast-storage-14.key.pem, path: holdfast-storage-14/key.pem }
              - { key: holdfast-storage-15.config.toml, path: holdfast-storage-15/config.toml }
              - { key: holdfast-storage-15.ca.pem, path: holdfast-storage-15/ca.pem }
              - { key: holdfast-storage-15.cert.pem, path: holdfast-storage-15/cert.pem }
              - { key: holdfast-storage-15.key.pem, path: holdfast-storage-15/key.pem }
              - { key: holdfast-storage-16.config.toml, path: holdfast-storage-16/config.toml }
              - { key: holdfast-storage-16.ca.pem, path: holdfast-storage-16/ca.pem }
              - { key: holdfast-storage-16.cert.pem, path: holdfast-storage-16/cert.pem }
              - { key: holdfast-storage-16.key.pem, path: holdfast-storage-16/key.pem }
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 500Gi

---
# Source: holdfast/templates/csi-driver.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.holdfast.io
  labels:
    app.kubernetes.io/component: csi
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
spec:
  # Required: attaching allows a node to mount, and detaching fences it.
  attachRequired: true
  # The driver recognizes inline volumes by the pod information.
  podInfoOnMount: true
  volumeLifecycleModes: [Persistent, Ephemeral]
  # The driver applies the pod's fsGroup itself.
  fsGroupPolicy: File
  # Each volume is a file system of its own, so the kubelet may label it with the mount option `context`.
  seLinuxMount: true
