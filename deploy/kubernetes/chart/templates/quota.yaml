{{- $classes := list }}
{{- range list "nodes" "controllers" "servers" }}
{{- $classes = append $classes (include "holdfast.priority" (list $ .)) }}
{{- end }}
{{- $classes = without $classes "\"\"" | uniq }}
{{- if and $classes (ne (toString (.Values.priority | default (dict)).quota) "false") }}
# GKE admits pods of the critical classes only in a namespace with such a quota. It is too large to limit anything.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ .Release.Name }}-priority
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "holdfast.labels" (dict "root" . "part" "priority") | nindent 4 }}
spec:
  hard: { pods: 1M }
  scopeSelector:
    matchExpressions:
      - { scopeName: PriorityClass, operator: In, values: [{{ join ", " $classes }}] }
{{- end }}
