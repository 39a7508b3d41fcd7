# Three replicas survive the loss of one server. With five, another server may fail during an eviction.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "paramserver.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "paramserver.labels" . | nindent 6 }}
