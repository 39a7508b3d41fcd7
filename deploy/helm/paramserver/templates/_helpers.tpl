{{- define "paramserver.labels" -}}
app.kubernetes.io/name: paramserver
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- /* A value as text. Helm reads every number in a values file as a float, and would print 268435456 as 2.68435456e+08. */}}
{{- define "paramserver.text" -}}
{{- if and (kindIs "float64" .) (eq (toString .) (toString (float64 (int64 .)))) }}{{ int64 . }}{{ else if not (kindIs "invalid" .) }}{{ . }}{{ end }}
{{- end }}

{{- define "paramserver.image" -}}
{{ printf "%s:%s" .Values.image.repository (include "paramserver.text" .Values.image.tag) | quote }}
{{- end }}

{{- /* "true" if the servers advertise their own Services. An upgrade keeps the names in use. A new installation uses the
Services if its certificates cover their names. `helm template` can look nothing up, so it keeps the names of the pods. */}}
{{- define "paramserver.stable" -}}
{{- $name := printf "%s-1.%s.svc" .Release.Name .Release.Namespace }}
{{- if not (kindIs "invalid" .Values.stableAddresses) }}
{{- if .Values.stableAddresses }}true{{ end }}
{{- else if lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | toJson | contains (printf "1=%s:7101" $name) }}true{{ end }}
{{- else if not (kindIs "invalid" .Values.qualifiedNames) }}
{{- else if not .Values.tls.nodes }}
{{- if lookup "v1" "Service" .Release.Namespace "" }}true{{ end }}
{{- else }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace .Values.tls.nodes }}
{{- $pem := dig "data" (printf "%s-1.%s.crt" .Release.Name .Release.Name) "" $secret | b64dec }}
{{- if regexFind "\n[^-]+" $pem | nospace | b64dec | contains $name }}true{{ end }}
{{- end }}
{{- end }}

{{- /* What follows a pod's name in its address. An upgrade keeps the names that the installed certificates cover. */}}
{{- define "paramserver.domain" -}}
{{- if include "paramserver.stable" . }}{{ .Release.Namespace }}.svc
{{- else }}
{{- $qualified := .Values.qualifiedNames }}
{{- if kindIs "invalid" $qualified }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | toJson }}
{{- $qualified = not (contains (printf "1=%s-1.%s:7101" .Release.Name .Release.Name) $installed) }}
{{- end }}
{{- .Release.Name }}{{ if $qualified }}.{{ .Release.Namespace }}.svc{{ end }}
{{- end }}
{{- end }}

{{- /* The founders' addresses. They do not depend on `replicas`, so resizing restarts no server and no worker. */}}
{{- define "paramserver.servers" -}}
{{- $domain := include "paramserver.domain" . -}}
{{- range $at := until (include "paramserver.founders" . | int) }}{{ if $at }},{{ end }}{{ $.Release.Name }}-{{ add1 $at }}.{{ $domain }}:7101{{ end }}
{{- end }}

{{- define "paramserver.members" -}}
{{- range $at, $address := splitList "," (include "paramserver.servers" .) }}{{ if $at }},{{ end }}{{ add1 $at }}={{ $address }}{{ end }}
{{- end }}
