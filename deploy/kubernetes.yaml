# Three servers, two workers and a nightly backup. Create the secrets first (docs/operate/deploy.md).
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl delete -f deploy/kubernetes.yaml -l app.kubernetes.io/instance=paramserver
# Without -l, `kubectl delete` also deletes the backups.
# Generated from deploy/helm by `python -m tools.chart write`; make changes there.
# chart: 4ef1e2be10d8029ad64bec105d76604f2c31f86e673a92838028f3eb80f672ce
---
# Source: paramserver/templates/disruption.yaml
# Three replicas survive the loss of one server. With five, another server may fail during an eviction.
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
# Source: paramserver/templates/access.yaml
# Lets a stopping server read its own pod, to tell a rollout, which can wait, from a node's shutdown, which cannot.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: paramserver
  labels:
    app.kubernetes.io/name: paramserver
    app.kubernetes.io/instance: paramserver
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
    resourceNames:
      - paramserver-1
      - paramserver-2
      - paramserver-3
---
# Source: paramserver/templates/access.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: paramserver
  labels:
    app.kubernetes.io/name: paramserver
    app.kubernetes.io/instance: paramserver
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: paramserver}
# The pods keep the default account, which may hold the namespace's image pull secrets.
subjects:
  - {kind: ServiceAccount, name: default}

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
      # This limits how long the preStop hook may hold up a rollout.
      terminationGracePeriodSeconds: 3600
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
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: paramserver
                    app.kubernetes.io/instance: paramserver
      containers:
        - name: server
          image: "paramserver:latest"
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            - |
              # A pod beyond the founders gets its number from the cluster, so the member list never changes.
              if [ "$PARAMSERVER_NODE" -gt "$FOUNDERS" ]; then
                  unset PARAMSERVER_NODE PARAMSERVER_MEMBERS
                  export PARAMSERVER_JOIN_CLUSTER="$PARAMSERVER_SERVERS" PARAMSERVER_JOIN="$POD_ADDRESS"
                  # During an upgrade, the founders may not have the name yet. A new pod gets it from them.
                  [ -e "$PARAMSERVER_DATA_DIR/identity" ] || unset PARAMSERVER_CLUSTER_NAME
              fi
              # The pod's grace period is long for the sake of its hook. The server itself gets 14 s after SIGTERM.
              exec timeout --foreground --kill-after=14 0 paramserver server
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: POD_ADDRESS, value: "$(POD_NAME).paramserver:7101"}
            - {name: FOUNDERS, value: "3"}
            - name: PARAMSERVER_MACHINE
              valueFrom: {fieldRef: {fieldPath: "spec.nodeName"}}
            - name: PARAMSERVER_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: PARAMSERVER_NODE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: PARAMSERVER_MEMBERS, value: "1=paramserver-1.paramserver:7101,2=paramserver-2.paramserver:7101,3=paramserver-3.paramserver:7101"}
            - {name: PARAMSERVER_SERVERS, value: "paramserver-1.paramserver:7101,paramserver-2.paramserver:7101,paramserver-3.paramserver:7101"}
            - {name: PARAMSERVER_CLUSTER_NAME, value: "paramserver.default"}
            - {name: PARAMSERVER_GROW_TO, value: "12"}
            - {name: PARAMSERVER_DATA_DIR, value: /data/node}
            - {name: PARAMSERVER_LISTEN, value: "0.0.0.0:7101"}
            - {name: PARAMSERVER_PEER_LISTEN, value: "0.0.0.0:7102"}
            - {name: PARAMSERVER_LANE_LISTEN, value: "0.0.0.0:7103"}
            - {name: PARAMSERVER_METRICS_LISTEN, value: "0.0.0.0:7191"}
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
                command:
                  - python
                  - -c
                  - |
                    """Delays the stop of a server while a group would halt without it. A rolling update does not check that itself."""

                    import json
                    import math
                    import os
                    import ssl
                    import subprocess
                    import time
                    from http.client import HTTPSConnection
                    from pathlib import Path

                    ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
                    STOP_S = 15
                    UNAVAILABLE_S = 30
                    """How long to wait for a cluster that is unavailable, as it is after `helm uninstall`."""


                    def grace_period_s():
                        """Return the grace period of this pod's deletion, or infinity if it cannot be read.

                        If the pod was not deleted, the kubelet is stopping it, perhaps because the node shuts down. No time is left then.
                        """
                        try:
                            path = f"/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/pods/{os.environ['POD_NAME']}"
                            context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
                            host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
                            connection = HTTPSConnection(host, port, timeout=3, context=context)
                            connection.request("GET", path, headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"})
                            response = connection.getresponse()
                            if response.status == 200:
                                return json.load(response)["metadata"].get("deletionGracePeriodSeconds", 0)
                            return 0 if response.status == 404 else math.inf
                        except (OSError, KeyError, ValueError):
                            return math.inf


                    def own_number():
                        """Return the number in the data directory, which may differ from the pod's index, or None before it has joined."""
                        from paramserver.consensus.storage.filesystem import ReadOnlyFileSystem
                        from paramserver.consensus.storage.identity import read_identity

                        directory = os.environ["PARAMSERVER_DATA_DIR"]
                        return read_identity(ReadOnlyFileSystem(), directory)["node"] if Path(directory, "identity").exists() else None


                    def wait_while_needed(node, began_s):
                        """Read the pod in every round, because the kubelet does not interrupt this hook if the period is shortened."""
                        needed_s, period_s = time.monotonic(), math.inf
                        while time.monotonic() < needed_s + UNAVAILABLE_S:
                            period_s = min(period_s, grace_period_s())
                            if time.monotonic() >= began_s + period_s - STOP_S:
                                return
                            command = ["paramserver", "health", "--json", f"--without={node}"]
                            check = subprocess.run(command, stdout=subprocess.PIPE, check=False)
                            if check.returncode == 0:
                                return
                            if check.stdout and json.loads(check.stdout)["need_node"]:
                                needed_s = time.monotonic()
                            time.sleep(1)


                    start_s = time.monotonic()
                    if grace_period_s() > STOP_S and (number := own_number()):
                        wait_while_needed(number, start_s)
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
                  find /backups -maxdepth 1 -type d -name '20??-??-??' -mtime +7 -exec rm -r {} +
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
