{{- if .Values.job.enabled }}
# A worker that dies is started again in its pod and takes its rank back; the others wait for it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-workers
  labels:
    app.kubernetes.io/name: paramserver-workers
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  completionMode: Indexed
  completions: {{ .Values.job.workers }}
  parallelism: {{ .Values.job.workers }}
  backoffLimit: 100
  template:
    metadata:
      labels:
        app.kubernetes.io/name: paramserver-workers
        app.kubernetes.io/instance: {{ .Release.Name }}
    spec:
      restartPolicy: OnFailure
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
      containers:
        - name: worker
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: {{- toYaml .Values.job.command | nindent 12 }}
          env:
            - {name: STEPS, value: "{{ int .Values.job.steps }}"}
            - {name: PARAMSERVER_SERVERS, value: "{{ include "paramserver.servers" . }}"}
            - {name: PARAMSERVER_RANKS, value: "{{ .Values.job.workers }}"}
            - name: PARAMSERVER_RANK
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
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
            {{- if .Values.tls.clients }}
            - {name: certs, mountPath: /certs, readOnly: true}
            {{- end }}
      volumes:
        - {name: state, emptyDir: {}}
        {{- if .Values.tls.clients }}
        - {name: certs, secret: {secretName: {{ .Values.tls.clients }}, defaultMode: 0440}}
        {{- end }}
{{- end }}
