"""Checks a training run with faults against a reference run that has the same seed and no faults.

- An update to a block is lost if it was acknowledged, but some replica's final version does not include it.
- An update is duplicated if some replica's version exceeds the number of pushed steps. A duplicate that did not raise
  the version is detected too, because the weights then differ from the reference.
- The runs are bit-identical if all replicas of each block have the same version, digest and bytes in both runs.

A run is invalid unless training was in progress before, during and after each fault. If the data for a check is
missing, the check fails.

An asynchronous run has no reference, because its result depends on timing. Its replicas are compared with each other
instead. In such a run, each rank's push is a separate update.

This module does no I/O, so a test can pass it a corrupted result.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.lab import records
from paramserver.lab.final import FinalState
from paramserver.lab.records import Record

KILL_LEADER = "kill_leader"
KILL_WORKER = "kill_worker"
DIFFERENCES_SHOWN_MAX = 8


@dataclass(frozen=True, slots=True)
class Fault:
    """An injected fault.

    `node` is a server's number or a worker's rank. The process was killed at `at_s` and restarted at `restored_s`.
    `until_s` is the time of the next action on the cluster, or None if there was none.
    """

    kind: str
    node: int
    group: int | None
    at_s: float
    restored_s: float
    until_s: float | None = None


@dataclass(frozen=True, slots=True)
class RunResult:
    """The workers' records and the servers' final state from one run."""

    records: tuple[Record, ...]
    final: FinalState
    faults: tuple[Fault, ...] = ()


@dataclass(frozen=True, slots=True)
class Requirements:
    """The requirements of a run: `steps` per rank, `margin` steps around each fault, and `replicas` per block."""

    steps: int
    margin: int
    accuracy_min: float
    replicas: int
    mode: str = "bsp"


@dataclass(frozen=True, slots=True)
class FaultFigure:
    kind: str
    node: int
    stall_ms: float


@dataclass(frozen=True, slots=True)
class Verdict:
    accuracy: float
    steps: int
    steps_per_s: float
    faults: tuple[FaultFigure, ...]
    lost: int
    duplicated: int
    bit_identical: bool
    problems: tuple[str, ...]
    """The reasons why the run failed or is inconclusive. It is empty if the run passed."""

    @property
    def passed(self) -> bool:
        return not self.problems

    def as_json(self) -> dict[str, Any]:
        """Return exactly the documented JSON keys. A missing value is null."""
        return {
            "accuracy": _finite(self.accuracy, 4),
            "steps": self.steps,
            "steps_per_s": _finite(self.steps_per_s, 1),
            "faults": [
                {"kind": fault.kind, "node": fault.node, "stall_ms": _finite(fault.stall_ms, 1)}
                for fault in self.faults
            ],
            "lost": self.lost,
            "duplicated": self.duplicated,
            "bit_identical": self.bit_identical,
        }


def judge(faulted: RunResult, reference: RunResult | None, requirements: Requirements) -> Verdict:
    differences = compare(faulted.final, (reference or faulted).final, requirements)
    accuracy = _accuracy(faulted.records)
    steps = min((record.last_step + 1 for record in faulted.records), default=0)
    lost, duplicated = (count_lost(faulted), count_duplicated(faulted)) if reference else _miscounted(faulted)
    figures = tuple(
        FaultFigure(fault.kind, fault.node, _stall_ms(faulted, fault, requirements)) for fault in faulted.faults
    )
    problems = [*invalid(faulted, requirements)]
    if steps != requirements.steps:
        problems.append(f"{steps} steps were made, not {requirements.steps}")
    if not accuracy >= requirements.accuracy_min:  # This comparison also fails for NaN.
        problems.append(f"accuracy {accuracy:.2%} is below {requirements.accuracy_min:.0%}")
    if lost:
        problems.append(f"{lost} acknowledged updates are lost")
    if duplicated:
        problems.append(f"{duplicated} updates were applied twice")
    if differences:
        shown = differences[:DIFFERENCES_SHOWN_MAX]
        more = [f"... and {len(differences) - len(shown)} more differences"] if len(differences) > len(shown) else []
        what = "from the run without faults" if reference else "between replicas"
        problems += [f"the final state differs {what}", *shown, *more]
    # Asynchronous workers finish at different versions, so their digests are not compared.
    runs = (faulted, reference) if reference else ()
    digests = {record.end.digest for run in runs for record in run.records if record.end is not None}
    if len(digests) > 1:
        problems.append(f"workers ended with {len(digests)} different model digests")
    return Verdict(
        accuracy=accuracy,
        steps=steps,
        steps_per_s=records.steps_per_s(faulted.records),
        faults=figures,
        lost=lost,
        duplicated=duplicated,
        bit_identical=not differences and len(digests) == bool(reference),
        problems=tuple(problems),
    )


def compare(one: FinalState, other: FinalState, requirements: Requirements) -> list[str]:
    """Return all differences between the replicas of both runs. The list is empty if they are bit-identical."""
    differences = []
    if not one.blocks:
        return ["no replica holds any block"]
    for key in sorted({*one.blocks, *other.blocks}, key=lambda key: (key.group, key.block)):
        copies = [
            (run, node, copy)
            for run, state in (("with faults", one), ("without", other))
            for node, copy in state.blocks.get(key, {}).items()
        ]
        name = f"block {key.block} of group {key.group}"
        for run, state in (("with faults", one), ("without", other)):
            if len(state.blocks.get(key, {})) != requirements.replicas:
                differences.append(
                    f"{name}, run {run}: {len(state.blocks.get(key, {}))} replicas of {requirements.replicas}"
                )
        # Compare with the last copy. It is from the reference run, unless that run lacks the block.
        first = copies[-1][2]
        for run, node, copy in copies:
            if copy.version != first.version:
                differences.append(f"{name} on node {node}, run {run}: version {copy.version}, not {first.version}")
            elif copy.weights != first.weights or not copy.weights:
                differences.append(f"{name} on node {node}, run {run}: {_unequal(copy.weights, first.weights)}")
            elif copy.digest != first.digest:
                differences.append(f"{name} on node {node}, run {run}: digest {copy.digest}, not {first.digest}")
    return differences


def count_lost(run: RunResult) -> int:
    """Count the acknowledged updates that are missing from the final state.

    When a worker completes a step, that step has been acknowledged for every block. Version v of a block contains the
    steps below v, so an acknowledged step of v or higher is lost.
    """
    acknowledged = {step.step for record in run.records for step in record.steps}
    lost = 0
    for copies in run.final.blocks.values():
        version = min((copy.version for copy in copies.values()), default=0)
        lost += sum(1 for step in acknowledged if step >= version)
    return lost if run.final.blocks else len(acknowledged)


def count_duplicated(run: RunResult) -> int:
    pushed = max((record.last_step + 1 for record in run.records), default=0)
    return sum(
        max(0, max((copy.version for copy in copies.values()), default=0) - pushed)
        for copies in run.final.blocks.values()
    )


def _miscounted(run: RunResult) -> tuple[int, int]:
    """Return the numbers of lost and duplicated updates of an asynchronous run. In such a run, a block's version is the
    total number of pushes from all ranks.
    """
    pushed = sum(record.last_step + 1 for record in run.records)
    versions = [[copy.version for copy in copies.values()] for copies in run.final.blocks.values()] or [[0]]
    return sum(max(0, pushed - min(one)) for one in versions), sum(max(0, max(one) - pushed) for one in versions)


def _stall_ms(run: RunResult, fault: Fault, requirements: Requirements) -> float:
    """Return how long a fault stalled training.

    In fully asynchronous (ASP) mode, training continues without a killed worker. For that fault, only the other workers
    are measured.
    """
    if requirements.mode == "asp" and fault.kind == KILL_WORKER:
        others = [record for record in run.records if record.rank != fault.node]
        # If the other workers have already finished, the stall is NaN, and `max` returns 0.
        return max(0.0, records.stall_ms(others, fault.at_s, fault.until_s))
    return records.stall_ms(run.records, fault.at_s, fault.until_s)


def invalid(run: RunResult, requirements: Requirements) -> list[str]:
    """Return the reasons why the run is inconclusive: too few steps before, during or after a fault.

    In ASP mode the steps of any one worker suffice, because a faster worker may finish early.
    """
    problems = []
    of_workers = max if requirements.mode == "asp" else min
    for number, fault in enumerate(run.faults):
        since = run.faults[number - 1].at_s if number else -math.inf
        following = run.faults[number + 1].at_s if number + 1 < len(run.faults) else math.inf
        before = of_workers((records.steps_between(record, since, fault.at_s) for record in run.records), default=0)
        after = of_workers((records.steps_between(record, fault.at_s, following) for record in run.records), default=0)
        name = f"invalid run: {fault.kind} {fault.node}"
        if before < requirements.margin:
            problems.append(f"{name}: {before} steps before it, not {requirements.margin}")
        if after < requirements.margin:
            problems.append(f"{name}: {after} steps after it, not {requirements.margin}")
        if not _load_during(run, fault, requirements):
            problems.append(f"{name}: no load while it lasted")
    return problems


def _load_during(run: RunResult, fault: Fault, requirements: Requirements) -> bool:
    """Return whether training was in progress during the fault.

    For a killed server, steps must have completed while it was down. No synchronous step can complete while a worker is
    down, so for a killed worker it is enough that the other workers completed steps before and after the kill.
    """
    if requirements.mode == "asp":
        until_s = fault.restored_s if fault.kind == KILL_LEADER else math.inf
        return any(records.steps_between(record, fault.at_s, until_s) > 0 for record in run.records)
    if fault.kind == KILL_LEADER:
        return all(records.steps_between(record, fault.at_s, fault.restored_s) > 0 for record in run.records)
    others = [record for record in run.records if record.rank != fault.node]
    return all(
        records.steps_between(record, -math.inf, fault.at_s) > 0
        and records.steps_between(record, fault.at_s, math.inf) > 0
        for record in others
    )


def _accuracy(some: Sequence[Record]) -> float:
    """Return the lowest final accuracy of any worker, or NaN if a worker did not finish."""
    found = [record.end.accuracy if record.end is not None else None for record in some]
    known = [accuracy for accuracy in found if accuracy is not None]
    return min(known) if found and len(known) == len(found) else math.nan


def _unequal(one: bytes, other: bytes) -> str:
    if len(one) != len(other):
        return f"{len(one)} bytes, not {len(other)}"
    count = sum(1 for at in range(0, len(one), 4) if one[at : at + 4] != other[at : at + 4])
    return f"{count} of {len(one) // 4} weights differ" if one else "no weights were served"


def _finite(value: float, digits: int) -> float | None:
    return round(value, digits) if math.isfinite(value) else None
