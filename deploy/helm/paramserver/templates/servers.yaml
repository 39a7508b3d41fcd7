{{- include "paramserver.checkReplicas" . -}}
{{- include "paramserver.checkFixedValues" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "paramserver.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  ordinals: {start: 1}
  # The first start of a cluster needs all servers at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "paramserver.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paramserver.labels" . | nindent 8 }}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7191"
    spec:
      enableServiceLinks: false
      # This limits how long the preStop hook may hold up a rollout.
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 3600 | int }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- include "paramserver.labels" $ | nindent 20 }}
            {{- end }}
      containers:
        - name: server
          image: {{ include "paramserver.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -c
            - | {{- .Files.Get "files/start.sh" | trim | nindent 14 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: POD_ADDRESS, value: "$(POD_NAME).{{ include "paramserver.domain" . }}:7101"}
            - {name: FOUNDERS, value: "{{ include "paramserver.founders" . }}"}
            {{- /* Kubernetes 1.35 copies a node's zone to its pods. Without that label, the variable is empty. */}}
            {{- range $name, $field := dict "PARAMSERVER_MACHINE" "spec.nodeName" "PARAMSERVER_ZONE" "metadata.labels['topology.kubernetes.io/zone']" }}
            {{- if not (hasKey ($.Values.environment | default dict) $name) }}
            - name: {{ $name }}
              valueFrom: {fieldRef: {fieldPath: {{ $field | quote }}}}
            {{- end }}
            {{- end }}
            - name: PARAMSERVER_NODE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: PARAMSERVER_MEMBERS, value: "{{ include "paramserver.members" . }}"}
            - {name: PARAMSERVER_SERVERS, value: "{{ include "paramserver.servers" . }}"}
            {{- if not (hasKey (.Values.environment | default dict) "PARAMSERVER_CLUSTER_NAME") }}
            - {name: PARAMSERVER_CLUSTER_NAME, value: "{{ .Release.Name }}.{{ .Release.Namespace }}"}
            {{- end }}
            - {name: PARAMSERVER_GROW_TO, value: {{ include "paramserver.text" (.Values.growTo | default 12) | quote }}}
            {{- if ne (.Values.protocol | default "raft") "raft" }}
            - {name: PARAMSERVER_PROTOCOL, value: {{ .Values.protocol | quote }}}
            {{- end }}
            {{- with .Values.groupReplicas }}
            - {name: PARAMSERVER_REPLICAS, value: "{{ int . }}"}
            {{- end }}
            {{- if .Values.startClosed }}
            - {name: PARAMSERVER_START_CLOSED, value: "true"}
            {{- end }}
            - {name: PARAMSERVER_DATA_DIR, value: /data/node}
            - {name: PARAMSERVER_LISTEN, value: "0.0.0.0:7101"}
            - {name: PARAMSERVER_PEER_LISTEN, value: "0.0.0.0:7102"}
            - {name: PARAMSERVER_LANE_LISTEN, value: "0.0.0.0:7103"}
            - {name: PARAMSERVER_METRICS_LISTEN, value: "0.0.0.0:7191"}
            {{- if .Values.tls.nodes }}
            - {name: PARAMSERVER_TLS_CA, value: /certs/ca.crt}
            - {name: PARAMSERVER_TLS_CERT, value: "/certs/$(POD_NAME).{{ .Release.Name }}.crt"}
            - {name: PARAMSERVER_TLS_KEY, value: "/certs/$(POD_NAME).{{ .Release.Name }}.key"}
            - {name: PARAMSERVER_REQUIRE_TLS, value: "true"}
            {{- end }}
            # With TLS, this applies only to the metrics port.
            - {name: PARAMSERVER_ALLOW_REMOTE, value: "true"}
            {{- range $name, $value := .Values.environment }}
            - {name: {{ $name | quote }}, value: {{ include "paramserver.text" $value | quote }}}
            {{- end }}
          ports:
            - {name: clients, containerPort: 7101}
            - {name: nodes, containerPort: 7102}
            - {name: lanes, containerPort: 7103}
            - {name: metrics, containerPort: 7191}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- /* With fewer than three servers, every group always needs all of them. */}}
          {{- if ge (int .Values.replicas) 3 }}
          lifecycle:
            preStop:
              exec:
                command:
                  - python
                  - -c
                  - | {{- .Files.Get "files/pre_stop.py" | trim | nindent 20 }}
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if .Values.tls.nodes }}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - {name: certs, secret: {secretName: {{ .Values.tls.nodes }}, defaultMode: 0440}}
            {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ include "paramserver.text" .Values.storage.size | quote }}}}
