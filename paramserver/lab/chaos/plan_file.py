"""Parses and validates chaos plans written in JSON or TOML.

    version = 1
    margin = 10                  # steps required before and after each fault
    rest_s = [0.6, 1.2]          # range of the random pause between two faults

    [[faults]]
    kind = "kill_leader"
    repetitions = 50
    hold_s = [0.4, 0.8]          # overrides a default range of this kind

An invalid plan raises one PlanError that lists all its problems.
"""

from __future__ import annotations

import difflib
import json
import math
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from paramserver.common.listing import either
from paramserver.common.textfiles import TextFileError, read_text, typeset
from paramserver.lab.chaos.faults import all_kinds
from paramserver.lab.chaos.plan import VERSION, Entry, FaultPlan, Range
from paramserver.server.catalogue.bootstrap import REPLICA_COUNTS

FILE_BYTES_MAX = 16 << 20
INJECTED_MAX = 100_000
REPETITIONS_MAX = 10_000
SECONDS_MAX = 3600.0
LIMITS: Mapping[str, tuple[float, float]] = {
    "hold_s": (0.0, SECONDS_MAX),
    "p": (0.0, 1.0),
    "ms": (0.0, 60_000.0),
    "jitter_ms": (0.0, 60_000.0),
    "mb_per_s": (0.001, 100_000.0),
    "slow_ms": (0.0, 60_000.0),
    "stall_s": (0.0, 60.0),
    "settle_s": (0.0, SECONDS_MAX),
    "cores": (0.01, 64.0),
    "hours": (-80_000.0, 80_000.0),
    "transfers": (1.0, 1000.0),
    "moves": (1.0, 7.0),
    "kills": (0.0, 1.0),
}
"""The lowest and highest value of each fault parameter. Servers and proxies can handle values in these ranges."""


class PlanError(ValueError):
    """A plan is invalid. `problems` lists everything that is wrong with it."""

    def __init__(self, problems: Sequence[str]) -> None:
        super().__init__("; ".join(problems))
        self.problems = list(problems)


def load(path: Path) -> FaultPlan:
    """Read a JSON or TOML plan. Raises PlanError.

    Suffixes are unreliable, so a file that starts with `{` is read as JSON even if its suffix is not `.json`.
    """
    try:
        text = read_text(path, FILE_BYTES_MAX)
    except TextFileError as error:
        raise PlanError([f"plan {path}: {error}"]) from None
    is_json = text.lstrip().startswith("{") or path.suffix.lower() == ".json"
    try:
        data = json.loads(text) if is_json else tomllib.loads(text)
    except RecursionError:
        raise PlanError([f"plan {path}: nested too deep"]) from None
    except ValueError as error:
        raise PlanError([f"plan {path}: not {'JSON' if is_json else 'TOML'}: {error}{typeset(text)}"]) from None
    return parse(data, path.stem)


def parse(data: Any, name: str = "plan") -> FaultPlan:
    """Build a plan from decoded JSON or TOML. Raises PlanError with all problems."""
    if not isinstance(data, dict):
        raise PlanError(["a plan is an object with version and faults"])
    problems: list[str] = []
    if data.get("version") != VERSION:
        problems.append(f"version: expected {VERSION}, received {data.get('version')!r}")
    fields: dict[str, Any] = {"name": name}
    known = {"version": None, "faults": None, "name": None, **_FIELDS}
    for key, value in data.items():
        if key not in known:
            problems.append(f"unknown key {key!r}{_did_you_mean(key, known)}")
        elif key == "name":
            fields[key] = str(value)
        elif (check := known[key]) is not None:
            _take(fields, key, value, check, problems)
    entries = data.get("faults")
    if not isinstance(entries, list) or not entries:
        problems.append("faults: expected a list with at least one fault")
        entries = []
    parsed = [entry for at, one in enumerate(entries) if (entry := _entry(one, f"faults[{at}]", problems)) is not None]
    if sum(entry.repetitions for entry in parsed) > INJECTED_MAX:
        problems.append(f"faults: more than {INJECTED_MAX} in total")
    if problems:
        raise PlanError(problems)
    return changed(FaultPlan(faults=tuple(parsed)), fields)


def changed(plan: FaultPlan, fields: Mapping[str, Any]) -> FaultPlan:
    """Return the plan with these fields, and with one server per replica if it has fewer and `fields` sets none.

    Raises PlanError if `fields` sets too few servers.
    """
    plan = replace(plan, **fields)
    if plan.nodes < plan.replicas and "nodes" in fields:
        raise PlanError([f"{plan.replicas} replicas need at least {plan.replicas} nodes, not {plan.nodes}"])
    return replace(plan, nodes=max(plan.nodes, plan.replicas))


def _entry(data: Any, path: str, problems: list[str]) -> Entry | None:
    kinds = all_kinds()
    if not isinstance(data, dict):
        problems.append(f"{path}: expected an object with a kind")
        return None
    kind = data.get("kind")
    if not isinstance(kind, str) or kind not in kinds:
        problems.append(f"{path}.kind: {kind!r} is not a kind of fault{_did_you_mean(str(kind), kinds)}")
        return None
    repetitions: dict[str, Any] = {}
    ranges: dict[str, Range] = {}
    for key, value in data.items():
        where = f"{path}.{key}"
        if key == "kind":
            continue
        if key == "repetitions":
            _take(repetitions, key, value, _Whole(1, REPETITIONS_MAX), problems, where)
        elif key in kinds[kind].ranges:
            _take(ranges, key, value, _Between(*LIMITS[key]), problems, where)
        else:
            near = _did_you_mean(key, ["repetitions", *kinds[kind].ranges])
            problems.append(f"{where}: unknown key{near}; {kind} has {', '.join(kinds[kind].ranges) or 'none'}")
    return Entry(kind=kind, ranges=ranges, **repetitions)


@dataclass(frozen=True, slots=True)
class _Whole:
    low: int
    high: int

    def __call__(self, value: Any) -> Any:
        if type(value) is not int or not self.low <= value <= self.high:
            raise ValueError(f"expected a whole number from {self.low} to {self.high}")
        return value


@dataclass(frozen=True, slots=True)
class _Number:
    low: float
    high: float

    def __call__(self, value: Any) -> Any:
        if type(value) not in (int, float) or not math.isfinite(value) or not self.low <= value <= self.high:
            raise ValueError(f"expected a number from {self.low:g} to {self.high:g}")
        return float(value)


@dataclass(frozen=True, slots=True)
class _Between:
    low: float
    high: float

    def __call__(self, value: Any) -> Any:
        both = value if isinstance(value, list) else [value, value]
        if len(both) != 2:
            raise ValueError("expected a number, or [from, to]")
        number = _Number(self.low, self.high)
        low, high = number(both[0]), number(both[1])
        if low > high:
            raise ValueError(f"expected [from, to], received {low:g} above {high:g}")
        return (low, high)


class _Truth:
    def __call__(self, value: Any) -> Any:
        if type(value) is not bool:
            raise ValueError("expected true or false")
        return value


def _replicas(value: Any) -> int:
    if type(value) is not int or value not in REPLICA_COUNTS:
        raise ValueError(f"expected {either(map(str, REPLICA_COUNTS))}")
    return value


def _rates(value: Any) -> tuple[float, ...]:
    return tuple(map(_Number(0.0, 100_000.0), value if isinstance(value, list) else [value]))


_FIELDS: Mapping[str, Any] = {
    "nodes": _Whole(3, 7),
    "replicas": _replicas,
    "margin": _Whole(1, 10_000),
    "rest_s": _Between(0.0, SECONDS_MAX),
    "baseline_s": _Number(0.0, SECONDS_MAX),
    "digits_ranks": _Whole(1, 8),
    "digits_pace_ms": _Number(0.0, 10_000.0),
    "counting_pace_ms": _Number(0.0, 10_000.0),
    "reads_pace_ms": _Number(1.0, 10_000.0),
    "node_reads_pace_ms": _Number(1.0, 10_000.0),
    "hang_s": _Number(1.0, SECONDS_MAX),
    "links": _Truth(),
    "together": _Truth(),
    "model_mb": _Whole(0, 100_000),
    "table_mb": _Whole(0, 100_000),
    "async_workers": _Whole(0, 256),
    "readers": _Whole(0, 64),
    "readers_timeout_ms": _Number(1.0, 60_000.0),
    "readers_pace_ms": _Number(0.0, 10_000.0),
    "groups": _Whole(0, 256),
    "disk_mb_per_s": _rates,
    "disk_mb": _Whole(0, 10**7),
}


def _take(
    fields: dict[str, Any], key: str, value: Any, check: Any, problems: list[str], where: str = ""
) -> None:  # fmt: skip
    try:
        fields[key] = check(value)
    except ValueError as error:
        problems.append(f"{where or key}: {error}, received {value!r}")


def _did_you_mean(word: str, known: Any) -> str:
    near = difflib.get_close_matches(word, list(known), n=1, cutoff=0.5)
    return f"; did you mean {near[0]}?" if near else ""


def narrowed(plan: FaultPlan, kinds: Sequence[str], repetitions: int | None) -> FaultPlan:
    """Return a plan that contains only `kinds`, with `repetitions` of each. If `kinds` is empty, keep all kinds.

    A kind that the plan lacks is added with its defaults. Raises PlanError for an unknown kind.
    """
    known = all_kinds()
    unknown = [f"{kind!r} is not a kind of fault{_did_you_mean(kind, known)}" for kind in kinds if kind not in known]
    if unknown:
        raise PlanError(unknown)
    entries = plan.faults
    if kinds:
        have = {entry.kind: entry for entry in plan.faults}
        entries = tuple(have.get(kind, Entry(kind=kind)) for kind in dict.fromkeys(kinds))
    if repetitions is not None:
        entries = tuple(replace(entry, repetitions=repetitions) for entry in entries)
    return replace(plan, faults=entries)
