{{- /* The web console. It listens on its pod's loopback, so only `kubectl port-forward` reaches it. */ -}}
{{- $values := .Values.console | default (dict) }}
{{- if eq (toString $values.enabled) "true" }}
{{- /* It reads the metadata servers' backup targets, so it runs as their user, with their variables and volumes. */}}
{{- $metadata := .Values.metadata }}
{{- $about := dict "root" . "part" "console" "of" $metadata "security" (include "holdfast.unprivileged" . | fromYaml) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-console
  namespace: {{ .Release.Namespace }}
  {{- include "holdfast.metadata" $about | nindent 2 }}
spec:
  # Each process has its own token and its own list of actions.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels:
      {{- include "holdfast.selector" $about | nindent 6 }}
  template:
    metadata:
      {{- include "holdfast.pod.metadata" $about | nindent 6 }}
    spec:
      {{- include "holdfast.pod.spec" $about | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: holdfast
          image: {{ include "holdfast.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - admin
            - --cluster=/etc/holdfast-console/cluster.toml
            - console
            - --listen=7410
            {{- if eq (toString $values.allowChanges) "true" }}
            - --allow-changes
            {{- end }}
          env:
            - { name: HOLDFAST_LOG_FORMAT, value: json }
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- with $metadata.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            # Not /etc/holdfast: a key file could not be mounted into a read-only directory.
            - { name: config, mountPath: /etc/holdfast-console, readOnly: true }
            # Backups and restores keep their lists here.
            - { name: temporary, mountPath: /var/tmp }
            {{- with $metadata.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "holdfast.csi.config" . | nindent 8 }}
        - { name: temporary, emptyDir: {} }
        {{- with $metadata.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
