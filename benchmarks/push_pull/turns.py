"""Runs several systems in turns, and measures the throughput and CPU time of each turn.

In each round, every system gets one turn. The other systems are paused with SIGSTOP, so any background work that they
have left runs in their own next turn.

Throughput excludes the first step of a turn, in which the system wakes up. It is the sum of each rank's bytes per
second. CPU time covers all of the system's processes.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from benchmarks.peers.processes import SystemFailed
from benchmarks.push_pull import pacing
from benchmarks.push_pull.system import FIRST_STEP_TIMEOUT_S, System
from benchmarks.push_pull.trees import machine_busy_s, peak_bytes
from paramserver.lab.usage import cpu_s as cpu_s_of
from paramserver.processes.patience import Patience

WARM_UP_MB = 1280
"""The MB that each rank pushes before the measurement. By then, allocators are warm and log segments are recycled."""
WARM_UP_STEPS_MIN = 5
STEPS_MIN = 3
STEPS_MAX = 2000
QUIET_WINDOW_S = 0.2
QUIET_SHARE = 0.1
"""A system counts as idle once it uses less than this share of a core."""
SETTLE_S = 0.6
"""The longest wait for a system to become idle."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Effort:
    """The length of a measurement. Each system gets `rounds` turns of about `seconds` each."""

    rounds: int = 5
    seconds: float = 3.0
    warm_up_mb: int = WARM_UP_MB
    settle_s: float = SETTLE_S
    steps_min: int = STEPS_MIN
    """The fewest steps of a turn, including the first, which is not timed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """The measurements of one turn.

    `lengths_ms` holds the duration of every step of every rank. `elsewhere` is the number of cores that all other
    processes on the machine used during the turn.
    """

    steps: int
    mb_per_s: float
    lengths_ms: list[float]
    cpu_s_per_gb: float
    server_cpu_s_per_gb: list[float]
    """One value per server."""
    server_peak_bytes: int
    """The most memory that a server has held so far."""
    elsewhere: float


@dataclass(slots=True)
class Turns:
    """All turns of one system, and the error message if it failed."""

    system: System
    turns: list[Turn] = field(default_factory=list)
    failure: str = ""

    @property
    def rates(self) -> list[float]:
        return [turn.mb_per_s for turn in self.turns]


def warm_up(system: System, megabytes: int = WARM_UP_MB, settle_s: float = SETTLE_S) -> float:
    """Warm up the system, and return its median step time in seconds."""
    system.step(1, FIRST_STEP_TIMEOUT_S)
    first, count = system.step(max(WARM_UP_STEPS_MIN, megabytes // system.case.model_mb), FIRST_STEP_TIMEOUT_S)
    second_half = [pacing.read(record, first + count // 2, count - count // 2) for record in system.records]
    settle(system, settle_s)
    return statistics.median(step.end_s - step.begin_s for steps in second_half for step in steps)


def take_turn(
    system: System, seconds: float, step_s: float, settle_s: float = SETTLE_S, steps_min: int = STEPS_MIN
) -> Turn:
    steps = 1 + min(STEPS_MAX, max(steps_min - 1, round(seconds / max(step_s, 1e-6))))
    pids = system.server_pids()
    servers_s = [cpu_s_of([pid]) for pid in pids]
    cpu_s, busy_s, began_s = system.tree.cpu_s(), machine_busy_s(), time.monotonic()
    first, count = system.step(steps, max(FIRST_STEP_TIMEOUT_S, 20 * seconds))
    settle(system, settle_s)
    wall_s = time.monotonic() - began_s
    cpu_s, busy_s = system.tree.cpu_s() - cpu_s, machine_busy_s() - busy_s
    case = system.case
    share, moved_gb = case.step_bytes / system.recorders, count * case.step_bytes / 1e9
    rate, lengths = 0.0, []
    for record in system.records:
        first_step, *rest = pacing.read(record, first, count)
        rate += share * len(rest) / (rest[-1].end_s - first_step.end_s)
        lengths += [(entry.end_s - entry.begin_s) * 1000 for entry in rest]
    return Turn(
        steps=count - 1,
        mb_per_s=rate / 1e6,
        lengths_ms=lengths,
        cpu_s_per_gb=cpu_s / moved_gb,
        server_cpu_s_per_gb=[
            (cpu_s_of([pid]) - before) / moved_gb for pid, before in zip(pids, servers_s, strict=True)
        ],
        server_peak_bytes=max(map(peak_bytes, pids), default=0),
        elsewhere=max(0.0, busy_s - cpu_s) / wall_s,
    )


def settle(system: System, timeout_s: float) -> None:
    """Wait until the system is nearly idle, or until the timeout."""
    patience = Patience(timeout_s)
    while not patience.over:
        cpu_s, began_s = system.tree.cpu_s(), time.monotonic()
        time.sleep(QUIET_WINDOW_S)  # This is the measurement interval.
        if system.tree.cpu_s() - cpu_s <= QUIET_SHARE * (time.monotonic() - began_s):
            return


def interleaved(systems: Sequence[System], effort: Effort) -> list[Turns]:
    """Give each running system one turn per round, and leave all of them paused.

    The order rotates between rounds. A system that fails gets no more turns, and its `failure` holds the error.
    """
    result = [Turns(system) for system in systems]
    step_s: dict[int, float] = {}
    for entry in result:
        with resumed(entry):
            step_s[id(entry)] = warm_up(entry.system, effort.warm_up_mb, effort.settle_s)
    for number in range(effort.rounds):
        at = number % len(result)
        for entry in (*result[at:], *result[:at]):
            if not entry.failure:
                with resumed(entry):
                    turn = take_turn(entry.system, effort.seconds, step_s[id(entry)], effort.settle_s, effort.steps_min)
                    entry.turns.append(turn)
    return result


@contextlib.contextmanager
def resumed(entry: Turns) -> Iterator[None]:
    """Resume the system for the duration of the `with` block, and record any failure."""
    entry.system.tree.thaw()
    try:
        yield
    except SystemFailed as error:
        entry.failure = str(error)
    finally:
        entry.system.tree.freeze()
