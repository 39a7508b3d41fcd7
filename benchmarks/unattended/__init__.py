"""Replaces every machine of a cluster while a job trains, without an operator.

- `fleet` runs the machines, and `dns` the name server that lists them.
- `job` runs the workers, each of which is a process of `worker`.
- `scenarios` plans the faults, and `redundancy` decides when the cluster has recovered from one.
- `report` summarizes a run.
"""
