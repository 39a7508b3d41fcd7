"""Run the replicas of one node by connecting their consensus cores to the disk, the network and the clock.

A *core* is the pure Raft or Paxos state machine of one replica. A group's *owner* is the server code that proposes its
commands and supplies its state machine. An *input* is the handling of one event, such as a message or a tick.
Everything runs on the event loop thread, except for disk I/O and applying large entries.

The modules, in reading order:

* `interface` defines the protocols and the outcomes of requests, and `options` defines the limits.
* `node` manages all groups of a node. It uses `event_scope`, `heartbeats` and `services`. `disk` watches the disk, and
  `disk_share` divides the disk's time.
* `group` drives one replica, and `machine` applies its entries. `recovered_bytes` measures a recovery's progress.
* `snapshots` writes, sends and receives snapshots.
* `policies` decides on pacing, disk space and leadership.
* `threads` provides the log writer and the worker threads.

A label such as `C5 quiescence` refers to docs/invariants.md. A label such as `bug: sync_retried` names a mutation in
tests/mutations, which breaks the rule on purpose to check that the tests notice.
"""

from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.group.status import GroupStatus
from paramserver.consensus.runtime.node import NodeRuntime
from paramserver.consensus.runtime.options import RuntimeOptions

__all__ = ["GroupHandle", "GroupStatus", "NodeRuntime", "RuntimeOptions"]
