# Apply this after holdfast.yaml if the cluster has the snapshot CRDs. It adds the snapshotter sidecar and a class.
# Generated in the same way as holdfast.yaml.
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
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
            - --feature-gates=CSIVolumeGroupSnapshot=false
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
# Source: holdfast/templates/csi-snapshots.yaml
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/component: csi
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/version: 0.6.0
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.holdfast.io
deletionPolicy: Delete
