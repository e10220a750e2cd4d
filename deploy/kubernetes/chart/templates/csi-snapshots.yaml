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
  {{- $annotations := and $class.default (dict "snapshot.storage.kubernetes.io/is-default-class" "true") }}
  {{- include "holdfast.metadata" (dict "root" $ "part" "csi" "of" $class "annotations" $annotations) | nindent 2 }}
driver: {{ $.Values.csi.driverName }}
deletionPolicy: {{ $class.deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
