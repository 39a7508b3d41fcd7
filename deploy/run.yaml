# A DDP or FSDP2 job with Run on four pods, each with a launcher, a server and its workers. It needs no other cluster.
#   kubectl create secret generic train --from-literal=secret="$(openssl rand -hex 32)"
#   kubectl apply -f deploy/run.yaml
# When a pod is evicted, all workers store their step, and continue once the pod is replaced. All data is on a shared
# volume, so the run also survives the loss of all pods. `kubectl delete -f` deletes that volume too.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: train
spec:
  accessModes: [ReadWriteMany] # Set storageClassName if the default class is not a shared file system.
  resources:
    requests:
      storage: 100Gi # Allow for six versions of the model and its optimizer state.
---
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
      terminationGracePeriodSeconds: 330 # The launcher's --grace, and time for the server to stop.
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
          image: train:latest # Use an image with paramserver, PyTorch and your script.
          command:
            - paramserver
            - launch
            - --restart-together
            - --workers=auto
            - --max-restarts=20
            - --grace=300 # The time that the workers have to store their step.
            - --hosts=train-0,train-1,train-2,train-3
            - --local-servers=/state/servers
            - --secret-file=/secret/secret
            - --
            - python
            - train.py
          env:
            - {name: PARAMSERVER_STORAGE, value: /state/runs}
            - {name: PARAMSERVER_LISTEN, value: "0.0.0.0:7101"}
            - {name: PARAMSERVER_PEER_LISTEN, value: "0.0.0.0:7102"}
            - {name: PARAMSERVER_LANE_LISTEN, value: "0.0.0.0:7103"}
          resources:
            limits: {nvidia.com/gpu: 8}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: shm, mountPath: /dev/shm} # Data loaders and NCCL need more than the default 64 MB.
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - {name: state, persistentVolumeClaim: {claimName: train}}
        - {name: shm, emptyDir: {medium: Memory}}
        - {name: secret, secret: {secretName: train, defaultMode: 0440}}
