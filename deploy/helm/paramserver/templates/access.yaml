{{- if ne (toString .Values.readOwnPod) "false" }}
# Lets a stopping server read its own pod, to tell a rollout, which can wait, from a node's shutdown, which cannot.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "paramserver.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
    resourceNames:
      {{- range $at := until (int .Values.replicas) }}
      - {{ $.Release.Name }}-{{ add1 $at }}
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "paramserver.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}}
# The pods keep the default account, which may hold the namespace's image pull secrets.
subjects:
  - {kind: ServiceAccount, name: default}
{{- end }}
