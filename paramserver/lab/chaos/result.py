"""Defines the result of a chaos run and its JSON format.

    run = from_json(json.loads(Path("chaos.json").read_text()))
    for fault in run.faults: ...

A run consists of stages. Each stage starts its own cluster and workloads, and injects faults one at a time.

Times are milliseconds since the run began. A missing value is null, never 0. `from_json` rejects another format version
and any missing or unknown key, and its error names the key.
"""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

FORMAT = 1
BIN_MS = 20
"""The timeline rounds the completion times of steps down to a multiple of this."""
NO_ERROR = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class Around:
    """A count before, during and after a fault."""

    before: int
    during: int
    after: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReaderFigures:
    """What the readers experienced in one kind of read during some period."""

    reads: str
    """The consistency of these lookups, or "pulls" for the pulls of all readers."""
    calls: int
    errors: Mapping[str, int]
    """The number of failed calls, by the name of their exception."""
    failed_per_reader: int
    """The most failed calls of one reader."""
    latency_ms: float
    """The duration of the longest call, whether or not it failed."""
    staleness_ms: float
    """The longest time for which a step that a lookup lacked had been acknowledged when the lookup began."""

    @property
    def failed(self) -> int:
        return sum(self.errors.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class ReaderPoint:
    """The readers' calls that ended in one interval of the timeline. The times are the worst values."""

    at_ms: int
    failed: int
    latency_ms: float
    staleness_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultResult:
    """The result of one injected fault.

    The fault was injected at `start_ms` and removed at `end_ms`, for example by restarting a process. All replicas had
    caught up at `healed_ms`, and preparations for the next fault began at `until_ms`.

    Measurements cover `start_ms` to `until_ms`. The `before` counts in `steps` and `commits` begin at the previous
    fault's `healed_ms`. The correctness checks cover everything since the previous fault's `until_ms`, so no
    observation between two faults is skipped.
    """

    kind: str
    repetition: int
    stage: str
    target: str
    """A description of the target, such as "node 2, leads group 1"."""
    parameters: Mapping[str, Any]
    """The randomly drawn parameters, and measurements specific to this kind of fault."""
    start_ms: float
    end_ms: float
    healed_ms: float
    until_ms: float
    invalid: str
    """Why this injection proves nothing (for example, too few steps completed around it), or "" if it is valid."""
    error: str
    """The name of the first exception that a client raised, or "none"."""
    hang: bool
    """Whether training failed to continue or resume within the time limit."""
    stall_ms: float | None
    """The longest stall of any worker while the fault was active (see `figures.stall_ms`)."""
    steps: Around
    """The number of steps completed by the slowest worker, apart from the large model's worker."""
    commits: Around
    """The log entries committed by all groups together."""
    reads_unavailable_ms: float | None
    writes_unavailable_ms: float
    lost: int | None
    duplicated: int | None
    stale_reads: int | None
    bit_identical: bool | None
    leader_changes: int
    step_p99_ms: float | None
    """The 99th percentile of the step times between `start_ms` and `healed_ms`."""
    step_p99_ratio: float | None
    """The ratio of `step_p99_ms` to the same workload's p99 without faults."""
    proxied: bool
    """Whether traffic between the servers went through the fault-injecting proxy."""
    recovery_stall_ms: float | None = None
    """The longest stall after `end_ms`, while processes restart and replicas catch up."""
    notes: tuple[str, ...] = ()
    lag_ms: float | None = None
    """The largest lag of a running replica until `healed_ms` (see `replication`)."""
    redundancy_ms: float | None = None
    """The time from `end_ms` until all replicas had caught up."""
    stalled_until_ms: float | None = None
    """The end of the longest stall. A restarted worker may need longer than the replicas."""
    readers: tuple[ReaderFigures, ...] = ()
    went_back: int | None = None
    """The number of reads that returned an older state than the same handle had before, or None without readers."""

    @property
    def valid(self) -> bool:
        return not self.invalid


@dataclass(frozen=True, slots=True, kw_only=True)
class Distribution:
    """Percentiles of `n` durations in milliseconds. They are None if `n` is 0."""

    p50: float | None
    p99: float | None
    max: float | None
    n: int


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerTimeline:
    """The times at which one rank completed steps and raised errors in one stage, rounded down to BIN_MS and sorted."""

    stage: str
    load: str
    rank: int
    steps_ms: tuple[int, ...]
    errors_ms: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Mark:
    """A fault on the timeline, from its injection to its removal."""

    stage: str
    kind: str
    target: str
    start_ms: float
    end_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    bin_ms: int
    workers: tuple[WorkerTimeline, ...]
    reads_ms: tuple[int, ...]
    """The completion times of successful linearizable reads through the public client."""
    marks: tuple[Mark, ...]
    readers: tuple[ReaderPoint, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """The result of one stage: its cluster, its step times without faults, and its final checks."""

    name: str
    nodes: int
    proxied: bool
    seams: bool
    """Whether the servers were started with `--fault-injection`."""
    start_ms: float
    end_ms: float
    undisturbed: Mapping[str, Distribution]
    """The step times of each workload while no fault was active."""
    final: tuple[str, ...]
    """The problems found at the end of the stage. It is empty if every replica was correct."""
    lost: int | None = 0
    duplicated: int | None = 0
    """`lost` and `duplicated` count only the errors that were first observed after the stage's last fault."""
    stale_reads: int | None = 0
    """The number of stale reads after the last fault."""
    bit_identical: bool | None = True
    namespaces: bool = False
    """Whether each server had its own network namespace, in which the kernel carried out the network faults."""
    checked: bool = True
    """Whether the stage reached the final check of its replicas."""
    elections: int | None = None
    lag_ms: float | None = None
    """`elections` and `lag_ms` cover only the periods without a fault."""
    readers: tuple[ReaderFigures, ...] = ()
    """What the readers experienced before the first fault."""
    went_back: int | None = None
    """The number of reads that went back after the last fault."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Growth:
    """The memory and file descriptors of one server process during a soak (a long chaos run).

    The `*_per_minute` fields are slopes over the second half of the process's run, or None if it was too short.
    """

    node: int
    incarnation: int
    minutes: float
    rss_mb_begin: float
    rss_mb_end: float
    rss_mb_max: float
    rss_mb_per_minute: float | None
    descriptors_begin: int
    descriptors_end: int
    descriptors_max: int
    descriptors_per_minute: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """The totals of a run, which are printed on the last line of standard output."""

    faults: int
    """The number of valid faults."""
    invalid: int
    lost: int | None
    duplicated: int | None
    stale_reads: int | None
    not_identical: int | None
    hangs: int
    stall_ms: Mapping[str, Distribution]
    """The stalls of the valid faults, by kind."""
    elections_without_fault: int | None = None
    lag_without_fault_ms: float | None = None
    lag_ms: float | None = None
    redundancy_ms: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosResult:
    """The complete result of a run. `command` is the original command line, and `replay` repeats the same plan."""

    mode: str
    """Either "run" or "soak"."""
    command: str
    replay: str
    suite: str
    seed: int
    plan: Mapping[str, Any]
    """The plan, in the structure of a plan file."""
    begun: str
    """The start time in UTC, in ISO 8601 format."""
    seconds: float
    versions: Mapping[str, str]
    machine: Mapping[str, Any]
    durability: str
    loads: Mapping[str, Mapping[str, Any]]
    """The settings of each workload, such as its ranks, size and pace."""
    stages: tuple[Stage, ...]
    faults: tuple[FaultResult, ...]
    timeline: Timeline
    summary: Summary
    problems: tuple[str, ...]
    """The failed checks. It is empty if the run passed."""
    skipped: Mapping[str, str]
    """The requested kinds of faults that could not be run, each with the reason."""
    growth: tuple[Growth, ...] = ()
    kept: str = ""
    """The directory with the logs and server data, or "" if they were removed."""
    incomplete: bool = False
    """Whether Ctrl-C ended the run early."""
    unchecked: Mapping[str, str] = field(default_factory=dict)
    """The checks that could not be made on a user's script, each with the reason. Their values are None."""
    compared_steps: int | None = None
    """The number of steps after which a script's weights were compared with those of a run without faults."""
    format: int = field(default=FORMAT)

    @property
    def passed(self) -> bool:
        return not self.problems and not self.incomplete

    @property
    def verdict(self) -> str:
        """A run is "unverified" if no check has failed, but the script's weights could not be compared."""
        if not self.passed:
            return "failed" if self.problems else "incomplete"
        return "unverified" if "weights" in self.unchecked else "passed"


class ResultError(ValueError):
    """The data is not a valid chaos result. The message names the invalid key."""


def to_json(result: Any) -> Any:
    """Convert a result to plain values for `json.dumps`. Dataclasses become dicts, and tuples become lists."""
    if dataclasses.is_dataclass(result) and not isinstance(result, type):
        return {one.name: to_json(getattr(result, one.name)) for one in dataclasses.fields(result)}
    if isinstance(result, Mapping):
        return {str(name): to_json(value) for name, value in result.items()}
    if isinstance(result, list | tuple):
        return [to_json(value) for value in result]
    return result


def from_json(data: Any) -> ChaosResult:
    """Build a result from decoded JSON. Raises ResultError if the data is invalid."""
    if not isinstance(data, dict):
        raise ResultError("expected an object")
    if data.get("format") != FORMAT:
        raise ResultError(f"format: expected {FORMAT}, received {data.get('format')!r}")
    result: ChaosResult = _value(ChaosResult, data, "")
    return result


def _value(wanted: Any, data: Any, path: str) -> Any:
    if dataclasses.is_dataclass(wanted) and isinstance(wanted, type):
        return _object(wanted, data, path)
    origin, arguments = typing.get_origin(wanted), typing.get_args(wanted)
    if origin is types.UnionType:
        inner = next(one for one in arguments if one is not type(None))
        return None if data is None else _value(inner, data, path)
    if origin is tuple:
        if not isinstance(data, list):
            raise ResultError(f"{path}: expected a list, received {type(data).__name__}")
        return tuple(_value(arguments[0], one, f"{path}[{at}]") for at, one in enumerate(data))
    if origin is Mapping:
        if not isinstance(data, dict):
            raise ResultError(f"{path}: expected an object, received {type(data).__name__}")
        return {name: _value(arguments[1], one, f"{path}.{name}") for name, one in data.items()}
    if wanted is Any:
        return data
    if wanted is float and type(data) is int:
        return float(data)
    if type(data) is not wanted:
        raise ResultError(f"{path}: expected {wanted.__name__}, received {data!r}")
    return data


def _object(wanted: type, data: Any, path: str) -> Any:
    if not isinstance(data, dict):
        raise ResultError(f"{path}: expected an object, received {type(data).__name__}")
    known = typing.get_type_hints(wanted)
    fields = {one.name: one for one in dataclasses.fields(wanted)}
    unknown = sorted(data.keys() - fields.keys())
    missing = sorted(
        name
        for name, one in fields.items()
        if name not in data
        and one.default is dataclasses.MISSING
        and one.default_factory is dataclasses.MISSING
    )  # fmt: skip
    if unknown or missing:
        said = [f"unknown {', '.join(unknown)}"] * bool(unknown) + [f"missing {', '.join(missing)}"] * bool(missing)
        raise ResultError(f"{path or 'the result'}: {'; '.join(said)}")
    return wanted(**{name: _value(known[name], value, f"{path}.{name}".lstrip(".")) for name, value in data.items()})
