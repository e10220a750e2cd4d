{{- $name := printf "%s-csi-controller" .Release.Name }}
{{- $about := dict "root" . "part" "csi-controller" }}
{{- $attributes := and .Values.csi.volumeAttributesClasses (.Capabilities.APIVersions.Has "storage.k8s.io/v1beta1/VolumeAttributesClass") }}
{{- $sidecars := list "provisioner" "attacher" "resizer" }}
{{- if include "holdfast.snapshots" . }}
{{- $sidecars = append $sidecars "snapshotter" }}
{{- end }}
{{- /* `helm upgrade --reuse-values` from release 0.1.0 has no snapshotter. */}}
{{- $images := merge (dict) .Values.csi.sidecars (dict "snapshotter" "registry.k8s.io/sig-storage/csi-snapshotter:v8.2.0") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
spec:
  # All replicas can be active at once; the sidecars elect a leader.
  replicas: {{ .Values.csi.controller.replicas }}
  selector:
    matchLabels:
      {{- include "holdfast.selector" $about | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "holdfast.labels" $about | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      priorityClassName: {{ include "holdfast.priority" (list . "controllers") }}
      {{- include "holdfast.spread" $about | nindent 6 }}
      containers:
        - name: holdfast
          image: {{ include "holdfast.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - csi
            - --role=controller
            - --endpoint=unix:///csi/csi.sock
            - --cluster=/etc/holdfast/cluster.toml
            - --node-identities={{ .Release.Name }}-csi-node
            - --driver-name={{ .Values.csi.driverName }}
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
        {{- /* A fence may have to wait until an unresponsive storage node is declared down. */}}
        {{- range $sidecar := $sidecars }}
        - name: {{ $sidecar }}
          image: {{ index $images $sidecar }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
            {{- if eq $sidecar "attacher" }}
            # A failover needs the attacher, whose leader may have been on the lost node.
            - --leader-election-lease-duration=10s
            - --leader-election-renew-deadline=8s
            - --leader-election-retry-period=1s
            {{- end }}
            {{- if and $attributes (has $sidecar (list "provisioner" "resizer")) }}
            - --feature-gates=VolumeAttributesClass=true
            {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: socket, mountPath: /csi }
        {{- end }}
      volumes:
        {{- include "holdfast.csi.config" . | nindent 8 }}
        - name: socket
          emptyDir: {}
