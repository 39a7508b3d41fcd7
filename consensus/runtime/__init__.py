"""Run the replicas of one node by connecting their consensus cores to the disk, the network and the clock.

A *core* is the pure Raft or Paxos state machine of one replica. A group's *owner* is the server code that proposes its
commands and supplies its state machine. An *input* is the handling of one event, such as a message or a tick.
Everything runs on the event loop thread, except for disk I/O and applying entries.

The modules, in reading order:

* `interface` defines the protocols and the outcomes of requests, and `options` defines the limits.
* `node` manages all groups of a node. It uses `event_scope`, `heartbeats`, `preference`, `disk` and `services`.
* `pacing` limits the lag of followers. `disk_budget` and `disk_share` divide the disk's space and time.
* `group` drives one replica. It uses `startup`, `machine`, `proposals`, `requests`, `admin_requests`, `members`,
  `replica_timer`, `outbox`, `entry_loader`, `piggyback` and `status`.
* `snapshots` writes, sends and receives snapshots.
* `threads` provides the log writer and the worker threads. It uses `flush_queue`. `mailbox` and `doorbell` return the
  results to the event loop.

A label such as `C5 quiescence` refers to docs/invariants.md. A label such as `bug: sync_retried` names a mutation in
tests/mutations, which breaks the rule on purpose to check that the tests notice.
"""

from paramserver.consensus.runtime.group import GroupHandle
from paramserver.consensus.runtime.node import NodeRuntime
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.runtime.status import GroupStatus

__all__ = ["GroupHandle", "GroupStatus", "NodeRuntime", "RuntimeOptions"]
