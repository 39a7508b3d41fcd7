{{- if .Values.backup.enabled }}
{{- if not .Values.backup.existingClaim }}
# Backups outlive the release. This claim has no labels, so that deleting by label keeps it too.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backups
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ include "paramserver.text" .Values.backup.size | quote }}}}
---
{{- end }}
# Writes one directory per day and keeps `keepDays` days. The next pod resumes an interrupted backup.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels:
    app.kubernetes.io/name: paramserver-backup
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 6
      template:
        spec:
          restartPolicy: OnFailure
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            fsGroup: 10001
          containers:
            - name: backup
              image: {{ include "paramserver.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command:
                - sh
                - -c
                - >-
                  paramserver backup create /backups/$(date +%F){{ if .Values.backup.allowPartial }} --allow-partial{{ end }} &&
                  find /backups -maxdepth 1 -type d -name '20??-??-??' -mtime +{{ int .Values.backup.keepDays }} -exec rm -r {} +
              env:
                - {name: PARAMSERVER_SERVERS, value: "{{ include "paramserver.servers" . }}"}
                {{- if .Values.tls.clients }}
                - {name: PARAMSERVER_TLS_CA, value: /certs/ca.crt}
                - {name: PARAMSERVER_TLS_CERT, value: /certs/client.crt}
                - {name: PARAMSERVER_TLS_KEY, value: /certs/client.key}
                {{- end }}
                {{- with .Values.backup.accessToken }}
                - {name: PARAMSERVER_ACCESS_TOKEN, valueFrom: {secretKeyRef: {name: {{ . }}, key: token}}}
                {{- end }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                {{- if .Values.tls.clients }}
                - {name: certs, mountPath: /certs, readOnly: true}
                {{- end }}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ .Values.backup.existingClaim | default (printf "%s-backups" .Release.Name) }}}}
            {{- if .Values.tls.clients }}
            - {name: certs, secret: {secretName: {{ .Values.tls.clients }}, defaultMode: 0440}}
            {{- end }}
{{- end }}
