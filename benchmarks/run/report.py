"""Turns the stored results into the tables of docs/benchmarks/run.md. It does not need PyTorch."""

from __future__ import annotations

from statistics import fmean, median
from typing import Any

from benchmarks.common.markdown import grid, source

PHASES = ("no faults", "with kills")
TIME_SHARE, STEP_S = 0.02, 1.0
SYSTEMS = {"ddp": "torchrun, `torch.save`", "run": "Our launcher, `Run`", "dcp": "Our launcher, `async_save`"}
_SIZE_KEYS = ("megabytes", "speed", "longest_step_s", "sigterm_s", "write_s", "copies_bytes", "servers_bytes")


def ratio(rounds: dict[str, Any], system: str, phase: str) -> float:
    ours, ddp = (fmean(round_[name][phase] for round_ in rounds.values()) for name in (system, "ddp"))
    return ours / ddp


def _speed(rounds: dict[str, Any], system: str, phase: str) -> str:
    ratios = [round_[system][phase] / round_["ddp"][phase] for round_ in rounds.values()]
    if system == "ddp":
        return f"{fmean(round_[system][phase] for round_ in rounds.values()):.0f} steps/min"
    return f"{ratio(rounds, system, phase):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def _seconds(rounds: dict[str, Any], system: str, key: str) -> str:
    result = [round_[system][key] for round_ in rounds.values()]
    return f"{median(one['median'] for one in result):.3g} s ({max(one['worst'] for one in result):.3g} s)"


def speed(result: dict[str, Any], job: str) -> str:
    """Return the table of one job, and what its versions cost."""
    rounds = result["rows"][job]
    cells = [
        [
            SYSTEMS[system],
            len(rounds),
            *(_speed(rounds, system, phase) for phase in PHASES),
            _seconds(rounds, system, "recovery"),
        ]
        for system in SYSTEMS
        if system in rounds["0"]
    ]
    header = ["System", "Runs", "No faults", "A kill every 30 s", "Kill to next new step (worst)"]
    lag, pause = (_seconds(rounds, "run", key) for key in ("lag_s", "pause_s"))
    costs = f"A copy pauses training for {pause}, and the durable version is {lag} behind."
    return "\n".join([*grid(header, cells), "", costs, "", source(result)])


def _all(rounds: dict[str, Any], key: str) -> list[float]:
    return [value for one in rounds.values() for value in one[key]]


def large_rows(result: dict[str, Any]) -> list[list[str]]:
    """Return each system with its speed, the cost of a kill, and the numbers of runs and kills."""

    def row(system: str, rate: float, mean_s: float, worst_s: float, samples: str = "") -> list[str]:
        return [system, f"{rate:.3f}", f"{mean_s:.0f} s ({worst_s:.0f} s)", samples]

    def measured(system: str, rounds: dict[str, Any]) -> list[str]:
        kills, rate = _all(rounds, "kill_s"), fmean(one["speed"] for one in rounds.values())
        return row(system, rate, fmean(kills), max(kills), f"{len(rounds)}, {len(kills)}")

    peer = result["rows"]["run_size_async_save"]
    every, restart_s = peer["0"]["every"], fmean(_all(peer, "restart_s"))
    interval = round(every * fmean(1 / one["speed"] - 1 for one in peer.values()) / TIME_SHARE)
    cheap = f"`async_save` every {interval} steps, calculated"
    return [
        measured("`Run`", result["rows"]["run_size"]),
        measured(f"`async_save` every {every} steps", peer),
        row(cheap, 1 - TIME_SHARE, restart_s + interval / 2, restart_s + interval),
    ]


def large(result: dict[str, Any]) -> str:
    table = grid(["System", "Speed", "Cost of a kill (worst)", "Runs, kills"], large_rows(result))
    first_s = fmean(one["kill_s"][0] for one in result["rows"]["run_size"].values())
    return "\n".join([*table, "", f"The first kill of a run costs `Run` {first_s:.0f} s on average."])


def sizes(result: dict[str, Any]) -> str:
    """Return how the costs of `Run` grow with the state."""
    cells = []
    for rounds in (result["rows"][f"run_size{name}"] for name in ("_300", "", "_3000")):
        middle = {key: median(one[key] for one in rounds.values()) for key in _SIZE_KEYS}
        row = [f"{middle['megabytes']:,.0f} MB", str(len(rounds)), f"{middle['speed']:.3f}"]
        row.append(f"{middle['longest_step_s'] - STEP_S:.2f} s")
        row += [f"{median(_all(rounds, 'restart_s')):.1f} s", "{sigterm_s:.1f} s ({write_s:.1f} s)".format(**middle)]
        cells.append(row + [f"{middle[key] / 1e9:.2f} GB" for key in ("copies_bytes", "servers_bytes")])
    header = ["State", "Runs", "Speed", "Longest pause", "Restart", "SIGTERM (plain write)", "Local copies", "Servers"]
    return "\n".join([*grid(header, cells), "", source(result)])
