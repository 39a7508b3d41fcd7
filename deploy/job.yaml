# A complete training job on four pods, each with a launcher, a server and its workers. It needs no other cluster.
# It restarts single workers, as DistributedOptimizer and the plain client allow. For a script with Run, use run.yaml.
#   kubectl create secret generic train --from-literal=secret="$(openssl rand -hex 32)"
#   kubectl apply -f deploy/job.yaml
# A pod that is lost is replaced under the same name, and its server is rebuilt from the others. The job survives the
# loss of one pod at a time. The data is deleted with the pods, so the script must save its result elsewhere.
# Each of --hosts has a Service, which keeps its IP address when the pod is replaced. Recovery therefore does not wait for
# DNS caches to expire. Further pods need no Service: leave --hosts as it is, and pass --nnodes.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Service
    metadata: {name: train-0}
    spec:
      selector: {app.kubernetes.io/name: train, batch.kubernetes.io/job-completion-index: "0"}
      publishNotReadyAddresses: true
      ports: &ports [{name: clients, port: 7101}, {name: nodes, port: 7102}, {name: lanes, port: 7103}]
  - apiVersion: v1
    kind: Service
    metadata: {name: train-1}
    spec:
      selector: {app.kubernetes.io/name: train, batch.kubernetes.io/job-completion-index: "1"}
      publishNotReadyAddresses: true
      ports: *ports
  - apiVersion: v1
    kind: Service
    metadata: {name: train-2}
    spec:
      selector: {app.kubernetes.io/name: train, batch.kubernetes.io/job-completion-index: "2"}
      publishNotReadyAddresses: true
      ports: *ports
  - apiVersion: v1
    kind: Service
    metadata: {name: train-3}
    spec:
      selector: {app.kubernetes.io/name: train, batch.kubernetes.io/job-completion-index: "3"}
      publishNotReadyAddresses: true
      ports: *ports
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: train
spec:
  minAvailable: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed # The launcher takes its node rank from JOB_COMPLETION_INDEX.
  completions: 4
  parallelism: 4
  backoffLimit: 100
  podReplacementPolicy: Failed # A replacement must not start while the old pod still has its name.
  template:
    metadata:
      labels:
        app.kubernetes.io/name: train
    spec:
      restartPolicy: OnFailure
      dnsPolicy: ClusterFirstWithHostNet # The Services then also resolve with hostNetwork: true.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
      affinity:
        podAntiAffinity: # Two servers on one machine would be lost together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: train
      containers:
        - name: launcher
          image: paramserver:latest # Use an image that also has your script.
          command:
            - paramserver
            - launch
            - --workers=1
            - --hosts=train-0,train-1,train-2,train-3
            - --local-servers=/state/run
            - --secret-file=/secret/secret
            - --
            - paramserver # Replace the rest with your command, such as: python train.py
            - worker
            - --steps=500
          env:
            - {name: PARAMSERVER_LISTEN, value: "0.0.0.0:7101"}
            - {name: PARAMSERVER_PEER_LISTEN, value: "0.0.0.0:7102"}
            - {name: PARAMSERVER_LANE_LISTEN, value: "0.0.0.0:7103"}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: shm, mountPath: /dev/shm} # Data loaders and NCCL need more than the default 64 MB.
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - {name: state, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
        - {name: secret, secret: {secretName: train, defaultMode: 0440}}
