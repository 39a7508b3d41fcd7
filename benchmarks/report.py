"""Tables of the benchmarks that have no report of their own, one function a result.

Each takes what lies stored as JSON and gives a block of the documentation (`python -m tools.tables write`). Must not
know: how anything is measured, which page shows it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from statistics import median
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, provenance, sourced
from benchmarks.common.targets import number

Result: TypeAlias = dict[str, Any]


def ddp(recipe: Result, figures: Result) -> str:
    """How we compare with DDP in training, and with its all-reduce alone."""
    goodput = recipe["rows"]["goodput"]
    calm, killed = (goodput["comparison"][phase] for phase in ("no faults", "with kills"))
    gloo = [figures["ratios"][f"fp32_64mb_w{workers}_vs_gloo"] for workers in (2, 4)]
    rows = [
        ("Training a small GPT-2, no faults", f"DDP, checkpoint every {calm['interval']} steps", calm["ratio"]),
        ("Training, a worker killed every 30 s", f"DDP, checkpoint every {killed['interval']} steps", killed["ratio"]),
        ("Exchanging 64 MB, 2 workers", "gloo all-reduce", gloo[0]),
        ("Exchanging 64 MB, 4 workers", "gloo all-reduce", gloo[1]),
    ]
    head = ("Workload", "Baseline", "Throughput relative to the baseline")
    return "\n".join(grid(head, ((what, other, f"{ratio:.2f}") for what, other, ratio in rows)))


def overload(results: Sequence[Result]) -> str:
    head = ("Load", "MB/s", "Share of peak", "Leader changes", "Server memory, MB", "Growth, MB/min")
    rows = []
    for result in results:
        memory, lag = result["memory"].values(), result["loop_lag_ms"].values()
        if result["mode"] == "overload":
            load, speed = "{overload} clients".format(**result["clients"]), result["goodput_mb_per_s"]
        else:
            load, speed = f"{result['workers']} workers", result["mb_per_s"]
        cells = [load, speed, result.get("goodput_ratio"), result["leader_changes"]]
        cells += [_span(one[key] for one in memory) for key in ("mb_end", "mb_per_minute")]
        rows.append(cells + [round(max(one[key] for one in lag)) for key in ("p50", "max")])
    return sourced(grid((*head, "Median event loop lag, ms", "Worst, ms"), rows), results[0])


def _span(values: Iterable[float]) -> str:
    found = [number(round(value, 1)) for value in sorted(values)]
    return found[0] if found[0] == found[-1] else f"{found[0]} to {found[-1]}"


def client_overhead(result: Result) -> str:
    rows = [
        ("Step", round(result["public_ms"], 1), round(result["bare_ms"], 1)),
        ("Client CPU time per step", round(result["public_cpu_ms"], 1), round(result["bare_cpu_ms"], 1)),
    ]
    return sourced(grid((f"Median of {result['pairs']}, ms", "Public API", "Engine alone"), rows), result)


def overlap(result: Result) -> str:
    rows = [
        ("Backward pass alone", "compute_ms"),
        ("Communication alone", "communication_ms"),
        ("Backward pass, then `push_pull`", "behind_ms"),
        ("Gradients submitted layer by layer", "overlap_ms"),
    ]
    head = ("Step", f"Median of {result['rounds']}, ms")
    return sourced(grid(head, ((what, round(result[key])) for what, key in rows)), result)


def _spread(values: Sequence[float]) -> str:
    return f"{median(values):,.0f} ({max(values):,.0f})"


def publish(result: Result) -> str:
    parts, figures = result["parts"], {one["name"]: one["value"] for one in result["figures"]}
    times: dict[str, dict[str, list[float]]] = {}
    for row in parts["speed"]["rounds"]:
        times.setdefault(row["system"], {}).setdefault(row["order"], []).append(row["read_ms"])
    names = {"ours": "paramserver", "redis": "Redis", "folder": "Shared directory"}
    head = (f"Median (worst) of {len(times['ours']['step'])}, ms", "After one optimizer step", "All weights new")
    rows = ([names[name], _spread(one["step"]), _spread(one["renewed"])] for name, one in times.items())
    crowd, faulty = parts["crowd"], parts["faults"]
    delta = (
        f"- The delta of one optimizer step is {figures['smaller']} times smaller than the weights. A reader applies "
        f"and verifies it in {figures['applied_ms']:.0f} ms."
    )
    joining = (
        f"- While 64 readers join, the median publish takes {figures['crowded']:.1f} times as long (worst: "
        f"{max(crowd['meanwhile_ms']):,.0f} ms), or {figures['crowded_apart']:.1f} times if the readers have their own "
        f"core. {figures['unserved']:.0f} readers failed."
    )
    kills = (
        f"- During {sum(faulty['killed'].values())} kills of leaders, readers and the trainer, {faulty['reads']:,} "
        f"reads returned {faulty['mixed']} unpublished versions, went back {faulty['back']} times, and missed "
        f"{faulty['lost']} acknowledged versions."
    )
    return sourced([*grid(head, rows), "", delta, joining, kills], result)


def credentials(result: Result) -> str:
    values = {one["name"]: one["value"] for one in result["targets"]}
    rows = (
        [row["event"].capitalize(), row["times"], round(row["step_ms"]["p50"]), round(row["longest_step_ms"])]
        for row in result["rows"]
    )
    found = (
        f"Of {result['acknowledged']:,} acknowledged pushes, {values['lost']:.0f} were lost and "
        f"{values['duplicated']:.0f} duplicated. A revoked token stopped working within {values['cut_off_ms']:.0f} ms."
    )
    return sourced([*grid(("Event", "Samples", "Median step, ms", "Worst, ms"), rows), "", found], result)


def scrapes(result: Result) -> str:
    found = f"A metrics scrape of a server with {result['models']} models takes {result['cpu_ms']:.1f} ms of CPU time."
    return sourced([found], result)


def many_models(result: Result) -> str:
    rows = [
        ("Additional memory per server, MB", "memory_mb_a_server"),
        ("Create all, s", "create_s"),
        ("List all, s", "list_s"),
        ("Open one, s", "open_s"),
        ("Open one after the metadata group's leader is killed, median, s", "open_after_failover_s"),
        ("The same, worst, s", "open_after_failover_s_worst"),
        ("Delete all, s", "delete_s"),
    ]
    head = (f"{result['models']:,} models of {result['model_bytes']} bytes", "Result")
    return sourced(grid(head, ((what, result[key]) for what, key in rows)), result)


def core_step(result: Result) -> str:
    head = ("Entries per message", "In flight", "Bytes", "Messages/s", "Messages/s in total", "Commits/s")
    keys = ("entries_at_a_time", "pipelined", "bytes", "messages_per_s", "all_messages_per_s", "commits_per_s")
    return sourced(grid(head, ([row[key] for key in keys] for row in result["rows"])), result)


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
    return "\n".join([*grid((*head, "mean as `log_codec`"), rows), "", provenance(result)])


def models(result: Result) -> str:
    """Least and median time of a batch."""
    times: dict[str, dict[str, str]] = {}
    for row in result["steps"]:
        network = f"{row['network'].upper()}, {row['image'][0]} x {row['image'][1]}, {row['precision']}"
        times.setdefault(network, {})[f"batch {row['batch']}"] = f"{number(row['min_ms'])} ({number(row['median_ms'])})"
    batches = list(next(iter(times.values())))
    rows = [[network, *(found[batch] for batch in batches)] for network, found in times.items()]
    return sourced(grid(("Minimum (median), ms", *batches), rows), result)


def learned(result: Result) -> str:
    """Accuracy on images that were not trained on, over the seeds."""
    rows = []
    for network, found in groupby(result["accuracy"], key=lambda one: one["network"]):
        runs = [one["accuracy"] for one in found]
        spans = [f"{min(one[step] for one in runs):.1%} to {max(one[step] for one in runs):.1%}" for step in runs[0]]
        rows.append([network.upper(), *spans])
    return sourced(grid(("Accuracy after steps", *result["accuracy"][0]["accuracy"]), rows), result)
