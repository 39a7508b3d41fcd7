"""Implements a data group, which is a Raft group that stores blocks of model weights.

The package contains the group's replicated state machine and the logic of its leader. A shard is the set of one model's
blocks in one group. A gradient passes through these modules, in this order:

    streams.py       queues the frames that one worker (rank) sends
    leader.py        accepts streams while this replica leads
    aggregation.py   accepts, delays or rejects each frame (async_pushes.py for asynchronous models)
    open_sum.py      adds the ranks' gradients on the sum thread
    commands.py      encodes the sum as a log entry
    machine.py       applies committed entries on every replica
    state.py         holds the weights and runs the optimizer
    responses.py     sends the result to the ranks

`reads.py` serves pulls, `initialization.py` accepts initial values, and `snapshots.py` saves the state.
`divergence.py`, `digests.py` and `scrubbing.py` detect corrupt replicas. The package `tables` adds embedding tables.
"""
