"""Generic replication of opaque bytes. This package knows nothing about tensors, the server or the worker.

* `core` implements Raft and Paxos as pure state machines.
* `storage` keeps logs and snapshots on disk.
* `transport` carries messages between nodes.
* `runtime` runs the replicas of a node on top of the three packages above.
* `simulation` tests them under injected faults.
* `descriptors` reserves file descriptors for the log, snapshots and peers.
"""
