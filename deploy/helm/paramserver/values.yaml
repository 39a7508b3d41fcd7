image:
  repository: paramserver
  tag: latest
  pullPolicy: IfNotPresent

# Servers that the cluster begins with: for good. Others join later with `paramserver node add`.
replicas: 3

# Secrets with what `paramserver certs create` makes: for servers and, without the nodes' files, for workers
# (docs/operate/deploy.md). Empty: plain text, and whoever reaches a port can change everything.
tls:
  nodes: paramserver-nodes
  clients: paramserver-clients

storage:
  size: 20Gi
  # Empty: the default class. It should be a disk of the machine, or as fast: every update waits for it.
  className: ""

resources:
  requests: {cpu: "2", memory: 4Gi}

# Any other flag of `paramserver server` by its variable, such as PARAMSERVER_DURABILITY.
environment: {}

# Workers of one training run, as an indexed Job. The image must have what the command needs.
job:
  enabled: false
  workers: 2
  # The command finds it in the variable STEPS.
  steps: 500
  command: [paramserver, worker, --steps, "$(STEPS)"]
  # A secret whose key `token` is a worker's access token. Empty: the cluster has none.
  accessToken: ""
  resources: {}

# Everything in the cluster, each night, to a volume of its own (docs/operate/backup.md).
backup:
  enabled: false
  schedule: "30 2 * * *"
  keepDays: 7
  size: 20Gi
  className: ""
  # A secret whose key `token` is an admin's access token. Empty: the cluster has none.
  accessToken: ""
