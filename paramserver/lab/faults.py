"""Injects faults into one server's disk, clock, data connections (lanes) and interpreter.

    cluster.faults(2).disk(slow_ms=1000)
    cluster.faults(2).disk(full=True)
    cluster.faults(2).disk(fsync_error=True)
    cluster.faults(2).clock(jump_s=7200)
    cluster.faults(2).stall(2)
    cluster.faults(2).lanes("cut", "to_server")
    cluster.faults(2).heal()

Requests go to the server's `--fault-injection` socket. Each call returns when the fault is active, except that a stall
begins just after its call. Restarting the server clears its faults.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from paramserver.lab.lines import LineClient


@dataclass(frozen=True, slots=True)
class FaultState:
    """The faults that are set now, and how often each took effect."""

    slow_ms: float
    full: bool
    sync_errors: int
    jump_s: float
    drift: float
    slowed: int
    refused: int
    failed_syncs: int
    lanes_struck: int
    """The number of lanes that the current lane fault has affected."""


class NodeFaults:
    def __init__(self, node: int, path: str) -> None:
        self._client = LineClient(path, f"the fault injection of server {node}")

    def disk(
        self,
        *,
        slow_ms: float | None = None,
        full: bool | None = None,
        fsync_error: bool | None = None,
        mb_per_s: float | None = None,
    ) -> None:
        """Set the disk faults. An argument of None leaves that fault unchanged.

        `slow_ms` delays each write and each sync. `full` fails every operation that allocates space. `fsync_error`
        fails the next sync of the log, which ends the server, possibly before this call returns. `mb_per_s` limits
        the rate of writes.
        """
        wanted = {"slow_ms": slow_ms, "full": full, "sync_errors": None if fsync_error is None else int(fsync_error)}
        wanted["bytes_per_s"] = None if mb_per_s is None else mb_per_s * 1e6
        changed = {name: value for name, value in wanted.items() if value is not None}
        self._client.ask({"op": "disk", **changed}, may_exit=bool(fsync_error))

    def clock(self, *, jump_s: float | None = None, drift: float | None = None) -> None:
        """Shift the wall clock by `jump_s`, and make it gain `drift` seconds per second from now on."""
        wanted = {"jump_s": jump_s, "drift": drift}
        self._ask("clock", **{name: value for name, value in wanted.items() if value is not None})

    def stall(self, seconds: float, *, loop_only: bool = False) -> None:
        """Stop all Python threads, or only the event loop, for `seconds`. `heal` does not end the stall early."""
        self._ask("stall", seconds=seconds, what="loop" if loop_only else "interpreter")

    def lanes(self, how: str, direction: str, *, bytes_per_s: float | None = None) -> int:
        """Disturb every open worker lane that has carried a block, and return the number of these lanes.

        `how` is "cut", "dead", or "trickle" (at `bytes_per_s`). `direction` is "to_server" or "to_worker".
        """
        rate = {} if bytes_per_s is None else {"bytes_per_s": bytes_per_s}
        return int(self._ask("lanes", how=how, direction=direction, **rate)["chosen"])

    def heal(self) -> None:
        self._ask("heal")

    def state(self) -> FaultState:
        found = self._ask("state")
        counts = found["counts"]
        return FaultState(
            slow_ms=found["slow_ms"],
            full=found["full"],
            sync_errors=found["sync_errors"],
            jump_s=found["jump_s"],
            drift=found["drift"],
            slowed=counts.get("slow", 0),
            refused=counts.get("full", 0),
            failed_syncs=counts.get("sync_errors", 0),
            lanes_struck=found["lanes_struck"],
        )

    def _ask(self, op: str, **what: Any) -> dict[str, Any]:
        return self._client.ask({"op": op, **what})
