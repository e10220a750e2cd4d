{{- /* The value names a version, so that one left over from an earlier upgrade does not finalize the next one. */}}
{{- $asked := .Values.finalizeUpgrade | default "" | toString }}
{{- if and $asked (not (regexMatch "^[0-9]+[.][0-9]+[.][0-9]+" $asked)) }}
{{- fail (printf "finalizeUpgrade is %q, but must name the version to finalize: --set finalizeUpgrade=%s" $asked .Chart.AppVersion) }}
{{- end }}
{{- /* An upgrade may also keep the chart and change only `image.tag`. A tag without a version counts as the chart's. */}}
{{- $tagged := .Values.image.tag | default "" | toString | trimPrefix "v" | regexFind "^[0-9]+[.][0-9]+[.][0-9]+" }}
{{- if and (eq $asked .Chart.AppVersion) (or (not $tagged) (eq $tagged $asked)) }}
{{- $annotations := include "holdfast.hook" "post-upgrade" | fromYaml }}
{{- $about := dict "root" . "part" "finalize" "of" (.Values.hooks | default (dict)) "annotations" $annotations }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-finalize
  namespace: {{ .Release.Namespace }}
  {{- include "holdfast.metadata" $about | nindent 2 }}
spec:
  # The command refuses while a server is older or unreachable. Few attempts, so that the Job does not outlive a failed `helm upgrade`.
  backoffLimit: 3
  activeDeadlineSeconds: 240
  template:
    metadata:
      {{- include "holdfast.pod.metadata" $about | nindent 6 }}
    spec:
      {{- include "holdfast.pod.spec" $about | nindent 6 }}
      restartPolicy: Never
      automountServiceAccountToken: false
      containers:
        - name: holdfast
          image: {{ include "holdfast.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [admin, --cluster=/etc/holdfast/cluster.toml, upgrade, finalize, --yes]
          {{- with $about.of.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast, readOnly: true }
      volumes:
        {{- include "holdfast.csi.config" . | nindent 8 }}
{{- end }}
