"""Measures one case on paramserver and on other systems, which take turns.

If the systems do not all fit in memory, they run in batches. Every batch includes paramserver, so each ratio compares
systems that ran under the same conditions. The result names each system that could not run, with the reason.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from benchmarks.peers.environment import Unavailable
from benchmarks.peers.processes import SystemFailed
from benchmarks.push_pull import rows
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.ours import OurOptions, Ours
from benchmarks.push_pull.peers.known import PEERS, PLAIN
from benchmarks.push_pull.system import System
from benchmarks.push_pull.trees import available_bytes
from benchmarks.push_pull.turns import Effort, Turns, interleaved
from paramserver.processes.errors import ProcessError

MEMORY_SHARE = 0.75
"""The share of the available memory that one batch of systems may use."""


@dataclass(slots=True)
class Found:
    """The results of a suite. `missing` holds the reason for each skipped system, and `peers` holds versions."""

    rows: list[rows.Row] = field(default_factory=list)
    ratios: dict[str, float] = field(default_factory=dict)
    missing: dict[str, str] = field(default_factory=dict)
    peers: dict[str, str] = field(default_factory=dict)

    def add(self, other: Found) -> None:
        self.rows += other.rows
        self.ratios |= other.ratios
        self.missing |= other.missing
        self.peers |= other.peers

    def add_row(self, row: rows.Row) -> None:
        """Add a row and print it, because a full run takes minutes."""
        print(f"row: {row}", file=sys.stderr, flush=True)
        self.rows.append(row)


SystemFactory = Callable[[], System]


def compare(
    case: Case, options: OurOptions, *, peers: Sequence[str] = (), against_one: bool = False, effort: Effort
) -> Found:
    """Compare paramserver with each peer, and also with a single replica if `against_one` is set."""
    found = Found()
    others: dict[str, tuple[SystemFactory, int]] = {}
    if against_one and options.replicas != 1:
        single = replace(options, replicas=1)
        others["paramserver, one replica"] = (lambda: Ours(case, single), Ours.resident_bytes(case) // 2)
    for name in dict.fromkeys(other for peer in peers for other in (peer, PLAIN.get(peer, peer))):
        kind = PEERS[name]
        if case.codec not in kind.codecs:
            found.missing[f"{name} {case.codec}"] = f"it is measured with {' and '.join(kind.codecs)} only"
        elif case.optimizer not in kind.optimizers:
            found.missing[f"{name} {case.optimizer}"] = f"it is measured with {' and '.join(kind.optimizers)} only"
        else:
            others[name] = ((lambda kind=kind: kind(case)), kind.resident_bytes(case))
    sizes = {name: size for name, (_, size) in others.items()}
    batches = fitting(sizes, Ours.resident_bytes(case), MEMORY_SHARE * available_bytes())
    ours_reported = False
    logged = {} if options.log_codec == "fp32" else {"log_codec": options.log_codec}
    for batch in batches:
        ours, turns = side_by_side(
            lambda: Ours(case, options), {name: others[name][0] for name in batch}, effort, found, case.name
        )
        if ours is None:
            break
        if not ours_reported:
            found.add_row(rows.row(ours, **logged))
            ours_reported = True
        for other in turns:
            found.add_row(rows.row(other))
            if other.system.name in PEERS:
                found.peers |= PEERS[other.system.name].versions()
        found.ratios |= rows.ratios(ours, turns)
    return found


def fitting(sizes: Mapping[str, int], base: int, room: float) -> list[list[str]]:
    """Split the systems, in order, into batches that fit in `room` bytes together with `base` bytes.

    A system that is too large for any batch gets its own.
    """
    batches: list[list[str]] = [[]]
    used = base
    for name, size in sizes.items():
        if batches[-1] and used + size > room:
            batches.append([])
            used = base
        batches[-1].append(name)
        used += size
    return batches


def side_by_side(
    make_ours: SystemFactory, others: Mapping[str, SystemFactory], effort: Effort, found: Found, case_name: str
) -> tuple[Turns | None, list[Turns]]:
    """Run the systems in turns. Return the turns of paramserver (None if it cannot run) and of the other systems.

    A system that fails or is unavailable is added to `found.missing` with the reason.
    """
    systems: list[System] = []
    first: System | None = None
    try:
        for name, make in {"paramserver": make_ours, **others}.items():
            try:
                system = make()
                systems.append(system)
                system.start()
            except Unavailable as reason:
                found.missing[f"{name} {case_name}"] = str(reason)
                if name == "paramserver":
                    return None, []
            except (SystemFailed, ProcessError) as error:
                if name == "paramserver":
                    raise
                found.missing[f"{name} {case_name}"] = str(error)
                systems.remove(system)
                system.close()
            else:
                first = first or system
        turns = interleaved(systems, effort)
    finally:
        for system in systems:
            system.close()
    ours = next(turn for turn in turns if turn.system is first)
    if not ours.turns:
        raise SystemFailed(ours.failure)
    completed = []
    for other in turns:
        if other.failure:
            found.missing[f"{other.system.name} {case_name}"] = other.failure
        if other is not ours and other.turns:
            completed.append(other)
    return ours, completed


def measured(system: System, effort: Effort, **extra: Any) -> rows.Row:
    """Start and measure a single system."""
    with system:
        (turns,) = interleaved([system], effort)
        if not turns.turns:
            raise SystemFailed(turns.failure)
        return rows.row(turns, **extra)
