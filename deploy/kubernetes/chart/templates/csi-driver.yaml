apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.csi.driverName }}
  labels:
    {{- include "holdfast.labels" (dict "root" . "part" "csi") | nindent 4 }}
spec:
  # Required: attaching allows a node to mount, and detaching fences it.
  attachRequired: true
  # The driver recognizes inline volumes by the pod information.
  podInfoOnMount: true
  volumeLifecycleModes: [Persistent{{ if ne (toString (.Values.csi.inline | default (dict)).enabled) "false" }}, Ephemeral{{ end }}]
  # The driver applies the pod's fsGroup itself.
  fsGroupPolicy: File
  # Each volume is a file system of its own, so the kubelet may label it with the mount option `context`.
  seLinuxMount: true
{{- range $class := .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $class.name }}
  {{- include "holdfast.metadata" (dict "root" $ "part" "csi" "of" $class) | nindent 2 }}
provisioner: {{ $.Values.csi.driverName }}
{{- with $class.parameters }}
parameters:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $class.mountOptions }}
mountOptions:
  {{- toYaml . | nindent 2 }}
{{- end }}
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
allowVolumeExpansion: true
# Every node can reach a volume, so binding need not wait for a pod.
volumeBindingMode: Immediate
{{- end }}
