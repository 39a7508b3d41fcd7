# Three servers, two workers and a nightly backup. Create the secrets first (docs/operate/deploy.md).
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl delete -f deploy/kubernetes.yaml -l app.kubernetes.io/instance=paramserver
# Without -l, `kubectl delete` also deletes the backups.
# Generated from deploy/helm by `python -m tools.chart write`; make changes there.
# chart: b2ad97869641f67746b43ccd77851670fcee193737aeb54b874937ebb19a28b3
---
# Source: paramserver/templates/disruption.yaml
# A Raft group of three replicas survives the loss of one server, but not of two.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: paramserver
  labels:
    app.kubernetes.io/name: paramserver
    app.kubernetes.io/instance: paramserver
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: paramserver
      app.kubernetes.io/instance: paramserver

---
# Source: paramserver/templates/backup.yaml
# Backups outlive the release. This claim has no labels, so that deleting by label keeps it too.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: paramserver-backups
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: "20Gi"}}
---
# Source: paramserver/templates/service.yaml
# Gives each server pod a DNS name. Servers must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: paramserver
  labels:
    app.kubernetes.io/name: paramserver
    app.kubernetes.io/instance: paramserver
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: paramserver
    app.kubernetes.io/instance: paramserver
  ports:
    - {name: clients, port: 7101}
    - {name: nodes, port: 7102}
    - {name: lanes, port: 7103}
    - {name: metrics, port: 7191}

---
# Source: paramserver/templates/servers.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: paramserver
  labels:
    app.kubernetes.io/name: paramserver
    app.kubernetes.io/instance: paramserver
spec:
  serviceName: paramserver
  replicas: 3
  ordinals: {start: 1}
  # The first start of a cluster needs all servers at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: paramserver
      app.kubernetes.io/instance: paramserver
  template:
    metadata:
      labels:
        app.kubernetes.io/name: paramserver
        app.kubernetes.io/instance: paramserver
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7191"
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: paramserver
                    app.kubernetes.io/instance: paramserver
      containers:
        - name: server
          image: "paramserver:latest"
          imagePullPolicy: IfNotPresent
          args: [server]
          env:
            - name: PARAMSERVER_NODE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: PARAMSERVER_MEMBERS, value: "1=paramserver-1.paramserver:7101,2=paramserver-2.paramserver:7101,3=paramserver-3.paramserver:7101"}
            - {name: PARAMSERVER_SERVERS, value: "paramserver-1.paramserver:7101,paramserver-2.paramserver:7101,paramserver-3.paramserver:7101"}
            - {name: PARAMSERVER_GROW_TO, value: "12"}
            - {name: PARAMSERVER_DATA_DIR, value: /data/node}
            - {name: PARAMSERVER_LISTEN, value: "0.0.0.0:7101"}
            - {name: PARAMSERVER_PEER_LISTEN, value: "0.0.0.0:7102"}
            - {name: PARAMSERVER_LANE_LISTEN, value: "0.0.0.0:7103"}
            - {name: PARAMSERVER_METRICS_LISTEN, value: "0.0.0.0:7191"}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: PARAMSERVER_TLS_CA, value: /certs/ca.crt}
            - {name: PARAMSERVER_TLS_CERT, value: "/certs/$(POD_NAME).paramserver.crt"}
            - {name: PARAMSERVER_TLS_KEY, value: "/certs/$(POD_NAME).paramserver.key"}
            - {name: PARAMSERVER_REQUIRE_TLS, value: "true"}
            # With TLS, this applies only to the metrics port.
            - {name: PARAMSERVER_ALLOW_REMOTE, value: "true"}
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
          lifecycle:
            preStop:
              exec:
                # Waits up to 30 s until the cluster can lose this server. The server then transfers its leadership.
                command: [sh, -c, 'paramserver health --quiet --wait 30 --without "$PARAMSERVER_NODE" || true']
          resources:
            requests:
              cpu: "2"
              memory: 4Gi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - {name: certs, secret: {secretName: paramserver-nodes, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "20Gi"}}

---
# Source: paramserver/templates/job.yaml
# A worker that fails restarts in its pod and reclaims its rank, while the others wait.
# A Job cannot be modified, so its name contains a hash of its specification.
apiVersion: batch/v1
kind: Job
metadata:
  name: paramserver-workers-285fbff2
  labels:
    app.kubernetes.io/name: paramserver-workers
    app.kubernetes.io/instance: paramserver
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 100
  podReplacementPolicy: Failed
  template:
    metadata:
      labels:
        app.kubernetes.io/name: paramserver-workers
        app.kubernetes.io/instance: paramserver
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
          image: "paramserver:latest"
          imagePullPolicy: IfNotPresent
          command:
            - "paramserver"
            - "worker"
            - "--steps"
            - "$(STEPS)"
          env:
            - {name: STEPS, value: "500"}
            - {name: PARAMSERVER_SERVERS, value: "paramserver-1.paramserver:7101,paramserver-2.paramserver:7101,paramserver-3.paramserver:7101"}
            - {name: PARAMSERVER_RANKS, value: "2"}
            - name: PARAMSERVER_RANK
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
            - {name: RANK, value: "$(PARAMSERVER_RANK)"}
            - {name: WORLD_SIZE, value: "$(PARAMSERVER_RANKS)"}
            - {name: LOCAL_RANK, value: "0"}
            - {name: LOCAL_WORLD_SIZE, value: "1"}
            - {name: PARAMSERVER_TLS_CA, value: /certs/ca.crt}
            - {name: PARAMSERVER_TLS_CERT, value: /certs/client.crt}
            - {name: PARAMSERVER_TLS_KEY, value: /certs/client.key}
            - {name: PARAMSERVER_SESSION, value: /state/session}
            - {name: XDG_STATE_HOME, value: /state}
          resources:
            {}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: shm, mountPath: /dev/shm}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - {name: state, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
        - {name: certs, secret: {secretName: paramserver-clients, defaultMode: 0440}}

---
# Source: paramserver/templates/backup.yaml
# Writes one directory per day and keeps `keepDays` days. The next pod resumes an interrupted backup.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: paramserver-backup
  labels:
    app.kubernetes.io/name: paramserver-backup
    app.kubernetes.io/instance: paramserver
spec:
  schedule: "30 2 * * *"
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
              image: "paramserver:latest"
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -c
                - >-
                  paramserver backup create /backups/$(date +%F) &&
                  find /backups -maxdepth 1 -name '20*' -mtime +7 -exec rm -r {} +
              env:
                - {name: PARAMSERVER_SERVERS, value: "paramserver-1.paramserver:7101,paramserver-2.paramserver:7101,paramserver-3.paramserver:7101"}
                - {name: PARAMSERVER_TLS_CA, value: /certs/ca.crt}
                - {name: PARAMSERVER_TLS_CERT, value: /certs/client.crt}
                - {name: PARAMSERVER_TLS_KEY, value: /certs/client.key}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: certs, mountPath: /certs, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: paramserver-backups}}
            - {name: certs, secret: {secretName: paramserver-clients, defaultMode: 0440}}
