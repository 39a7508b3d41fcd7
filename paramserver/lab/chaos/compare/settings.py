"""Groups results by their settings, and names each group by the settings that differ.

The settings of a run are everything that its result records about how it ran, except the seed. A key that is added to
plans is therefore compared without a change here.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any

from paramserver.lab.chaos.observed import SCRIPT
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.result import ChaosResult

DEFAULT = "default"
UNREPLICATED = "one server without replication"
NAMED_KEYS_MAX = 4
"""If more settings than this differ, the runs are named after their files."""


@dataclass(slots=True, eq=False)
class Setting:
    """The runs that have the same settings (`values`), by their seed."""

    values: Mapping[str, str]
    name: str = ""
    runs: dict[int, ChaosResult] = field(default_factory=dict)
    files: dict[int, str] = field(default_factory=dict)

    @property
    def first(self) -> ChaosResult:
        return next(iter(self.runs.values()))


@dataclass(frozen=True, slots=True)
class Comparison:
    """`settings` were run with faults. The `unreplicated` runs had one server and no faults."""

    settings: Sequence[Setting]
    unreplicated: Sequence[Setting]

    @property
    def all(self) -> list[Setting]:
        return [*self.settings, *self.unreplicated]

    @property
    def keys(self) -> list[str]:
        return differing(self.settings)

    def pairs(self) -> list[tuple[Setting, Setting]]:
        """Return the pairs to compare. A pair is left out if another pair differs in only some of its settings."""
        keys = {pair: set(differing(pair)) for pair in combinations(self.settings, 2)}
        return [pair for pair, own in keys.items() if not any(other and other < own for other in keys.values())]

    def unreplicated_for(self, setting: Setting) -> Setting | None:
        """Return the unreplicated runs of the same workloads on the same kind of machine."""
        return next((one for one in self.unreplicated if workload_of(one) == workload_of(setting)), None)


def grouped(runs: Mapping[str, ChaosResult]) -> Comparison:
    """Group results, given by their files. A run with the settings and the seed of another run forms its own group."""
    groups: list[Setting] = []
    for file, result in runs.items():
        values = settings_of(result)
        group = next((one for one in groups if one.values == values and result.seed not in one.runs), None)
        if group is None:
            groups.append(group := Setting(values))
        group.runs[result.seed], group.files[result.seed] = result, file
    unreplicated = [one for one in groups if one.first.plan.get("replicas") == 1]
    found = Comparison([one for one in groups if one not in unreplicated], unreplicated)
    _name(found)
    return found


def _name(comparison: Comparison) -> None:
    keys = comparison.keys if len(comparison.settings) > 1 else ["nodes", "replicas"]
    names = [described(one, keys) for one in comparison.settings]
    if len(keys) > NAMED_KEYS_MAX or len(set(names)) < len(names):
        names = [next(iter(one.files.values())) for one in comparison.settings]
    for setting, name in zip(comparison.settings, names, strict=True):
        setting.name = name
    for number, setting in enumerate(comparison.unreplicated, start=1):
        setting.name = UNREPLICATED + f" ({number})" * (number > 1)


def described(setting: Setting, keys: Iterable[str]) -> str:
    return ", ".join(f"{key} {setting.values.get(key, DEFAULT)}".strip() for key in keys)


def differing(settings: Sequence[Setting]) -> list[str]:
    keys = dict.fromkeys(key for one in settings for key in one.values)
    return [key for key in keys if len({one.values.get(key) for one in settings}) > 1]


def settings_of(result: ChaosResult) -> dict[str, str]:
    flags = re.findall(r"--([\w-]+)[ =]?((?!--)\S*)", str(result.loads.get("servers", {}).get("flags", "")))
    plan = FaultPlan().as_file() | dict(result.plan)  # An earlier release used the defaults of the keys that it lacked.
    del plan["name"]  # A plan file is named after its path, which does not affect a run.
    script = {f"script {key}": value for key, value in result.loads.get(SCRIPT, {}).items() if key != "slowed"}
    values = {
        **dict(flags),
        **_faults(plan.pop("faults")),
        **plan,
        **script,
        "mode": result.mode,
        "durability": result.durability,
        "network": "namespaces" if any(one.namespaces for one in result.stages) else "loopback",
        **result.versions,
        **result.machine,
    }
    return {key: _text(value) for key, value in values.items()}


def _faults(entries: Any) -> dict[str, object]:
    """Return one setting per parameter of each entry, such as "kill_leader repetitions"."""
    if not isinstance(entries, list) or not all(isinstance(one, dict) for one in entries):
        return {"faults": entries}
    found: dict[str, object] = {}
    seen = Counter[str]()
    for entry in entries:
        seen[kind := str(entry.get("kind"))] += 1
        name = kind + f" ({seen[kind]})" * (seen[kind] > 1)
        found |= {f"{name} {key}": value for key, value in entry.items() if key != "kind"}
    return found


def _text(value: object) -> str:
    return value if isinstance(value, str) else f"{value:g}" if isinstance(value, float) else json.dumps(value)


def workload_of(setting: Setting) -> str:
    """Return a text that is equal for settings with the same workloads and the same kind of machine."""
    loads = {name: {**load, "slowed": None} for name, load in setting.first.loads.items() if name != "servers"}
    return json.dumps([loads, setting.first.machine], sort_keys=True)
