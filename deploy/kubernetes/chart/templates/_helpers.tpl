{{- /* Merges a list of maps, of which later ones win. Kubernetes demands strings, but `--set a=true` gives a boolean. */ -}}
{{- define "holdfast.strings" -}}
{{- $merged := dict }}
{{- range $map := compact . }}
{{- range $key, $value := $map }}
{{- if not (kindIs "invalid" $value) }}
{{- $_ := set $merged $key (ternary $value (toJson $value) (kindIs "string" $value)) }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $merged }}
{{- end }}

{{- /* Labels for all objects of a component: (dict "root" $ "part" "metadata"). `labels` may add more. */ -}}
{{- define "holdfast.labels" -}}
{{- $release := dict "app.kubernetes.io/version" .root.Chart.AppVersion "app.kubernetes.io/managed-by" .root.Release.Service }}
{{- include "holdfast.strings" (list .root.Values.commonLabels $release (include "holdfast.selector" . | fromYaml) .labels) }}
{{- end }}

{{- /* The labels and annotations of a workload or a class: (dict "root" $ "part" "metadata" "of" VALUES). `annotations` may add more. */ -}}
{{- define "holdfast.metadata" -}}
labels:
  {{- include "holdfast.labels" (dict "root" .root "part" .part "labels" .of.labels) | nindent 2 }}
{{- if or .of.annotations .annotations }}
annotations:
  {{- include "holdfast.strings" (list .of.annotations .annotations) | nindent 2 }}
{{- end }}
{{- end }}

{{- /* Those of the pods of a workload. The selector labels win, because Services and the failover controller depend on them. */ -}}
{{- define "holdfast.pod.metadata" -}}
labels:
  {{- include "holdfast.strings" (list (include "holdfast.labels" . | fromYaml) .of.podLabels (include "holdfast.selector" . | fromYaml)) | nindent 2 }}
{{- with .of.podAnnotations }}
annotations:
  {{- include "holdfast.strings" (list .) | nindent 2 }}
{{- end }}
{{- end }}

{{- /* Where its pods run, and how they pull images. `apart` demands a node for each. `tolerations` and `security` are defaults. */ -}}
{{- define "holdfast.pod.spec" -}}
{{- $image := .root.Values.image }}
{{- $platform := dict "kubernetes.io/os" "linux" }}
{{- with $image.architecture }}
{{- $_ := set $platform "kubernetes.io/arch" . }}
{{- end -}}
nodeSelector:
  {{- include "holdfast.strings" (list $platform .of.nodeSelector) | nindent 2 }}
{{- with ternary .of.tolerations .tolerations (kindIs "slice" .of.tolerations) }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .of.podSecurityContext | default .security }}
securityContext:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $affinity := deepCopy (.of.affinity | default (dict)) }}
{{- if .apart }}
{{- $rules := $affinity.podAntiAffinity | default (dict) }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "holdfast.selector" . | fromYaml)) }}
{{- $_ := set $affinity "podAntiAffinity" (set $rules $required (append (get $rules $required | default (list)) $rule)) }}
{{- end }}
{{- with $affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with compact ($image.pullSecrets | default (list)) }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* Not empty on OpenShift. */ -}}
{{- define "holdfast.openShift" -}}
{{- $wanted := toString .Values.openShift }}
{{- $apis := .Capabilities.APIVersions }}
{{- $served := or ($apis.Has "security.openshift.io/v1") ($apis.Has "security.openshift.io/v1/SecurityContextConstraints") }}
{{- if or (eq $wanted "true") (and $served (ne $wanted "false")) }}true{{ end }}
{{- end }}

{{- /* The security context of the servers' and the hooks' pods. OpenShift assigns ids, and refuses others. */ -}}
{{- define "holdfast.unprivileged" -}}
runAsNonRoot: true
{{- if not (include "holdfast.openShift" .) }}
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
{{- end }}
fsGroupChangePolicy: OnRootMismatch
# This profile forbids io_uring, so disk I/O falls back to threads.
seccompProfile: { type: RuntimeDefault }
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
{{- if not (kindIs "invalid" $class) }}
{{- quote $class }}
{{- else if eq (last .) "servers" }}
{{- include "holdfast.priority" (list (first .) "controllers") }}
{{- else }}
{{- index $defaults (last .) | quote }}
{{- end }}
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
{{- if or (eq $wanted "true") (and (or $served (include "holdfast.groupSnapshots" .)) (ne $wanted "false")) }}true{{ end }}
{{- end }}

{{- /* If group snapshots are enabled, the newest version of their API that the cluster serves. All CRDs serve v1beta1. */ -}}
{{- define "holdfast.groupSnapshots" -}}
{{- if eq (toString .Values.csi.groupSnapshots) "true" }}
{{- if eq (toString .Values.csi.snapshots) "false" }}
{{- fail "csi.groupSnapshots needs the snapshotter sidecar; set csi.snapshots to auto or true" }}
{{- end }}
{{- $newest := "v1beta1" }}
{{- range $version := list "v1beta2" "v1" }}
{{- $api := printf "groupsnapshot.storage.k8s.io/%s" $version }}
{{- if or ($.Capabilities.APIVersions.Has $api) ($.Capabilities.APIVersions.Has (printf "%s/VolumeGroupSnapshotClass" $api)) }}
{{- $newest = $version }}
{{- end }}
{{- end }}
{{- $newest }}
{{- end }}
{{- end }}
