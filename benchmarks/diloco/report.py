"""The tables of `benchmarks.diloco`, which `python -m tools.tables write` puts into the documentation."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, source, sourced
from benchmarks.common.targets import Row, number

Part: TypeAlias = dict[str, Any]

VARIANTS = {
    "every_step": "Every step, fp32",
    "rounds": "Rounds, fp32",
    "rounds_int8": "Rounds, int8",
    "alone": "One worker alone",
}
WORKERS = {"all_four": "Four", "killed": "Four, one killed halfway", "came_and_left": "Two, then four, then two"}
KINDS = {"single": "Single process", "ddp": "DDP group of two", "fsdp": "FSDP2 group of two"}
OUTERS = {"nesterov": "Nesterov momentum (default)", "average": "`sgd(1.0)`"}
SYSTEMS = {"drills": "paramserver", "torchft": "torchft, equal timeouts", "torchft_defaults": "torchft, defaults"}
FAULT_LABELS = {
    "kill_worker": "Worker killed between exchanges",
    "kill_worker_in_exchange": "Worker killed during an exchange",
    "stop_worker": "Worker stopped for {away_s:g} s",
    "kill_coordinator": "Leader or lighthouse down for {away_s:g} s",
}


def load(path: Path) -> Part | None:
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else None


def result(parts: Mapping[str, Part], quick: bool) -> Part:
    """The content of the JSON file. Its ratios do not depend on the machine."""
    ratios = {}
    if "loss" in parts:
        every_step, int8 = (
            mean(parts["loss"]["rows"], variant, "pushed_bytes") for variant in ("every_step", "rounds_int8")
        )
        ratios["diloco_bytes"] = round(every_step / int8, 1)
    if "thin" in parts:
        ratios["diloco_local_share"] = max(row["local_share"] for row in parts["thin"]["rows"])
    return {"benchmark": "diloco", "quick": quick, "parts": dict(sorted(parts.items())), "ratios": ratios}


def mean(rows: Iterable[Row], variant: str, key: str = "loss") -> float:
    return statistics.fmean(row[variant][key] for row in rows)


def block(name: str, result: Part) -> str:
    """One block of the page, from the content of the JSON file."""
    parts = result["parts"]
    return drills(parts) if name == "drills" else sourced(TABLES[name](parts[name]), parts[name])


def loss(part: Part) -> list[str]:
    rows = []
    for variant, label in VARIANTS.items():
        moved = [
            None if variant == "alone" else round(mean(part["rows"], variant, key) / part["workers"] / 1e6, 1)
            for key in ("pushed_bytes", "received_bytes")
        ]
        losses = [row[variant]["loss"] for row in part["rows"]]
        rows.append([label, round(statistics.fmean(losses), 3), f"{min(losses):.3f} to {max(losses):.3f}", *moved])
    head = ("Exchange", "Mean loss", f"Range of {len(part['rows'])} seeds", "Sent per worker (MB)", "Received (MB)")
    faster = part["faster"]
    rates = (
        f"Each worker makes {part['steps']:,} steps of Adam with a learning rate of {part['rate']:g}, which favors "
        f"rounds. With {faster['rate']:g}, exchanging every step reaches {faster['every_step']:.3f}, and rounds reach "
        f"{faster['rounds']:.3f} (one seed)."
    )
    return [*grid(head, rows), "", rates]


def kill(part: Part) -> list[str]:
    head = ("Kills", "Before the round completed", "Longest round (ms)", "Weights bit-identical to a run without kills")
    return grid(head, [[len(part["kills"]), part["within_the_round"], part["worst_ms"], _yes(part["same_digest"])]])


def elastic(part: Part) -> list[str]:
    rows = [
        [label, round(mean(part["rows"], variant), 3), max(row[variant]["worst_ms"] for row in part["rows"])]
        for variant, label in WORKERS.items()
    ]
    replay = "bit-identical" if part["replay"]["same_digest"] else "different"
    return [
        *grid(("Workers", f"Mean loss of {len(part['rows'])} seeds", "Longest round (ms)"), rows),
        "",
        f"A run in which a worker was killed was replayed from its list of rounds, with {replay} weights.",
    ]


def thin(part: Part) -> list[str]:
    head = ("`fragments`", "`delay`", "Time in local steps (%)", "Round (s)", "Sent per round (MB)", "Loss")
    rows = [
        [row.get("fragments", 1), row.get("delay", 0), round(100 * row["local_share"], 1)]
        + [row[key] for key in ("round_s", "sent_mb", "loss")]
        for row in part["rows"]
    ]
    return grid(head, rows)


def groups(part: Part) -> list[str]:
    single = part["rows"][0]
    rows = [
        [
            KINDS[row["kind"]],
            None if row is single else f"{row['difference']:.1e}",
            row["sent_bytes"],
            f"{row['sent_bytes'] / single['sent_bytes']:.3f}",
        ]
        for row in part["rows"]
    ]
    head = ("Each worker is a", "Largest weight difference", "Bytes sent per worker and round", "Relative bytes")
    scale = f"For scale, the {part['rounds']} rounds changed a weight by up to {part['moved']:.2f}."
    return [*grid(head, rows), "", scale]


def batchnorm(part: Part) -> list[str]:
    head = ("Outer optimizer", "Worker that trained (%)", "Saved model (%)", "New worker (%)", "Without statistics (%)")
    keys = ("trained", "saved", "new_worker", "without_statistics")
    return grid(head, ([OUTERS[row["outer"]], *(row[key] for key in keys)] for row in part["rows"]))


def drills(parts: Mapping[str, Part]) -> str:
    """One row per fault and system, followed by each system's settings."""
    rows = [
        [label.format(**parts[name]), system, *cost(row, parts[name]["workers"])]
        for fault, label in FAULT_LABELS.items()
        for name, system in SYSTEMS.items()
        for row in parts[name]["rows"]
        if row["fault"] == fault
    ]
    head = ("Fault", "System", "Others wait (s)", "Steps lost by the affected worker", "By the others", "Run completes")
    lines = [*grid(head, rows), ""]
    for name, system in SYSTEMS.items():
        settings = ", ".join(f"`{key}={value!r}`" for key, value in parts[name]["settings"].items())
        lines.append(f"- {system}: {settings}. {source(parts[name])}")
    return "\n".join(lines)


def cost(row: Row, workers: int) -> list[Any]:
    """Return a drill's table cells. `steps_lost` lists the affected worker first, and any replacement last."""
    waited = f"over {row['watched_s']}" if row["waited_s"] is None else number(row["waited_s"])
    completes = _yes(row["finished"])
    if row["failed"]:
        completes = f"no, {row['failed']} of {workers} workers exit"
        waited = None if row["waited_s"] is None else waited
    lost = row["steps_lost"]
    if row["fault"] == "kill_coordinator":
        return [waited, None, sum(lost), completes]
    return [waited, lost[0] + sum(lost[workers:]), sum(lost[1:workers]), completes]


def _yes(value: bool) -> str:
    return "yes" if value else "no"


TABLES = {"loss": loss, "kill": kill, "elastic": elastic, "thin": thin, "groups": groups, "batchnorm": batchnorm}
BLOCKS = (*TABLES, "drills")
