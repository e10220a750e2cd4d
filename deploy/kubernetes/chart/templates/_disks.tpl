{{- /* The servers' claim templates. They cannot change, so much depends on those of the running release. */ -}}

{{- /* The name of a class of this driver that is the default, if any. `live` asks the cluster, and otherwise the values. */ -}}
{{- define "holdfast.defaultClass" -}}
{{- $classes := .root.Values.storageClasses }}
{{- if .live }}
{{- $classes = list }}
{{- range (lookup "storage.k8s.io/v1" "StorageClass" "" "").items }}
{{- if eq .provisioner $.root.Values.csi.driverName }}
{{- $classes = append $classes .metadata }}
{{- end }}
{{- end }}
{{- end }}
{{- $found := "" }}
{{- range $class := $classes }}
{{- range list "storageclass.kubernetes.io/is-default-class" "storageclass.beta.kubernetes.io/is-default-class" }}
{{- if eq (toString (get ($class.annotations | default (dict)) .)) "true" }}
{{- $found = $class.name }}
{{- end }}
{{- end }}
{{- end }}
{{- $found }}
{{- end }}

{{- /*
Checks the disks of one kind of server, (list $ "storage"), and describes them:
  size      that of the claim template
  outdated  whether the values name another size
  danger    why a new claim would be a Holdfast volume, with the remedy
*/ -}}
{{- define "holdfast.disks" -}}
{{- $root := first . }}
{{- $kind := last . }}
{{- $of := index $root.Values $kind }}
{{- $name := printf "%s-%s" $root.Release.Name $kind }}
{{- $class := $of.volume.storageClassName | default "" | toString }}
{{- $orphan := printf "kubectl -n %s delete statefulset %s --cascade=orphan" $root.Release.Namespace $name }}
{{- $live := (lookup "apps/v1" "StatefulSet" $root.Release.Namespace $name).spec }}
{{- $size := $of.volume.size }}
{{- if $live }}
{{- $template := (first $live.volumeClaimTemplates).spec }}
{{- $size = $template.resources.requests.storage }}
{{- if ne $class ($template.storageClassName | default "") }}
{{- fail (printf "%s.volume.storageClassName cannot change in place. First run this, which keeps the pods and their disks: %s" $kind $orphan) }}
{{- end }}
{{- else }}
{{- range $root.Values.storageClasses }}
{{- if eq $class (toString .name) }}
{{- fail (printf "%s.volume.storageClassName is %q, but Holdfast cannot store itself. Name a class of another driver" $kind $class) }}
{{- end }}
{{- end }}
{{- end }}
{{- $was := include "holdfast.defaultClass" (dict "root" $root "live" true) }}
{{- $default := include "holdfast.defaultClass" (dict "root" $root) | default $was }}
{{- $danger := "" }}
{{- if and $default (not $class) }}
{{- $both := printf "kubectl -n %s delete statefulset %s-metadata %[2]s-storage --cascade=orphan" $root.Release.Namespace $root.Release.Name }}
{{- $danger = printf "with %q as the default class, a new %s server would keep its data in Holdfast itself. Name a class of another driver with --set metadata.volume.storageClassName=CLASS,storage.volume.storageClassName=CLASS. If the servers exist, first run this, which keeps the pods and their disks: %s" $default $kind $both }}
{{- /* A release that is in this state already can still be upgraded, as long as it gets no new disk. */}}
{{- if $live }}
{{- if or (not $was) (gt (mul $of.replicas (default 1 $of.shards)) (int64 $live.replicas)) }}
{{- fail $danger }}
{{- end }}
{{- else if $root.Release.IsInstall }}
{{- fail $danger }}
{{- end }}
{{- end }}
{{- dict "size" $size "outdated" (ne (toString $size) (toString $of.volume.size)) "danger" $danger | toJson }}
{{- end }}
