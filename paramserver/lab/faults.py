"""Injects faults into one server's disk, clock, lanes and interpreter, through its `--fault-injection` socket.

    cluster.faults(2).disk(slow_ms=1000)
    cluster.faults(2).disk(full=True)
    cluster.faults(2).disk(fsync_error=True)
    cluster.faults(2).clock(jump_s=7200)
    cluster.faults(2).stall(2)
    cluster.faults(2).lanes("cut", "to_server")
    cluster.faults(2).heal()

Invariant: a call returns when the fault has begun. A server that is started again has no faults. Must not know: how a
server makes them, plans of faults.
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
    """By the fault that is set now."""


class NodeFaults:
    def __init__(self, node: int, path: str) -> None:
        self._client = LineClient(path, f"the fault injection of server {node}")

    def disk(self, *, slow_ms: float | None = None, full: bool | None = None, fsync_error: bool | None = None) -> None:
        """`slow_ms`: how much longer each write and each sync takes. `full`: whether everything that allocates space
        fails. `fsync_error`: the next sync of a file fails. None: unchanged."""
        wanted = {"slow_ms": slow_ms, "full": full, "sync_errors": None if fsync_error is None else int(fsync_error)}
        self._ask("disk", **{name: value for name, value in wanted.items() if value is not None})

    def clock(self, *, jump_s: float | None = None, drift: float | None = None) -> None:
        """The wall clock jumps by `jump_s`, and from now on gains `drift` seconds each second."""
        wanted = {"jump_s": jump_s, "drift": drift}
        self._ask("clock", **{name: value for name, value in wanted.items() if value is not None})

    def stall(self, seconds: float, *, loop_only: bool = False) -> None:
        """Stop all threads of the interpreter; `loop_only`: only the event loop. This ends after `seconds`, and `heal`
        does not end it earlier."""
        self._ask("stall", seconds=seconds, what="loop" if loop_only else "interpreter")

    def lanes(self, how: str, direction: str, *, bytes_per_s: float | None = None) -> int:
        """For the workers' lanes that are open and have carried a block; returns how many these are. `how`: "cut",
        "dead", or "trickle" at `bytes_per_s`. `direction`: "to_server" or "to_worker"."""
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
