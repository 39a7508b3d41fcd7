"""The catalogue: the cluster's metadata, replicated by one Raft group, the metadata group (group 0).

Every replica of group 0 runs the state machine:

- `state` and `sessions` define its records, and `commands` defines its log entries.
- `machine` applies the commands.
- `snapshots` and `protos` serialize the state.

Only the leader of group 0 runs the rest:

- `leader` handles requests, and `interface` declares the methods that the subpackages call on it.
- `reconciler` forwards decisions to the data groups, which store the models. `slots` limits its commands in flight.

`bootstrap` computes the layout of a new cluster. Each subpackage covers one feature: `models`, `ranks`, `placement`,
`publishing`, `rounds`, `backups`, `locks` and `tokens`. Labels such as "M2 created-everywhere" refer to
docs/invariants.md.
"""
