{{- $name := printf "%s-csi-node" .Release.Name }}
{{- $about := dict "root" . "part" "csi-node" "of" .Values.csi.node "tolerations" (list (dict "operator" "Exists")) }}
{{- $kubelet := .Values.csi.kubeletDirectory }}
{{- $plugin := printf "%s/plugins/%s" $kubelet .Values.csi.driverName }}
{{- $cache := .Values.csi.node.diskCache | default (dict) }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "holdfast.metadata" $about | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "holdfast.selector" $about | nindent 6 }}
  # Mounts outlive this pod, and upgrade to the binary of the next (docs/design/plugins.md).
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: {{ .Values.csi.node.maxUnavailable | default 1 }} }
  minReadySeconds: 10
  template:
    metadata:
      {{- include "holdfast.pod.metadata" $about | nindent 6 }}
    spec:
      {{- include "holdfast.pod.spec" $about | nindent 6 }}
      # The pod's token proves its node. It mounts no Secret, because a kubelet may read all of every Secret that it mounts.
      serviceAccountName: {{ $name }}
      priorityClassName: {{ include "holdfast.priority" (list . "nodes") }}
      # A process cannot leave its PID namespace, so without this the mounts would be killed with the pod.
      hostPID: true
      {{- if .Values.csi.node.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      containers:
        - name: holdfast
          image: {{ include "holdfast.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - csi
            - --role=node
            - --endpoint=unix:///csi/csi.sock
            - --node-identities={{ $name }}
            - --driver-name={{ .Values.csi.driverName }}
            - --mounts-outlive=container
            {{- if eq (toString .Values.csi.clusterLabel) "false" }}
            - --no-cluster-label
            {{- end }}
            - --telemetry=[::]:{{ .Values.csi.node.telemetryPort }}
          env:
            - name: NODE_ID
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: HOLDFAST_LOG_FORMAT, value: json }
            {{- $inlineMax := (.Values.csi.inline | default (dict)).maxSize | default "100Gi" | toString }}
            {{- if ne $inlineMax "none" }}
            - { name: HOLDFAST_INLINE_SIZE_MAX, value: {{ quote $inlineMax }} }
            {{- end }}
            {{- with $cache.directory }}
            - { name: HOLDFAST_DISK_CACHE, value: {{ quote . }} }
            {{- $size := $cache.size | default "10Gi" }}
            - { name: HOLDFAST_DISK_CACHE_SIZE, value: {{ ternary $size (int64 $size) (kindIs "string" $size) | quote }} }
            {{- end }}
            {{- with $.Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: telemetry, containerPort: {{ .Values.csi.node.telemetryPort }} }
          livenessProbe:
            httpGet: { path: /healthz, port: telemetry }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: telemetry }
          resources:
            {{- toYaml .Values.csi.node.resources | nindent 12 }}
          securityContext:
            # Needed to mount, and to propagate mounts to the host and its pods.
            privileged: true
          volumeMounts:
            - { name: plugin, mountPath: /csi }
            # The same path as on the host, because the kubelet passes host paths.
            - { name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional }
            # The node's key, the mounts' binary, their logs, and the quarantined writes of fenced mounts.
            - { name: state, mountPath: /var/lib/holdfast }
            - { name: logs, mountPath: /var/log/holdfast }
            # Per-mount credentials, kept in the host's memory while the mount exists.
            - { name: run, mountPath: /run/holdfast }
            {{- with $cache.directory }}
            - { name: cache, mountPath: {{ quote . }} }
            {{- end }}
        - name: registrar
          image: {{ .Values.csi.sidecars.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            # The plugin tries the cluster for some seconds before it answers.
            - --timeout=30s
            - --kubelet-registration-path={{ $plugin }}/csi.sock
          {{- with .Values.csi.sidecarResources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            # SELinux keeps a confined container from the socket of a privileged one, and from the kubelet's directory.
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - { name: plugin, mountPath: /csi }
            - { name: registration, mountPath: /registration }
      volumes:
        - name: plugin
          hostPath: { path: {{ $plugin }}, type: DirectoryOrCreate }
        - name: kubelet
          hostPath: { path: {{ $kubelet }}, type: Directory }
        - name: registration
          hostPath: { path: {{ $kubelet }}/plugins_registry, type: Directory }
        - name: state
          hostPath: { path: /var/lib/holdfast, type: DirectoryOrCreate }
        - name: logs
          hostPath: { path: /var/log/holdfast, type: DirectoryOrCreate }
        - name: run
          hostPath: { path: /run/holdfast, type: DirectoryOrCreate }
        {{- with $cache.directory }}
        - name: cache
          hostPath: { path: {{ quote . }}, type: DirectoryOrCreate }
        {{- end }}
---
# The CSI controller fills it with the cluster's addresses and authority.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  annotations:
    # Its uid marks the node credentials that this release issued.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
rules:
  - { apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [create, get] }
  # For the zone of its node.
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
{{ include "holdfast.binding" (dict "root" . "part" "csi-node" "kind" "ClusterRole" "name" $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "holdfast.labels" $about | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get] }
  {{- if include "holdfast.openShift" . }}
  - { apiGroups: [security.openshift.io], resources: [securitycontextconstraints], resourceNames: [privileged], verbs: [use] }
  {{- end }}
{{ include "holdfast.binding" (dict "root" . "part" "csi-node" "kind" "Role" "name" $name "namespace" .Release.Namespace) }}
