"""The tables that combine several benchmarks (`python -m tools.tables write`).

Their verdicts are computed, so that a new measurement cannot contradict them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from benchmarks.clients import report as clients
from benchmarks.common.markdown import disturbance, grid
from benchmarks.common.results import stored
from benchmarks.faults.peers.system import PAUSE_SERVER
from benchmarks.headline import figures
from benchmarks.headline.figures import SYSTEMS
from benchmarks.headline.parts import PREVIOUS
from benchmarks.steps import report as steps

TIE = 1.1
"""Two systems within this factor of each other are shown as level."""
RATES = {
    "lookup:16:100": "Lookups per second: 16 readers, 100 rows each",
    "rows:1:100": "Asynchronous updates per second: 1 worker, 100 rows",
    "rows:16:100": "Asynchronous updates per second: 16 workers, 100 rows each",
}


def _times(rates: Mapping[str, float]) -> dict[str, float]:
    return {name: 1 / rate for name, rate in rates.items()}


def verdict(times: Mapping[str, float]) -> str | None:
    """Compare paramserver's time with that of the fastest other system."""
    others = [name for name in times if name in SYSTEMS and name != "ours"]
    if not others:
        return None
    best = min(others, key=times.__getitem__)
    ratio = times["ours"] / times[best]
    if ratio > TIE:
        return f"**{ratio:.1f} times slower** than {SYSTEMS[best]}"
    if 1 / ratio > TIE:
        return f"{1 / ratio:.1f} times faster than {SYSTEMS[best]}"
    return f"level with {SYSTEMS[best]}"


def _row(label: str, shown: Mapping[str, float], times: Mapping[str, float]) -> list[str | None]:
    return [label, *(steps.rounded(shown[name]) if name in shown else None for name in SYSTEMS), verdict(times)]


def headline() -> str:
    """Return the README's table, followed by the release that was measured."""
    step_ms, rates, stalls = figures.step_ms(), figures.per_second(), figures.stalls_ms()
    drilled = {"ours": "paramserver", "rpc": "torch-rpc-checkpoint", "redis": "redis"}
    killed = {name: stalls[peer] for name, peer in drilled.items() if peer in stalls}
    frozen = {"ours": figures.stalls_ms(PAUSE_SERVER)["paramserver"]}
    rows = [
        *(_row(f"Synchronous step, ms: {steps.label(one)}", step_ms[one], step_ms[one]) for one in figures.SIZES),
        *(_row(label, rates[one], _times(rates[one])) for one, label in RATES.items()),
        _row("Stall, ms: a server is killed", killed, killed),
        _row("Stall, ms: a server freezes", frozen, frozen),
    ]
    lines = grid(("Workload", *SYSTEMS.values(), "Against the fastest other system"), rows)
    note = f"These are medians for {figures.build()}. A dash means not measured."
    return "\n".join([*lines, "", note + disturbance(map(stored, figures.RESULTS))])


def _standing(kind: str, times: Mapping[str, Mapping[str, float]]) -> Iterator[Sequence[object]]:
    """Yield a row per other system. `times` has each system's time for each labelled workload."""
    for peer in list(SYSTEMS)[1:]:
        if ratios := {label: one["ours"] / one[peer] for label, one in times.items() if peer in one}:
            slower = sum(ratio > TIE for ratio in ratios.values())
            faster = sum(1 / ratio > TIE for ratio in ratios.values())
            worst = max(ratios, key=ratios.__getitem__)
            loss = f"{ratios[worst]:.1f} times slower: {worst}" if slower else None
            yield kind, SYSTEMS[peer], slower, len(ratios) - slower - faster, faster, loss


def standings() -> str:
    """Return in how many workloads paramserver is slower than each other system, and its largest loss."""
    kinds = {"Synchronous steps": {steps.label(point): times for point, times in figures.step_ms().items()}}
    for point, rates in figures.per_second().items():
        kind = "Lookups" if point.startswith("lookup:") else "Asynchronous updates"
        kinds.setdefault(kind, {})[clients.label(point)] = _times(rates)
    head = ("Workloads", "Compared with", "Slower in", "Level in", "Faster in", "Largest loss")
    return "\n".join(grid(head, (row for kind, times in kinds.items() for row in _standing(kind, times))))


def previous_release() -> str:
    """Return paramserver's times as ratios to those of the previous release."""
    rows = list(steps.ratio_rows(steps.points_of(*figures.step_results()), PREVIOUS))
    keys = ("median_ms", "servers_cpu_ms", "clients_cpu_ms")
    for point, systems in stored("clients")["points"].items():
        if previous := systems.get(PREVIOUS):
            rows.append((clients.label(point), *(steps.ratio(systems["ours"], previous, key) for key in keys)))
    return steps.ratios(rows)
