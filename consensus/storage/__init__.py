"""Store a node's write-ahead log, snapshots and identity in its data directory.

The modules, in reading order:

* `interface` defines what the runtime calls, and the `FileSystem` through which storage reaches the disk.
* `wal` is the write-ahead log, which all groups of the node share. `options` configures it.
* `snapshots` reads and writes snapshot files.
* `identity` records which node the directory belongs to.
* `clean_shutdown` detects whether the machine crashed before acknowledged entries were synced.
* `inspection` and `accept_loss` implement the operator's offline tools.
* `filesystem`, `direct` and `memory` implement `FileSystem`, and `patience` and `small_files` build on it.
* `errors` defines the exceptions.

A label such as `W2 tail-or-damage` refers to docs/invariants.md. A label such as `bug: sync_retried` names a mutation
in tests/mutations, which breaks the rule on purpose to check that the tests notice.
"""
