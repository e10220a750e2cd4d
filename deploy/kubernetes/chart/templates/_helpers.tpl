{{- /* Labels for all objects of a component: (dict "root" $ "part" "metadata") */ -}}
{{- define "holdfast.labels" -}}
{{ include "holdfast.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
{{- end }}

{{- /* Selector labels, which must never change. */ -}}
{{- define "holdfast.selector" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .part }}
{{- end }}

{{- define "holdfast.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- /* A priority class, quoted: (list $ "nodes"). `helm upgrade --reuse-values` from release 0.2.0 has no `priority`. */ -}}
{{- define "holdfast.priority" -}}
{{- $defaults := dict "controllers" "system-cluster-critical" "nodes" "system-node-critical" }}
{{- $class := index ((first .).Values.priority | default (dict)) (last .) }}
{{- ternary (index $defaults (last .)) $class (kindIs "invalid" $class) | quote }}
{{- end }}

{{- /* The controllers' Secret, which `holdfast secrets` writes. */ -}}
{{- define "holdfast.csi.config" -}}
- name: config
  secret:
    secretName: {{ .Release.Name }}-csi
    defaultMode: 0400
    items:
      - { key: cluster.toml, path: cluster.toml }
      {{- range $who := list "client" "admin" }}
      {{- range $file := list "ca.pem" "cert.pem" "key.pem" }}
      - { key: {{ $who }}.{{ $file }}, path: {{ $who }}/{{ $file }} }
      {{- end }}
      {{- end }}
{{- end }}

{{- /* Keeps a controller's replicas on different nodes, so that one outlives a lost node. Takes what "holdfast.labels" takes. */ -}}
{{- define "holdfast.spread" -}}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: DoNotSchedule
    nodeTaintsPolicy: Honor
    matchLabelKeys: [pod-template-hash]
    labelSelector:
      matchLabels:
        {{- include "holdfast.selector" . | nindent 8 }}
{{- end }}

{{- /* The annotations of an object that exists only during these hooks. */ -}}
{{- define "holdfast.hook" -}}
helm.sh/hook: {{ . }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- /* Binds the Role or ClusterRole (`kind`) `name` to the service account of that name. `namespace` and `hook` are optional. */ -}}
{{- define "holdfast.binding" -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .kind }}Binding
metadata:
  name: {{ .name }}
  {{- with .namespace }}
  namespace: {{ . }}
  {{- end }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  {{- with .hook }}
  annotations:
    {{- include "holdfast.hook" . | nindent 4 }}
  {{- end }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ .kind }}, name: {{ .name }} }
subjects:
  - { kind: ServiceAccount, name: {{ .name }}, namespace: {{ .root.Release.Namespace }} }
{{- end }}

{{- /* Not empty if snapshots are enabled. `helm upgrade --reuse-values` from release 0.1.0 has no `csi.snapshots`. */ -}}
{{- define "holdfast.snapshots" -}}
{{- $wanted := toString .Values.csi.snapshots }}
{{- $apis := .Capabilities.APIVersions }}
{{- $served := or ($apis.Has "snapshot.storage.k8s.io/v1") ($apis.Has "snapshot.storage.k8s.io/v1/VolumeSnapshotClass") }}
{{- if or (eq $wanted "true") (and $served (ne $wanted "false")) }}true{{ end }}
{{- end }}
