"""What is to be done to which cluster: the values of a plan, whose form in a file is `plan_file.py`'s. Must not know:
clusters, kinds of faults.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

VERSION = 1
Range = tuple[float, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """`ranges`: narrower than the kind's own."""

    kind: str
    repetitions: int = 1
    ranges: Mapping[str, Range] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultPlan:
    """`baseline_s`: load at the beginning of each stage, before the first fault. `digits_ranks`: workers of the digits.
    Paces in ms: of the digits, of counting, of reads, of reads at each node. `links`: network faults' proxies in every
    stage (None: where they are needed)."""

    name: str = "plan"
    nodes: int = 3
    margin: int = 10
    rest_s: Range = (0.6, 1.2)
    baseline_s: float = 3.0
    digits_ranks: int = 2
    digits_pace_ms: float = 0.0
    counting_pace_ms: float = 100.0
    reads_pace_ms: float = 100.0
    node_reads_pace_ms: float = 250.0
    links: bool | None = None
    hang_s: float = 15.0
    """Without a step of every worker for so long, though a majority is well: a hang."""
    together: bool = False
    """All kinds on one cluster, mixed; else those that need more of a cluster than others run on one of their own."""
    faults: tuple[Entry, ...] = ()

    def as_file(self) -> dict[str, Any]:
        """As a plan file has it."""
        plain = {name: list(value) if isinstance(value, tuple) else value for name, value in asdict(self).items()}
        plain["faults"] = [
            {"kind": one.kind, "repetitions": one.repetitions, **{key: list(own) for key, own in one.ranges.items()}}
            for one in self.faults
        ]
        return {"version": VERSION, **{name: value for name, value in plain.items() if value is not None}}
