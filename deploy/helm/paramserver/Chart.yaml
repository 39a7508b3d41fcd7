apiVersion: v2
name: paramserver
description: A fault-tolerant parameter server cluster, with optional training workers and nightly backups
type: application
version: 0.13.0
appVersion: 0.13.0
# Each server reads its node number from the pod index label, which Kubernetes 1.28 introduced.
kubeVersion: ">=1.28.0-0"
