"""Tables of the benchmarks that have no report of their own, one function a result.

Each takes what lies stored as JSON and gives a block of the documentation (`python -m tools.tables write`). Must not
know: how anything is measured, which page shows it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any, TypeAlias

from benchmarks.common import targets
from benchmarks.common.markdown import grid, provenance
from benchmarks.common.targets import number
from benchmarks.faults import claims
from benchmarks.pushpull import report as push_pull
from paramserver.lab.chaos.result import from_json

Result: TypeAlias = dict[str, Any]
STALLS = ("kill_leader_p50", "kill_leader_max", "transfer_p50", "pause_leader_p95", "black_hole_p95")
NOTHING_LOST = ("lost", "duplicated", "stale_reads", "not_identical", "hangs")


def _page(lines: Iterable[str], result: Result) -> str:
    return "\n".join([*lines, "", provenance(result)])


def headline(failover: Result, figures: Result) -> str:
    """For the README: what a fault costs, and what goes through."""
    rows = {row["workers"]: row for row in figures["rows"] if _is_usual(row)}
    speeds = ", ".join(f"{row['mb_per_s']:.0f} MB/s with {workers}" for workers, row in sorted(rows.items()))
    stalls = f"median of {len(failover['kills'])}, worst {failover['worst_stall_ms']:.0f}"
    return (
        f"- On {failover['machine']['cores']} cores that three servers and all workers share, with fsync, a leader "
        f"killed with `kill -9` stops training for {failover['median_stall_ms']:.0f} ms ({stalls}).\n"
        f"- A model of 64 MB is pushed and pulled there at {speeds} workers."
    )


def bf16_log(result: Result) -> str:
    return _page(push_pull.figures(result), result)


def _is_usual(row: Result) -> bool:
    kind = (row["system"], row["replicas"], row["codec"], row["model_mb"], row.get("log_codec", "fp32"))
    return kind == ("paramserver", 3, "fp32", 64, "fp32")


def failover(result: Result) -> str:
    rows = [
        (f"stall, median of {len(result['kills'])} kills", result["median_stall_ms"]),
        ("stall, worst", result["worst_stall_ms"]),
        ("step, median", result["median_step_ms"]),
    ]
    return _page(grid(("two workers, a data group's leader killed", "ms"), rows), result)


def stalls(results: Iterable[Result]) -> str:
    """Of runs of `paramserver chaos run`: how long training stands still, and that nothing else came of it."""
    runs = [from_json(one) for one in results]
    judged = {row["name"]: row for row in claims.judged(runs)}
    lines = targets.table(judged[name] for name in (*STALLS, *NOTHING_LOST))
    machine = runs[0].machine
    return "\n".join(
        [
            *lines,
            "",
            "; ".join(f"`{run.replay}`, {run.summary.faults} faults" for run in runs)
            + f"; {machine['cpu']}, {machine['cores']} cores, durability {runs[0].durability}.",
        ]
    )


def overload(results: Sequence[Result]) -> str:
    head = ("load", "MB/s", "goodput to its peak", "leader changes", "a server's memory, MB", "MB a minute")
    rows = []
    for result in results:
        memory, lag = result["memory"].values(), result["loop_lag_ms"].values()
        if result["mode"] == "overload":
            load, speed = "{peak} clients, then {overload}".format(**result["clients"]), result["goodput_mb_per_s"]
        else:
            load, speed = f"{result['workers']} workers", result["mb_per_s"]
        cells = [load, speed, result.get("goodput_ratio"), result["leader_changes"]]
        cells += [_span(one[key] for one in memory) for key in ("mb_end", "mb_per_minute")]
        rows.append(cells + [_span(one[key] for one in lag) for key in ("p50", "p99", "max")])
    return _page(grid((*head, "lag of the loop, ms: p50", "p99", "max"), rows), results[0])


def _span(values: Iterable[float]) -> str:
    found = [number(round(value, 1)) for value in sorted(values)]
    return found[0] if found[0] == found[-1] else f"{found[0]} to {found[-1]}"


def client_overhead(result: Result) -> str:
    rows = [
        ("step, median, ms", result["public_ms"], result["bare_ms"]),
        ("CPU of the client's process a step, median, ms", result["public_cpu_ms"], result["bare_cpu_ms"]),
    ]
    return _page([*grid(("", "public API", "bare"), rows), "", *targets.table([result["figure"]])], result)


def overlap(result: Result) -> str:
    rows = [
        ("the backward pass alone", result["compute_ms"]),
        ("a step, handed over layer by layer", result["overlap_ms"]),
        ("the backward pass, then `push_pull` of everything", result["behind_ms"]),
        ("communication alone", result["communication_ms"]),
    ]
    return _page([*grid(("median", "ms"), rows), "", *targets.table([result["figure"]])], result)


def publish(result: Result) -> str:
    return _page(targets.table(result["figures"]), result)


def judged(result: Result) -> str:
    """Of a benchmark whose targets say all of it."""
    return _page(targets.table(result["targets"]), result)


def many_models(result: Result) -> str:
    rows = [
        ("memory of a server, MB", result["memory_mb_a_server"]),
        ("list all of them, s", result["list_s"]),
        ("open one, s", result["open_s"]),
        ("open one after the leader of group 0 was killed, s", result["open_after_failover_s"]),
        ("the same, worst", result["open_after_failover_s_worst"]),
        ("create all of them, s", result["create_s"]),
        ("delete all of them, s", result["delete_s"]),
    ]
    return _page(grid((f"{result['models']} models of {result['model_bytes']} bytes", ""), rows), result)


def core_step(result: Result) -> str:
    head = ("entries a message", "on their way", "bytes", "messages/s", "with all that they bring about", "commits/s")
    keys = ("entries_at_a_time", "pipelined", "bytes", "messages_per_s", "all_messages_per_s", "commits_per_s")
    return _page(grid(head, ([row[key] for key in keys] for row in result["rows"])), result)


def codecs(result: Result) -> str:
    """With the loss on images that were not trained on, over the seeds."""
    head = ("codec", "bytes of a 1 MiB block", "encode, ms", "decode, ms", "held-out loss, mean", "least to greatest")
    rows = [
        (
            *(row[key] for key in ("codec", "bytes", "encode_ms", "decode_ms", "mean_loss")),
            f"{min(row['losses'])} to {max(row['losses'])}",
            row.get("mean_loss_as_log_codec"),
        )
        for row in result["rows"]
    ]
    return _page(grid((*head, "mean as `log_codec`"), rows), result)


def models(result: Result) -> str:
    """Least and median time of a batch."""
    times: dict[str, dict[str, str]] = {}
    for row in result["steps"]:
        network = f"{row['network'].upper()}, {row['image'][0]} x {row['image'][1]}, {row['precision']}"
        times.setdefault(network, {})[f"batch {row['batch']}"] = f"{number(row['min_ms'])} ({number(row['median_ms'])})"
    batches = list(next(iter(times.values())))
    rows = [[network, *(found[batch] for batch in batches)] for network, found in times.items()]
    return _page(grid(("ms: least (median)", *batches), rows), result)


def learned(result: Result) -> str:
    """Accuracy on images that were not trained on, over the seeds."""
    rows = []
    for network, found in groupby(result["accuracy"], key=lambda one: one["network"]):
        runs = [one["accuracy"] for one in found]
        spans = [f"{min(one[step] for one in runs):.1%} to {max(one[step] for one in runs):.1%}" for step in runs[0]]
        rows.append([network.upper(), *spans])
    return _page(grid(("steps", *result["accuracy"][0]["accuracy"]), rows), result)
