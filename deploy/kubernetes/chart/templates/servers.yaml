{{- /* Metadata servers and storage nodes differ mainly in protocol, port and termination grace period. */ -}}
{{- if .Values.servers }}
{{- $encryption := .Values.encryption | default (dict) }}
{{- $diskKey := $encryption.secretName | default "" | toString }}
{{- $kinds := list (dict "name" "metadata" "of" .Values.metadata "port" 4100 "protocol" "UDP" "steady" 10) (dict "name" "storage" "of" .Values.storage "port" 4200 "protocol" "TCP" "steady" 30) }}
{{- range $kind := $kinds }}
{{- $name := printf "%s-%s" $.Release.Name $kind.name }}
{{- /* Servers on the same node would fail together. */}}
{{- $about := dict "root" $ "part" $kind.name "of" $kind.of "apart" true "security" (include "holdfast.unprivileged" $ | fromYaml) }}
{{- $zones := and (eq $kind.name "storage") $kind.of.zones }}
{{- $count := mul $kind.of.replicas (default 1 $kind.of.shards) }}
{{- $files := list "config.toml" "ca.pem" "cert.pem" "key.pem" }}
{{- if eq $kind.name "metadata" }}
{{- $files = append $files "ca.key" }}
{{- end }}
{{- if $zones }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
{{ include "holdfast.binding" (dict "root" $ "part" $kind.name "kind" "ClusterRole" "name" $name) }}
{{- end }}
---
# Gives each server a stable DNS name. The name resolves before the pod is ready, because servers wait for each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "holdfast.selector" $about | nindent 4 }}
  ports:
    - { name: {{ $kind.name }}, port: {{ $kind.port }}, protocol: {{ $kind.protocol }} }
---
# A server is ready once it has caught up, so a drain evicts the next only then. One that is not ready may hold the only
# current copy of something, so `unhealthyPodEvictionPolicy` keeps its default.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "holdfast.selector" $about | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  {{- include "holdfast.metadata" $about | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $count }}
  # Pod ordinals match the server ids.
  ordinals: { start: 1 }
  # A server may need the others to become ready.
  podManagementPolicy: Parallel
  # A server of release 0.4.0 or earlier is ready before it has caught up.
  minReadySeconds: {{ $kind.steady }}
  selector:
    matchLabels:
      {{- include "holdfast.selector" $about | nindent 6 }}
  template:
    metadata:
      {{- include "holdfast.pod.metadata" $about | nindent 6 }}
    spec:
      {{- include "holdfast.pod.spec" $about | nindent 6 }}
      {{- if $zones }}
      serviceAccountName: {{ $name }}
      # It runs once for each pod, so the storage node can restart without the API server.
      initContainers:
        - name: zone
          image: {{ include "holdfast.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [helm-hook, zone, --node=$(NODE_NAME), --out=/zone/name]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          {{- with $kind.of.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: zone, mountPath: /zone }
      {{- else }}
      automountServiceAccountToken: false
      {{- end }}
      # On SIGTERM a server finishes its requests, hands over to the others and checkpoints each disk.
      terminationGracePeriodSeconds: 60
      {{- with include "holdfast.priority" (list $ "servers") | trimAll "\"" }}
      priorityClassName: {{ quote . }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "holdfast.selector" $about | nindent 14 }}
      containers:
        - name: holdfast
          image: {{ include "holdfast.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [{{ $kind.name }}, --config, /etc/holdfast/config.toml{{ if $zones }}, --zone-file=/zone/name{{ end }}{{ if $diskKey }}, --disk-key-file=/disk-key/key{{ end }}{{ if eq (toString $encryption.declared) "true" }}, --disk-encrypted{{ end }}]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
            {{- if eq $kind.name "storage" }}
            {{- /* Variables, because an image of an earlier release would refuse the flags. */}}
            {{- $volume := $kind.of.volume }}
            - { name: HOLDFAST_CLAIM_SIZE, value: {{ toString $volume.size | quote }} }
            - { name: HOLDFAST_CLAIM_RESERVE, value: {{ ternary "20%" $volume.reserve (kindIs "invalid" $volume.reserve) | toString | quote }} }
            {{- if eq (toString $volume.limitExisting) "true" }}
            - { name: HOLDFAST_LIMIT_EXISTING, value: "true" }
            {{- end }}
            {{- end }}
            {{- with $.Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- with $kind.of.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: {{ $kind.name }}, containerPort: {{ $kind.port }}, protocol: {{ $kind.protocol }} }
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
            {{- toYaml $kind.of.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            # Each server mounts only its own files from the Secret. A mounted directory would become empty when the Secret changes.
            {{- range $file := $files }}
            - { name: config, mountPath: /etc/holdfast/{{ $file }}, subPathExpr: $(POD_NAME)/{{ $file }}, readOnly: true }
            {{- end }}
            - { name: data, mountPath: /var/lib/holdfast }
            {{- if $diskKey }}
            # A whole directory, so that a running server sees a new key.
            - { name: disk-key, mountPath: /disk-key, readOnly: true }
            {{- end }}
            {{- if $zones }}
            - { name: zone, mountPath: /zone, readOnly: true }
            {{- end }}
            {{- if eq $kind.name "metadata" }}
            # Scheduled backups keep their lists of files here.
            - { name: temporary, mountPath: /var/tmp }
            {{- end }}
            {{- with $kind.of.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- with $kind.of.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if $zones }}
        - { name: zone, emptyDir: {} }
        {{- end }}
        {{- if eq $kind.name "metadata" }}
        - { name: temporary, emptyDir: {} }
        {{- end }}
        {{- if $diskKey }}
        # Without the Secret, a server starts, names the key that it needs, and waits.
        - { name: disk-key, secret: { secretName: {{ quote $diskKey }}, defaultMode: 0440, optional: true } }
        {{- end }}
        - name: config
          secret:
            secretName: {{ $name }}
            defaultMode: 0440
            # A missing file stops only the server that needs it.
            optional: true
            items:
              {{- /* Spare entries, because a change to this list restarts every pod. */}}
              {{- $slots := ternary (mul 16 (div (add 15 $count) 16)) $count (eq $kind.name "storage") }}
              {{- range $number := untilStep 1 (int (add1 $slots)) 1 }}
              {{- range $file := $files }}
              - { key: {{ $name }}-{{ $number }}.{{ $file }}, path: {{ $name }}-{{ $number }}/{{ $file }} }
              {{- end }}
              {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $kind.of.volume.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ (include "holdfast.disks" (list $ $kind.name) | fromJson).size }}
{{- end }}
{{- end }}
