{{- if include "holdfast.snapshots" . }}
{{- $classes := .Values.volumeSnapshotClasses }}
{{- /* `helm upgrade --reuse-values` from release 0.1.0 has none. An empty list stays empty. */}}
{{- if not (kindIs "slice" $classes) }}
{{- $classes = list (dict "name" "holdfast" "default" true) }}
{{- end }}
{{- $kinds := list (dict "kind" "VolumeSnapshotClass" "group" "snapshot" "version" "v1") }}
{{- with include "holdfast.groupSnapshots" . }}
{{- $kinds = append $kinds (dict "kind" "VolumeGroupSnapshotClass" "group" "groupsnapshot" "version" .) }}
{{- end }}
{{- range $api := $kinds }}
{{- range $class := $classes }}
---
apiVersion: {{ $api.group }}.storage.k8s.io/{{ $api.version }}
kind: {{ $api.kind }}
metadata:
  name: {{ $class.name }}
  {{- $annotations := and $class.default (dict (printf "%s.storage.kubernetes.io/is-default-class" $api.group) "true") }}
  {{- include "holdfast.metadata" (dict "root" $ "part" "csi" "of" $class "annotations" $annotations) | nindent 2 }}
driver: {{ $.Values.csi.driverName }}
deletionPolicy: {{ $class.deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
{{- end }}
