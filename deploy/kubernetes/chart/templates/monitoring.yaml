{{- /* `helm upgrade --reuse-values` from release 0.1.0 has no `monitoring`. */ -}}
{{- $monitoring := .Values.monitoring | default dict }}
{{- $about := dict "root" . "part" "metrics" }}
{{- if $monitoring.serviceMonitor }}
---
# Lists the telemetry port of every pod. Pods that are not ready stay listed, because their metrics say why.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-metrics
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: {{ .Release.Name }}
  ports:
    - { name: telemetry, port: 9100, targetPort: telemetry }
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "holdfast.labels" (dict "root" . "part" "metrics" "labels" $monitoring.labels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "holdfast.selector" $about | nindent 6 }}
  endpoints:
    - { port: telemetry, path: /metrics, interval: {{ $monitoring.interval | default "5s" }} }
{{- end }}
{{- if $monitoring.prometheusRule }}
{{- $packaged := "file:///usr/share/doc/holdfast/operations/runbooks.md" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "holdfast.labels" (dict "root" . "part" "metrics" "labels" $monitoring.labels) | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yml" | replace $packaged ($monitoring.runbookUrl | default $packaged) | trim | nindent 2 }}
{{- end }}
