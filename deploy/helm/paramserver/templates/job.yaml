{{- if .Values.job.enabled }}
{{- $spec := include "paramserver.job" . }}
# A worker that fails restarts in its pod and reclaims its rank, while the others wait.
# A Job cannot be modified, so its name contains a hash of its specification.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-workers-{{ sha256sum $spec | trunc 8 }}
  labels:
    app.kubernetes.io/name: paramserver-workers
    app.kubernetes.io/instance: {{ .Release.Name }}
spec: {{- $spec }}
{{- end }}

{{- define "paramserver.job" }}
  completionMode: Indexed
  completions: {{ .Values.job.workers }}
  parallelism: {{ .Values.job.workers }}
  backoffLimit: 100
  podReplacementPolicy: Failed
  template:
    metadata:
      labels:
        app.kubernetes.io/name: paramserver-workers
        app.kubernetes.io/instance: {{ .Release.Name }}
    spec:
      restartPolicy: OnFailure
      # As process 1, a worker would ignore SIGTERM, and keep its rank from its replacement until it is killed.
      shareProcessNamespace: true
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
      containers:
        - name: worker
          image: {{ include "paramserver.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            {{- range .Values.job.command }}
            - {{ include "paramserver.text" . | quote }}
            {{- end }}
          env:
            - {name: STEPS, value: "{{ int .Values.job.steps }}"}
            - {name: PARAMSERVER_SERVERS, value: "{{ include "paramserver.servers" . }}"}
            - {name: PARAMSERVER_RANKS, value: "{{ .Values.job.workers }}"}
            - name: PARAMSERVER_RANK
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
            - {name: RANK, value: "$(PARAMSERVER_RANK)"}
            - {name: WORLD_SIZE, value: "$(PARAMSERVER_RANKS)"}
            - {name: LOCAL_RANK, value: "0"}
            - {name: LOCAL_WORLD_SIZE, value: "1"}
            {{- if .Values.tls.clients }}
            - {name: PARAMSERVER_TLS_CA, value: /certs/ca.crt}
            - {name: PARAMSERVER_TLS_CERT, value: /certs/client.crt}
            - {name: PARAMSERVER_TLS_KEY, value: /certs/client.key}
            {{- end }}
            {{- with .Values.job.accessToken }}
            - {name: PARAMSERVER_ACCESS_TOKEN, valueFrom: {secretKeyRef: {name: {{ . }}, key: token}}}
            {{- end }}
            - {name: PARAMSERVER_SESSION, value: /state/session}
            - {name: XDG_STATE_HOME, value: /state}
          resources: {{- toYaml .Values.job.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: shm, mountPath: /dev/shm}
            {{- if .Values.tls.clients }}
            - {name: certs, mountPath: /certs, readOnly: true}
            {{- end }}
      volumes:
        - {name: state, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
        {{- if .Values.tls.clients }}
        - {name: certs, secret: {secretName: {{ .Values.tls.clients }}, defaultMode: 0440}}
        {{- end }}
{{- end }}
