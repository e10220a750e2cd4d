# Holdfast in Kubernetes: deploy/kubernetes/chart with its own values, for the namespace `holdfast`. docs/kubernetes.md says how it is used.
# Made, and compared, by tests/deploy: change the chart, then HOLDFAST_WRITE_DOCS=1 cargo test --release -p holdfast-tests --test deploy
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
spec:
  # All of them may work at once; of the sidecars one leads.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: csi-controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/component: csi-controller
        app.kubernetes.io/version: "0.2.0"
        app.kubernetes.io/managed-by: Helm
    spec:
      serviceAccountName: holdfast-csi-controller
      priorityClassName: system-cluster-critical
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: holdfast
                    app.kubernetes.io/instance: holdfast
                    app.kubernetes.io/component: csi-controller
      containers:
        - name: holdfast
          image: holdfast:0.2.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --role=controller
            - --endpoint=unix:///csi/csi.sock
            - --cluster=/etc/holdfast/cluster.toml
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
            - { name: socket, mountPath: /csi }
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
            - --feature-gates=VolumeAttributesClass=true
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: socket, mountPath: /csi }
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.8.0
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
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.13.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
            - --feature-gates=VolumeAttributesClass=true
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
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.holdfast.io
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
spec:
  # Attaching is what gives a node the right to mount, and detaching fences it: never without.
  attachRequired: true
  # Inline volumes are known by what is said about their pods.
  podInfoOnMount: true
  volumeLifecycleModes: [Persistent, Ephemeral]
  # The driver itself gives files to the group.
  fsGroupPolicy: File
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
provisioner: csi.holdfast.io
reclaimPolicy: Delete
allowVolumeExpansion: true
# A volume is reached from every node: there is nothing to wait for.
volumeBindingMode: Immediate
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-shared
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
provisioner: csi.holdfast.io
parameters:
  open: shared
reclaimPolicy: Delete
allowVolumeExpansion: true
# A volume is reached from every node: there is nothing to wait for.
volumeBindingMode: Immediate
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-data
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
provisioner: csi.holdfast.io
parameters:
  open: single-writer
mountOptions:
  - noatime
reclaimPolicy: Retain
allowVolumeExpansion: true
# A volume is reached from every node: there is nothing to wait for.
volumeBindingMode: Immediate
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-journal
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
provisioner: csi.holdfast.io
parameters:
  open: exclusive
mountOptions:
  - noatime
  - writeback_delay=100ms
  - cache=16MiB
reclaimPolicy: Retain
allowVolumeExpansion: true
# A volume is reached from every node: there is nothing to wait for.
volumeBindingMode: Immediate
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: holdfast-logs
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
provisioner: csi.holdfast.io
mountOptions:
  - noatime
  - noexec
  - writeback_delay=5s
reclaimPolicy: Delete
allowVolumeExpansion: true
# A volume is reached from every node: there is nothing to wait for.
volumeBindingMode: Immediate
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: holdfast-csi-node
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi-node
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: csi-node
  # Mounts outlive this pod, and upgrade to the binary of the next (docs/design-plugins.md).
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 1 }
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/component: csi-node
        app.kubernetes.io/version: "0.2.0"
        app.kubernetes.io/managed-by: Helm
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # The one namespace that no process can leave: a mount's would be killed with the pod's.
      hostPID: true
      tolerations:
        - operator: Exists
      containers:
        - name: holdfast
          image: holdfast:0.2.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --role=node
            - --endpoint=unix:///csi/csi.sock
            - --cluster=/etc/holdfast/cluster.toml
            - --driver-name=csi.holdfast.io
            - --mounts-outlive=container
            - --telemetry=[::]:9841
          env:
            - name: NODE_ID
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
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
            # Needed to mount, and to show what is mounted to the host and its pods.
            privileged: true
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
            - { name: plugin, mountPath: /csi }
            # Under the same path as on the host: the kubelet says where, in its own words.
            - { name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }
            # The program that mounts run, what one that was fenced had not sent, and their logs.
            - { name: state, mountPath: /var/lib/holdfast }
            - { name: logs, mountPath: /var/log/holdfast }
            # Credentials of single mounts, in the host's memory for as long as the mount.
            - { name: run, mountPath: /run/holdfast }
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.13.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.holdfast.io/csi.sock
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: plugin, mountPath: /csi }
            - { name: registration, mountPath: /registration }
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
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: holdfast-csi-controller
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  # A volume that grew.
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: holdfast-csi-controller
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: holdfast-csi-controller
subjects:
  - kind: ServiceAccount
    name: holdfast-csi-controller
    namespace: holdfast
---
# Which of several sidecars leads.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, watch, list, create, update, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast-csi-controller
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: csi-controller
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: holdfast-csi-controller
subjects:
  - kind: ServiceAccount
    name: holdfast-csi-controller
    namespace: holdfast
---
# Gives each server a name that leads to its pod, wherever it is. Before it is ready, too: servers wait for each other.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-metadata
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: metadata
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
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
# One at a time may be away: whoever drains nodes waits for the others.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-metadata
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: metadata
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: metadata
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-metadata
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: metadata
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
spec:
  serviceName: holdfast-metadata
  replicas: 3
  # As servers are numbered.
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  # In an update: until one that has come back has caught up.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: metadata
  template:
    metadata:
      labels:
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/component: metadata
        app.kubernetes.io/version: "0.2.0"
        app.kubernetes.io/managed-by: Helm
    spec:
      automountServiceAccountToken: false
      # SIGTERM: answers under way, others take over, a checkpoint of each disk.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        # It forbids io_uring: disks are used by threads then.
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          # Two copies on one node are one copy.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: holdfast
                  app.kubernetes.io/instance: holdfast
                  app.kubernetes.io/component: metadata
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
          image: holdfast:0.2.0
          imagePullPolicy: IfNotPresent
          args: [metadata, --config, /etc/holdfast/config.toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
          ports:
            - { name: metadata, containerPort: 4100, protocol: UDP }
            - { name: telemetry, containerPort: 9100 }
          # A log is replayed at a start: up to ten minutes.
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
            # Its own files of the Secret, and nobody else's.
            - { name: config, mountPath: /etc/holdfast, subPathExpr: $(POD_NAME), readOnly: true }
            - { name: data, mountPath: /var/lib/holdfast }
      volumes:
        - name: config
          secret:
            secretName: holdfast-metadata
            defaultMode: 0440
            # One that is missing keeps its own server from starting, and no other.
            optional: true
            items:
              - { key: holdfast-metadata-1.config.toml, path: holdfast-metadata-1/config.toml }
              - { key: holdfast-metadata-1.ca.pem, path: holdfast-metadata-1/ca.pem }
              - { key: holdfast-metadata-1.cert.pem, path: holdfast-metadata-1/cert.pem }
              - { key: holdfast-metadata-1.key.pem, path: holdfast-metadata-1/key.pem }
              - { key: holdfast-metadata-2.config.toml, path: holdfast-metadata-2/config.toml }
              - { key: holdfast-metadata-2.ca.pem, path: holdfast-metadata-2/ca.pem }
              - { key: holdfast-metadata-2.cert.pem, path: holdfast-metadata-2/cert.pem }
              - { key: holdfast-metadata-2.key.pem, path: holdfast-metadata-2/key.pem }
              - { key: holdfast-metadata-3.config.toml, path: holdfast-metadata-3/config.toml }
              - { key: holdfast-metadata-3.ca.pem, path: holdfast-metadata-3/ca.pem }
              - { key: holdfast-metadata-3.cert.pem, path: holdfast-metadata-3/cert.pem }
              - { key: holdfast-metadata-3.key.pem, path: holdfast-metadata-3/key.pem }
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
# Gives each server a name that leads to its pod, wherever it is. Before it is ready, too: servers wait for each other.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-storage
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: storage
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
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
# One at a time may be away: whoever drains nodes waits for the others.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-storage
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: storage
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: storage
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-storage
  namespace: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: storage
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/managed-by: Helm
spec:
  serviceName: holdfast-storage
  replicas: 3
  # As servers are numbered.
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  # In an update: until one that has come back has caught up.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: storage
  template:
    metadata:
      labels:
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/component: storage
        app.kubernetes.io/version: "0.2.0"
        app.kubernetes.io/managed-by: Helm
    spec:
      automountServiceAccountToken: false
      # SIGTERM: answers under way, others take over, a checkpoint of each disk.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        # It forbids io_uring: disks are used by threads then.
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          # Two copies on one node are one copy.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: holdfast
                  app.kubernetes.io/instance: holdfast
                  app.kubernetes.io/component: storage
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
          image: holdfast:0.2.0
          imagePullPolicy: IfNotPresent
          args: [storage, --config, /etc/holdfast/config.toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
          ports:
            - { name: storage, containerPort: 4200, protocol: TCP }
            - { name: telemetry, containerPort: 9100 }
          # A log is replayed at a start: up to ten minutes.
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
            # Its own files of the Secret, and nobody else's.
            - { name: config, mountPath: /etc/holdfast, subPathExpr: $(POD_NAME), readOnly: true }
            - { name: data, mountPath: /var/lib/holdfast }
      volumes:
        - name: config
          secret:
            secretName: holdfast-storage
            defaultMode: 0440
            # One that is missing keeps its own server from starting, and no other.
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
