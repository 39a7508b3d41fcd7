# Gives each server pod a DNS name. Servers must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "paramserver.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "paramserver.labels" . | nindent 4 }}
  ports:
    - {name: clients, port: 7101}
    - {name: nodes, port: 7102}
    - {name: lanes, port: 7103}
    - {name: metrics, port: 7191}
{{- if include "paramserver.stable" . }}
{{- range $at := until (int .Values.replicas) }}
---
# Keeps its IP address when the pod is replaced, so recovery does not wait for DNS caches to expire.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ add1 $at }}
  labels: {{- include "paramserver.labels" $ | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ add1 $at }}
  ports:
    - {name: clients, port: 7101}
    - {name: nodes, port: 7102}
    - {name: lanes, port: 7103}
{{- end }}
{{- end }}
