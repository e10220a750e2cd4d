{{- /* The failover controller, with exactly the API calls that it makes. */ -}}
{{- /* `helm upgrade --reuse-values` from 0.1.0 has none of these values, so the defaults of values.yaml are repeated. */ -}}
{{- $values := .Values.failover | default (dict) }}
{{- $replicas := ternary 2 $values.replicas (kindIs "invalid" $values.replicas) }}
{{- $resources := ternary (dict "requests" (dict "cpu" "50m" "memory" "64Mi")) $values.resources (kindIs "invalid" $values.resources) }}
{{- if ne (toString $values.enabled) "false" }}
{{- $name := printf "%s-failover" .Release.Name }}
{{- $about := dict "root" . "part" "failover" "of" $values }}
{{- $labels := include "holdfast.labels" $about }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "holdfast.metadata" $about | nindent 2 }}
spec:
  replicas: {{ $replicas }}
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
            - failover-controller
            - --cluster=/etc/holdfast/cluster.toml
            - --driver-name={{ .Values.csi.driverName }}
            - --lease={{ $name }}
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
            {{- toYaml $resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
      volumes:
        {{- include "holdfast.csi.config" . | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, patch] }
  # Releases fenced volumes from `volumesInUse`.
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
  - { apiGroups: [""], resources: [pods], verbs: [list, delete] }
  # Marks a fenced pod as failed, for which a Job may wait.
  - { apiGroups: [""], resources: [pods/status], verbs: [patch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [get] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
{{ include "holdfast.binding" (dict "root" . "part" "failover" "kind" "ClusterRole" "name" $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [{{ $name }}], verbs: [get, update] }
{{ include "holdfast.binding" (dict "root" . "part" "failover" "kind" "Role" "name" $name "namespace" .Release.Namespace) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: kube-node-lease
  labels:
    {{- $labels | nindent 4 }}
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list] }
{{ include "holdfast.binding" (dict "root" . "part" "failover" "kind" "Role" "name" $name "namespace" "kube-node-lease") }}
{{- end }}
