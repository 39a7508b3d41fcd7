{{- /* The number of servers in the installed member list, or nothing for a new installation and for `helm template`. */}}
{{- define "paramserver.installedFounders" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- range dig "spec" "template" "spec" "containers" list $installed }}
{{- range .env }}{{ if eq .name "PARAMSERVER_MEMBERS" }}{{ splitList "," .value | len }}{{ end }}{{ end }}
{{- end }}
{{- end }}

{{- /* The number of servers that found the cluster. Its id derives from their list. */}}
{{- define "paramserver.founders" -}}
{{- .Values.founders | default (include "paramserver.installedFounders" .) | default .Values.replicas | int }}
{{- end }}

{{- /* Fails with the steps to take if the change of `replicas` could lose data or could not finish. */}}
{{- define "paramserver.checkReplicas" -}}
{{- $replicas := int .Values.replicas }}
{{- $founders := include "paramserver.founders" . | int }}
{{- with .Values.groupReplicas }}
{{- if not (has (toString .) (list "3" "5")) }}
{{- fail (printf "groupReplicas is %v; expected 3 or 5" .) }}
{{- end }}
{{- if lt $replicas (int .) }}
{{- fail (printf "groupReplicas is %v, which needs as many servers, but replicas is %d; raise replicas" . $replicas) }}
{{- end }}
{{- end }}
{{- $recorded := include "paramserver.installedFounders" . | int }}
{{- if and $recorded (ne $recorded $founders) }}
{{- fail (printf "founders is %d, but the cluster was founded by %d servers, which cannot change; remove the value" $founders $recorded) }}
{{- end }}
{{- if lt $replicas $founders }}
{{- fail (printf "replicas is %d, but the cluster needs the pods of its %d founders; to get a smaller cluster, restore a backup into a new installation" $replicas $founders) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $before := int .spec.replicas }}
{{- $steps := list }}
{{- range $index := untilStep (int (add1 $replicas)) (int (add1 $before)) 1 }}
{{- $pod := printf "%s-%d" $.Release.Name $index }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s" $pod) }}
{{- if and $claim (not $claim.metadata.deletionTimestamp) }}
{{- $steps = append $steps (printf "  kubectl -n %s exec %s -- paramserver node drain --data-dir /data/node && kubectl -n %s delete pvc data-%s --wait=false" $.Release.Namespace $pod $.Release.Namespace $pod) }}
{{- end }}
{{- end }}
{{- if $steps }}
{{- fail (printf "replicas is %d, but the servers beyond that number may hold data. Empty them, release their volumes, and repeat the upgrade:\n%s\n" $replicas (join "\n" $steps)) }}
{{- end }}
{{- if gt $replicas (max $before $founders) }}
{{- /* An unfinished rollout would wait for the new pod before it upgrades the remaining servers. */}}
{{- if ne (dig "status" "currentRevision" "" .) (dig "status" "updateRevision" "" .) }}
{{- fail (printf "replicas can grow only while all servers run this chart; upgrade with replicas=%d, wait for `kubectl -n %s rollout status statefulset/%s`, and then raise it" $before $.Release.Namespace $.Release.Name) }}
{{- end }}
{{- if $.Values.tls.nodes }}
{{- $files := dig "data" dict (lookup "v1" "Secret" $.Release.Namespace $.Values.tls.nodes) }}
{{- range $index := untilStep (int (add1 $before)) (int (add1 $replicas)) 1 }}
{{- $file := printf "%s-%d.%s.crt" $.Release.Name $index $.Release.Name }}
{{- if not (hasKey $files $file) }}
{{- fail (printf "the secret %s lacks %s; add certificates for the new servers (see \"Grow and shrink\" in docs/operate/deploy.md), and repeat the upgrade" $.Values.tls.nodes $file) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Fails if an upgrade changes a value that the cluster's id or its servers' directories depend on. */}}
{{- define "paramserver.checkFixedValues" -}}
{{- range dig "spec" "template" "spec" "containers" list (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name) }}
{{- $installed := dict "PARAMSERVER_PROTOCOL" "raft" }}
{{- range .env }}{{ $_ := set $installed .name .value }}{{ end }}
{{- $wanted := dict "PARAMSERVER_PROTOCOL" ($.Values.protocol | default "raft") "PARAMSERVER_GROW_TO" ($.Values.growTo | default 12) }}
{{- range $name, $variable := dict "protocol" "PARAMSERVER_PROTOCOL" "growTo" "PARAMSERVER_GROW_TO" }}
{{- $old := get $installed $variable }}
{{- $new := get ($.Values.environment | default dict) $variable | default (get $wanted $variable) | include "paramserver.text" }}
{{- if and $old (ne $old $new) }}
{{- fail (printf "%s is %s, but the cluster was founded with %s=%s, which cannot change; pass that value" $name $new $name $old) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
