"""Turns a plan and a seed into stages, each with an ordered list of faults and their random parameters.

The same plan and seed always give the same faults in the same order.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from paramserver.lab.chaos.faults import all_kinds
from paramserver.lab.chaos.kinds import Kind, Need
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.scene import Draw


@dataclass(frozen=True, slots=True)
class Planned:
    kind: Kind
    repetition: int
    draw: Draw
    hold_s: float
    rest_s: float


@dataclass(frozen=True, slots=True)
class StagePlan:
    """The requirements of one stage's cluster, and the faults to inject into it, in order."""

    name: str
    needs: frozenset[Need]
    faults: tuple[Planned, ...]


def on_hosts(plan: FaultPlan) -> set[str]:
    """Return the plan's kinds of faults that run on network namespaces, if namespaces are available.

    The result is empty if the plan runs all kinds on one cluster, or limits the disks. Such a cluster must use
    loopback addresses, because servers allow `--fault-injection` only on loopback.
    """
    kinds = all_kinds()
    loopback = plan.together or plan.links or plan.limits_disks
    return {entry.kind for entry in plan.faults if kinds[entry.kind].on_hosts and not loopback}


def drawn(plan: FaultPlan, seed: int, *, hosts: bool = False) -> tuple[StagePlan, ...]:
    """Return the stages of a plan, starting with those that have the fewest requirements.

    Kinds that cannot be run are left out. `hosts` tells whether network namespaces are available. A plan without
    faults has one stage, which only measures the step times.
    """
    if not plan.faults:
        return (StagePlan(_name(frozenset()), frozenset(), ()),)
    kinds = all_kinds()
    stages: dict[frozenset[Need], list[Planned]] = {}
    everything = frozenset(need for entry in plan.faults for need in kinds[entry.kind].needs)
    for entry in plan.faults:
        kind = kinds[entry.kind]
        if kind.why_not:
            continue
        needs = everything if plan.together else kind.needs
        if plan.limits_disks:
            needs |= {Need.SEAMS}
        if plan.links is not None:
            needs = (needs | {Need.LINKS}) if plan.links or Need.LINKS in kind.needs else needs
        if hosts and kind.name in on_hosts(plan):
            needs = frozenset({Need.HOSTS})
        for repetition in range(entry.repetitions):
            # Each fault has its own generator, so the other faults in the plan do not affect its parameters.
            chance = random.Random(f"{seed}/{kind.name}/{repetition}")
            values = {
                name: round(chance.uniform(*entry.ranges.get(name, usual)), 4) for name, usual in kind.ranges.items()
            }
            draw = Draw(chance.getrandbits(32), values)
            rest_s = round(chance.uniform(*plan.rest_s), 4)
            stages.setdefault(needs, []).append(Planned(kind, repetition, draw, values["hold_s"], rest_s))
    found = []
    for needs in sorted(stages, key=lambda some: (len(some), sorted(some))):
        random.Random(f"{seed}/order/{sorted(needs)}").shuffle(stages[needs])
        found.append(StagePlan(_name(needs), needs, tuple(stages[needs])))
    return tuple(found)


def skipped(plan: FaultPlan) -> dict[str, str]:
    kinds = all_kinds()
    return {entry.kind: why for entry in plan.faults if (why := kinds[entry.kind].why_not)}


def _name(needs: frozenset[Need]) -> str:
    names = {Need.HOSTS: "namespaces", Need.LINKS: "network", Need.SEAMS: "disks"}
    return " and ".join(names[need] for need in sorted(needs)) or "processes"
