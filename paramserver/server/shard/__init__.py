"""Implements a data group, which is a Raft group that stores blocks of model weights.

A shard is the set of one model's blocks in one group. Each package may import only the packages below it:

    leader/      turns pushes into log entries; its state is volatile, and is dropped when leadership changes
    integrity/   detects corrupt replicas
    reads/       reads the state on any replica
    machine/     the replicated state machine, which only committed entries and snapshots change
"""
