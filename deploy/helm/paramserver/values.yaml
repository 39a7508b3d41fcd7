image:
  repository: paramserver
  # Quote a tag such as "1.10", which YAML would otherwise read as the number 1.1.
  tag: latest
  pullPolicy: IfNotPresent

# The number of servers. An upgrade can raise it, and later lower it to the initial number (see docs/operate/deploy.md).
replicas: 3

# The initial number of servers, which never changes. Unset: `helm upgrade` keeps it, and anything else uses `replicas`.
# Always set it for `helm template` and Argo CD, and for `helm install` on the volumes of an earlier release.
founders:

# The replicas of each group: 3 survive the loss of one server, and 5 survive the loss of two. Unset means 3.
# The cluster records the first value that it gets. After that, change it with `paramserver cluster replicas`.
groupReplicas:

# How long a deleted pod may keep serving while a group needs its server. Keep it above the time to rebuild a server, and
# well below the terminationGracePeriod of a Karpenter node pool, or Karpenter bypasses the disruption budget.
terminationGracePeriodSeconds: 3600

# true: a Role lets the namespace's default service account read the servers' pods. A server then stops immediately
# when its node shuts down. false: it cannot tell that from a rollout, and waits while a group needs it.
readOwnPod: true

# A new cluster gets enough data groups to grow to this many servers. An existing cluster keeps its groups.
growTo: 12

# The consensus protocol, raft or paxos. It cannot change after the installation.
protocol: raft

# true: workers wait until `paramserver backup restore` or `paramserver cluster open`. This affects only a new cluster, or
# one that has lost all its volumes, so you can keep it set (see docs/operate/backup.md).
startClosed: false

# true: each server has its own Service, RELEASE-N.NAMESPACE.svc, so recovery does not wait for DNS caches.
# false: servers advertise the names of their pods, in the form that `qualifiedNames` selects.
# Unset: `helm upgrade` keeps the names in use. A new installation uses the Services if its certificates cover them and
# `qualifiedNames` is unset too.
stableAddresses:

# Applies only without stable addresses.
# true: servers advertise RELEASE-N.RELEASE.NAMESPACE.svc, which clients in every namespace can resolve.
# false: they advertise RELEASE-N.RELEASE, which resolves only in their own namespace.
# Unset: true for a new installation; `helm upgrade` keeps the names in use. The certificates must cover the names.
qualifiedNames:

# The secrets with the certificates of servers and of clients (see docs/operate/deploy.md).
# If both are empty, TLS is off, and anyone who can reach a port can read and change every model.
tls:
  nodes: paramserver-nodes
  clients: paramserver-clients

# The volume of each server. Kubernetes does not allow an upgrade to change these values.
storage:
  size: 20Gi
  # Empty selects the default storage class. Prefer a local disk, because every update waits for a write.
  className: ""

resources:
  requests: {cpu: "2", memory: 4Gi}

# Further flags of `paramserver server` as environment variables, such as PARAMSERVER_DURABILITY: replicated.
environment: {}

# The workers of one training run, as an indexed Job. An upgrade that changes the Job replaces it.
job:
  enabled: false
  workers: 2
  # Passed to the command as the environment variable STEPS.
  steps: 500
  # The image must contain this command and its dependencies.
  command: [paramserver, worker, --steps, "$(STEPS)"]
  # A secret with a worker's access token under the key `token`. Leave it empty if the cluster has no tokens.
  accessToken: ""
  resources: {}

# A nightly backup of the entire cluster (see docs/operate/backup.md). `helm uninstall` keeps the backup volume.
backup:
  enabled: false
  schedule: "30 2 * * *"
  keepDays: 7
  # The backup pod cannot read the files of a Run with `storage=`, and then fails. true accepts a backup without them.
  allowPartial: false
  # An existing PersistentVolumeClaim to use. If this is empty, the chart creates one with `size` and `className`.
  existingClaim: ""
  size: 20Gi
  className: ""
  # A secret with an admin's access token under the key `token`. Leave it empty if the cluster has no tokens.
  accessToken: ""
