{{- /* Jobs that Helm runs when it changes the release. Their accounts and roles are removed when they have succeeded. */ -}}
{{- $jobs := list (dict "part" "uninstall" "hook" "pre-delete" "kind" "ClusterRole") }}
{{- if .Values.servers }}
{{- $jobs = append $jobs (dict "part" "setup" "hook" "pre-install,pre-upgrade,pre-rollback" "kind" "Role" "namespace" .Release.Namespace) }}
{{- /* Argo CD runs this one after every sync, when new claims exist. */}}
{{- $jobs = append $jobs (dict "part" "claims" "hook" "post-install" "kind" "Role" "namespace" .Release.Namespace) }}
{{- end }}
{{- range $job := $jobs }}
{{- $name := printf "%s-%s" $.Release.Name $job.part }}
{{- $annotations := merge (include "holdfast.hook" $job.hook | fromYaml) (dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-failed") }}
{{- $about := dict "root" $ "part" $job.part "of" ($.Values.hooks | default (dict)) "annotations" $annotations "security" (include "holdfast.unprivileged" $ | fromYaml) }}
{{- $labels := include "holdfast.labels" $about }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
  annotations:
    {{- include "holdfast.hook" $job.hook | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $job.kind }}
metadata:
  name: {{ $name }}
  {{- with $job.namespace }}
  namespace: {{ . }}
  {{- end }}
  labels:
    {{- $labels | nindent 4 }}
  annotations:
    {{- include "holdfast.hook" $job.hook | nindent 4 }}
rules:
  {{- if eq $job.part "setup" }}
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      {{- range $kind := list "authority" "metadata" "storage" "csi" }}
      - {{ $.Release.Name }}-{{ $kind }}
      {{- end }}
    verbs: [get, patch]
  # A new cluster is created only if no server has a disk.
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, patch] }
  # For a server that is replaced.
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, delete] }
  - { apiGroups: [""], resources: [pods], verbs: [delete] }
  {{- else if eq $job.part "claims" }}
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, patch] }
  {{- else }}
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list] }
  - { apiGroups: [""], resources: [pods], verbs: [list] }
  - { apiGroups: [""], resources: [nodes], verbs: [list] }
  # To remove the driver's topology labels.
  - { apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [list] }
  - { apiGroups: [""], resources: [nodes], verbs: [patch] }
  {{- end }}
{{ include "holdfast.binding" (dict "root" $ "part" $job.part "kind" $job.kind "name" $name "namespace" $job.namespace "hook" $job.hook) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  {{- include "holdfast.metadata" $about | nindent 2 }}
spec:
  # A refusal is final. Running Helm again resumes interrupted work.
  backoffLimit: 0
  template:
    metadata:
      {{- include "holdfast.pod.metadata" $about | nindent 6 }}
    spec:
      {{- include "holdfast.pod.spec" $about | nindent 6 }}
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      containers:
        - name: holdfast
          image: {{ include "holdfast.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - helm-hook
            {{- if eq $job.part "setup" }}
            - servers
            - --release={{ $.Release.Name }}
            - --scratch=/scratch/cluster
            {{- range $kind := list "metadata" "storage" }}
            {{- $values := index $.Values $kind }}
            - --{{ $kind }}={{ $values.replicas }}
            {{- range $values.replace }}
            - --replace-{{ $kind }}={{ . }}
            {{- end }}
            {{- $disks := include "holdfast.disks" (list $ $kind) | fromJson }}
            {{- if $disks.outdated }}
            - --{{ $kind }}-size={{ $values.volume.size }}
            {{- end }}
            {{- with $disks.danger }}
            - {{ printf "--no-new-%s=%s" $kind . | quote }}
            {{- end }}
            {{- end }}
            - --shards={{ default 1 $.Values.metadata.shards }}
            {{- range $step, $number := $.Values.ca }}
            {{- $number = $number | default 0 | toString }}
            {{- if not (and (has $step (list "rotate" "finish" "force")) (regexMatch "^[0-9]{1,6}$" $number)) }}
            {{- fail (printf "ca.%s is %q, but ca.rotate, ca.finish and ca.force take the number of a rotation. The first is: --set ca.rotate=1" $step $number) }}
            {{- end }}
            {{- if ne $number "0" }}
            - --ca-{{ $step }}={{ $number }}
            {{- end }}
            {{- end }}
            {{- else if eq $job.part "claims" }}
            - claims
            - --release={{ $.Release.Name }}
            {{- else }}
            - uninstall
            - --driver-name={{ $.Values.csi.driverName }}
            {{- end }}
          {{- with $about.of.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: scratch, mountPath: /scratch }
      volumes:
        - name: scratch
          emptyDir: { medium: Memory }
{{- end }}
