# A Raft group of three replicas survives the loss of one server, but not of two.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "paramserver.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "paramserver.labels" . | nindent 6 }}
