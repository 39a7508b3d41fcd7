# Gives each server a DNS name. Servers must find each other before they are ready.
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
