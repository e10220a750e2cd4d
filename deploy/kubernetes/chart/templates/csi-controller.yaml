{{- $name := printf "%s-csi-controller" .Release.Name }}
{{- $about := dict "root" . "part" "csi-controller" "of" .Values.csi.controller }}
{{- $beta := and .Values.csi.volumeAttributesClasses (.Capabilities.APIVersions.Has "storage.k8s.io/v1beta1/VolumeAttributesClass") }}
{{- $sidecars := list "provisioner" "attacher" "resizer" }}
{{- if include "holdfast.snapshots" . }}
{{- $sidecars = append $sidecars "snapshotter" }}
{{- end }}
{{- /* Each version of these sidecars knows one API of VolumeAttributesClass. The newer ones look for v1 when they start. */}}
{{- $tags := dict "provisioner" "v6.3.0" "resizer" "v2.2.1" }}
{{- if and $beta (not (.Capabilities.APIVersions.Has "storage.k8s.io/v1/VolumeAttributesClass")) }}
{{- $tags = dict "provisioner" "v5.2.0" "resizer" "v1.13.1" }}
{{- end }}
{{- /* Each version of the snapshotter knows one API of VolumeGroupSnapshot. */}}
{{- $groups := include "holdfast.groupSnapshots" . }}
{{- $_ := set $tags "snapshotter" (get (dict "v1beta1" "v8.2.0" "v1beta2" "v8.5.0") $groups | default "v8.6.0") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "holdfast.metadata" $about | nindent 2 }}
spec:
  # All replicas can be active at once; the sidecars elect a leader.
  replicas: {{ .Values.csi.controller.replicas }}
  selector:
    matchLabels:
      {{- include "holdfast.selector" $about | nindent 6 }}
  template:
    metadata:
      {{- include "holdfast.pod.metadata" $about | nindent 6 }}
    spec:
      {{- include "holdfast.pod.spec" $about | nindent 6 }}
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
          {{- with $about.of.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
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
          image: {{ index $.Values.csi.sidecars $sidecar | default (printf "registry.k8s.io/sig-storage/csi-%s:%s" $sidecar (get $tags $sidecar)) }}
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
            {{- if eq $sidecar "snapshotter" }}
            {{- /* From v8.7 the gate is on by default, and the sidecar would then lack the rights for groups. */}}
            - --feature-gates=CSIVolumeGroupSnapshot={{ not (empty $groups) }}
            {{- end }}
            {{- if has $sidecar (list "provisioner" "resizer") }}
            {{- if $beta }}
            - --feature-gates=VolumeAttributesClass=true
            {{- else if not $.Values.csi.volumeAttributesClasses }}
            - --feature-gates=VolumeAttributesClass=false
            {{- end }}
            {{- end }}
          {{- with $.Values.csi.sidecarResources }}
          resources:
            {{- toYaml . | nindent 12 }}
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
