"""Implements the parts of sparse embedding tables that workers and servers share.

The modules, in reading order:

- `spec`: describes a table, and divides its keys among the Raft groups.
- `keys`: hashes keys, and computes the initial value of a row.
- `batches`: sums and encodes the row gradients of a step.
- `optimizers`: updates rows.
- `pages`: encodes stored rows for snapshots, checkpoints and readers.

The servers' row storage is in `paramserver/server/shard/machine/tables/`.
"""
