{{- if include "holdfast.snapshots" . }}
{{- $classes := .Values.volumeSnapshotClasses }}
{{- /* `helm upgrade --reuse-values` from release 0.1.0 has none. An empty list stays empty. */}}
{{- if not (kindIs "slice" $classes) }}
{{- $classes = list (dict "name" "holdfast" "default" true) }}
{{- end }}
{{- range $class := $classes }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ $class.name }}
  labels:
    {{- include "holdfast.labels" (dict "root" $ "part" "csi") | nindent 4 }}
  {{- if $class.default }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: {{ $.Values.csi.driverName }}
deletionPolicy: {{ $class.deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
