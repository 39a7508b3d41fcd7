"""Turns the stored results into the tables of docs/benchmarks/run.md. It does not need PyTorch."""

from __future__ import annotations

from statistics import fmean, median
from typing import Any

from benchmarks.common.markdown import grid, source

PHASES = ("no faults", "with kills")
JOBS = {"gpt": "Two-layer GPT-2", "hosts": "Four hosts"}
SYSTEMS = {"ddp": "torchrun, `torch.save`", "run": "Our launcher, `Run`", "dcp": "Our launcher, `async_save`"}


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


def speed(result: dict[str, Any]) -> str:
    cells = []
    for job, title in JOBS.items():
        rounds = result["rows"][job]
        for system in (one for one in SYSTEMS if one in rounds["0"]):
            speeds = (_speed(rounds, system, phase) for phase in PHASES)
            cells.append([title, SYSTEMS[system], len(rounds), *speeds, _seconds(rounds, system, "recovery")])
    header = ["Job", "System", "Runs", "No faults", "A kill every 30 s", "Kill to next new step (worst)"]
    return "\n".join([*grid(header, cells), "", source(result)])


def versions(result: dict[str, Any]) -> str:
    rows = result["rows"]
    cells = [[title, *(_seconds(rows[job], "run", key) for key in ("lag_s", "pause_s"))] for job, title in JOBS.items()]
    ranks = [rank for one in rows["size"].values() for rank in one["ranks"]]

    def worst(key: str) -> float:
        return max(rank[key] for rank in ranks)

    first, later = (max(rank["pause_s"][index] for rank in ranks) for index in (0, -1))
    large = (
        f"With 1 GB of state on two ranks, the first copy pauses a rank for {first:.2f} s, and a later one for "
        f"{later:.2f} s. An upload takes {max(max(rank['upload_s']) for rank in ranks):.0f} s, and a restore "
        f"{worst('restore_s'):.0f} s. For its share of 500 MB, a rank's peak memory grows by "
        f"{worst('extra_bytes') / 1e6:.0f} MB during training, and by {worst('restore_extra_bytes') / 1e6:.0f} MB "
        f"during a restore. Each figure is the worst of {len(ranks)} samples, one per rank and run."
    )
    return "\n".join(
        [*grid(["Job", "Lag of the stored version (worst)", "Pause for a copy (worst)"], cells), "", large]
    )


def large(result: dict[str, Any]) -> str:
    cells = []
    for one in (
        one for name, rounds in result["rows"].items() if name.startswith("run_size") for one in rounds.values()
    ):
        system = f"`async_save` every {one['every']} steps" if one["every"] else "`Run`"
        kills = f"{fmean(one['kill_s']):.1f} s ({max(one['kill_s']):.1f} s) of {len(one['kill_s'])}"
        cells.append([f"{one['megabytes']:,} MB", system, f"{one['speed']:.3f} over {one['steps']} steps", kills])
        if one["every"]:
            cells[-1] += [""] * 3
        else:
            cells[-1] += [f"{one[key] / 1e9:.2f} GB" for key in ("servers_bytes", "copies_bytes")]
            cells[-1].append(f"{one['sigterm_s']:.1f} s ({one['write_s']:.1f} s)")
    header = ["State", "System", "Speed", "Cost of a kill (worst)", "Servers", "Local copies", "SIGTERM (plain write)"]
    return "\n".join([*grid(header, cells), "", source(result)])
