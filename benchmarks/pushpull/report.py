"""Tables of `benchmarks.push_pull` and `benchmarks.terms`, one per suite.

Must not know: how anything is measured, which page shows it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced
from benchmarks.common.targets import number

Result: TypeAlias = dict[str, Any]
Row: TypeAlias = dict[str, Any]
SPEEDS = ("MB/s", "Median step, ms", "p99, ms", "CPU s/GB")


def table(result: Result) -> str:
    return sourced(TABLES[result.get("suite", result["benchmark"])](result), result)


def speeds(row: Row) -> list[Any]:
    step = row["step_ms"]
    return [round(row["mb_per_s"]), round(step["p50"]), round(step["p99"]), round(row["cpu_s_per_gb"], 1)]


def label(row: Row) -> str:
    if row["system"] != "paramserver":
        return str(row["system"])
    return f"paramserver, {row['replicas']} replica{'s' * (row['replicas'] > 1)}"


def figures(result: Result) -> list[str]:
    """One line per case of ours, with the throughput of each system that took turns with it."""
    cases: list[list[Row]] = []
    for row in result["rows"]:
        first = cases[-1][0] if cases else None
        # A row with one replica directly after the same case with three took turns with that case.
        beside = first and len(cases[-1]) == 1 and row["replicas"] < first["replicas"] and _load(row) == _load(first)
        if row["system"] == "paramserver" and not beside:
            cases.append([])
        cases[-1].append(row)
    others = list(dict.fromkeys(label(row) for case in cases for row in case[1:]))
    rows = []
    for ours, *rest in cases:
        rates = {label(row): round(row["mb_per_s"]) for row in rest}
        codecs = f"{ours['codec']} / {ours.get('log_codec', 'fp32')}"
        case = [ours["model_mb"], ours["workers"], ours["replicas"], codecs]
        rows.append([*case, *speeds(ours), *map(rates.get, others)])
    return grid(("Model, MB", "Workers", "Replicas", "Codec / log", *SPEEDS, *(f"{one}: MB/s" for one in others)), rows)


def _load(row: Row) -> tuple[Any, ...]:
    return row["model_mb"], row["workers"], row["codec"]


def peers(result: Result) -> str:
    """The throughput of every system, for the 64 MB model in fp32."""
    rates: dict[str, dict[int, int]] = {}
    for row in result["rows"]:
        if (row["model_mb"], row["codec"], row.get("log_codec", "fp32")) == (64, "fp32", "fp32"):
            rates.setdefault(label(row), {}).setdefault(row["workers"], round(row["mb_per_s"]))
    workers = sorted({count for found in rates.values() for count in found})
    head = ("MB/s", *(f"{count} worker{'s' * (count > 1)}" for count in workers))
    return sourced(grid(head, ([name, *map(found.get, workers)] for name, found in rates.items())), result)


def tls(result: Result) -> list[str]:
    rows = (["TLS" if row["tls"] else "Plaintext", *speeds(row)] for row in result["rows"])
    return grid(("Connections", *SPEEDS), rows)


def stalls(result: Result) -> list[str]:
    """The killed leaders of this suite are in `benchmarks.faults.report`."""
    head = ("Model, MB", "Workers", "MB/s", "Event loop lag, p99, ms", "GIL held, s/GB")
    keys = ("model_mb", "workers", "mb_per_s", "loop_lag_p99_ms", "interpreter_held_s_per_gb")
    return grid(head, ([row[key] for key in keys] for row in result["rows"] if "loop_lag_p99_ms" in row))


def tensors(result: Result) -> list[str]:
    rows = ([row["tensors"], row["gradient"], *speeds(row)] for row in result["rows"])
    return grid(("Tensors", "Gradient in", *SPEEDS), rows)


def pulls(result: Result) -> list[str]:
    rows = (
        [f"`{row['policy']}`", row["mb_per_s"], ", ".join(f"{cost:.2f}" for cost in row["server_cpu_s_per_gb"])]
        for row in result["rows"]
    )
    return grid(("Policy", "MB/s", "CPU s/GB of each server"), rows)


def memory(result: Result) -> list[str]:
    head = ("Model, MB", "Two versions and optimizer state, MB", "Flow-control windows, MB", "Peak of each server, MB")
    rows = (
        [
            row["model_mb"],
            row["state_mb"],
            sum(row["windows_mb"].values()),
            "; ".join(map(number, row["server_peak_mb"])),
        ]
        for row in result["rows"]
    )
    return grid(head, rows)


OPERATIONS = {
    "socket": "Send over TCP, both sides",
    "transport": "Send over gRPC in messages of 1 MiB, both sides",
    "sum": "Add two gradients",
    "wal": "Write 4 MiB to the log and `fdatasync`",
    "apply_sgd": "Apply SGD",
    "apply_adam": "Apply Adam",
    "digest": "xxh3-128 digest",
    "checksum": "CRC32C",
    "copy": "Copy",
}


def terms(result: Result) -> list[str]:
    costs = {row["term"]: round(row["cpu_s_per_gb"], 2) for row in result["terms"]}
    return grid(("Operation", "CPU s/GB"), ([what, costs[name]] for name, what in OPERATIONS.items()))


TABLES: dict[str, Callable[[Result], list[str]]] = {
    "figures": figures,
    "stalls": stalls,
    "tls": tls,
    "tensors": tensors,
    "pulls": pulls,
    "memory": memory,
    "terms": terms,
}
