"""Implements `paramserver plan`, which estimates the servers, groups, memory and disk that a model needs."""

from __future__ import annotations

import json
import math
from dataclasses import asdict
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.load import size

if TYPE_CHECKING:
    from paramserver.numerics.tables.spec import TableSpec

DESCRIPTION = """\
Estimate the servers, groups, memory, disk and CPU time that a model needs. The figures are calculated, and no
cluster is contacted. Counts may end in K, M or B. Exit with 1 if no cluster meets the limits."""
EPILOG = """\
examples:
  paramserver plan --parameters 1B --optimizer adam --ranks 8 --link-gbit 100 --disk-mb-per-s 2000
  paramserver plan --table 50Mx64:sgd --ranks 16 --memory-gb 32
"""
_SUFFIXES = {"K": 1e3, "M": 1e6, "B": 1e9}


def count(text: str) -> int:
    """Parse a count such as `1500000`, `1.5e6` or `1.5M`."""
    factor = _SUFFIXES.get(text[-1:].upper())
    try:
        value = float(text[:-1]) * factor if factor else float(text)
    except ValueError:
        value = 0.0
    if not 1 <= value <= 2**36:
        raise ValueError("expected a count from 1 to 68B, such as 125M or 1.5B; 500 MB of float32 values are 125M")
    return round(value)


def optimizer_slots(text: str) -> int:
    from paramserver.numerics.optimizers import OPTIMIZERS

    return len(OPTIMIZERS[flags.choice(*OPTIMIZERS)(text)].slots)


def tables(text: str) -> tuple[TableSpec, ...]:
    """Parse embedding tables in the form `ROWSxDIM[:OPTIMIZER],...`."""
    from paramserver.numerics.tables.optimizers import ROW_OPTIMIZERS, row_optimizer
    from paramserver.numerics.tables.spec import described

    found = []
    for one in text.split(","):
        shape, _, kind = one.partition(":")
        rows, times, dim = shape.partition("x")
        if not times:
            raise ValueError("expected ROWSxDIM or ROWSxDIM:OPTIMIZER, such as 50Mx64:sgd")
        optimizer = row_optimizer(flags.choice(*ROW_OPTIMIZERS)(kind or "adam"), {"learning_rate": 0.5})
        found.append(described(count(dim), optimizer, max_rows=count(rows)))
        if problems := found[-1].validate():
            raise ValueError(str(problems[0]))
    return tuple(found)


HARDWARE = (
    Flag("--link-gbit", "the rate of each machine's link, in Gbit/s", flags.number(0.001, 10_000), 25.0, "RATE"),
    Flag("--disk-mb-per-s", "the write rate of each machine's disk, in MB/s", flags.number(0.1, 1e6), 125.0, "RATE"),
    Flag("--cores", "the CPU cores of each machine [enough]", flags.number(0.1, 10_000), metavar="N"),
)
"""The flags that `paramserver bench` takes too."""
FLAGS = (
    Flag("--parameters", "the number of dense parameters", count, metavar="COUNT"),
    Flag("--optimizer", "the optimizer of the dense parameters [adam]", optimizer_slots, metavar="NAME"),
    Flag("--table", "an embedding table; repeat the flag for each one; its optimizer is adam unless named", tables,
         metavar="ROWSxDIM[:OPTIMIZER]", repeats=True),
    Flag("--keys", "distinct keys per table, rank and step", count, 4096, "COUNT"),
    Flag("--ranks", "the number of workers; a DDP or FSDP2 group counts as one", flags.integer(1, 1024), 1, "N"),
    Flag("--replicas", "the replicas per group, 3 or 5", flags.replica_count, 3, "N"),
    *HARDWARE,
    Flag("--servers-per-machine", "the servers that share a machine's link, disk and cores", flags.integer(1, 21), 1,
         "N"),
    Flag("--memory-gb", "the memory of each server, in GB", flags.number(0.1, 100_000), 16.0, "GB"),
    Flag("--step-seconds", "add servers until their share of a step takes at most this long",
         flags.number(0.001, 86_400), metavar="SECONDS"),
    Flag("--nodes", "evaluate this number of servers [the smallest that suffices]", flags.integer(1, 64), metavar="N"),
    Flag("--groups", "the number of data groups [enough to grow to 12 servers]", flags.integer(1, 256), metavar="N"),
    Flag("--json", "print one JSON object"),
)  # fmt: skip


def _machines(servers: int, machines: int) -> str:
    if machines == servers:
        return "one per machine"
    return f"on {machines} machine{'s' * (machines > 1)}" + "; the loss of a machine would stop them" * (machines < 3)


def _replicas(replicas: int) -> str:
    return f"; start them with --replicas {replicas}" * (replicas > 3)


def _check(values: flags.Values, problems: list[str]) -> None:
    if not problems and not values["parameters"] and not values["table"]:
        problems.append("describe the model with --parameters, --table or both")
    if "replicas" in values.given and 0 < (values["nodes"] or 0) < values["replicas"]:
        problems.append(f"--replicas {values['replicas']} needs as many servers, but --nodes is {values['nodes']}")


def run(values: flags.Values, problems: list[str]) -> int:
    _check(values, problems)
    flags.raise_problems(problems, "plan")
    from paramserver.admin import sizing

    workload = sizing.Workload(
        parameters=values["parameters"] or 0,
        slots=optimizer_slots("adam") if values["optimizer"] is None else values["optimizer"],
        tables=values["table"] or (),
        ranks=values["ranks"],
        keys=values["keys"],
        link_bytes_per_s=values["link_gbit"] * 1e9 / 8,
        disk_bytes_per_s=values["disk_mb_per_s"] * 1e6,
        cores=values["cores"] or math.inf,
        servers_per_machine=values["servers_per_machine"],
        replicas=values["replicas"],
    )
    memory, seconds, groups = values["memory_gb"] * 1e9, values["step_seconds"] or math.inf, values["groups"] or 0
    if values["nodes"]:
        found = sizing.estimate(workload, values["nodes"], groups)
    else:
        found = sizing.smallest(workload, memory, seconds, groups)
    if values["json"]:
        print(json.dumps(asdict(found)))
    else:
        print(f"servers  {found.servers}, {_machines(found.servers, found.machines)}{_replicas(found.replicas)}")
        print(f"groups   {found.groups} (pass --groups {found.groups} when you create the cluster)")
        recovery = size(found.recovery_memory_bytes)
        print(f"memory   {size(found.memory_bytes)} per server (including {recovery} for a recovery)")
        print(f"disk     {size(found.disk_bytes)} per server (at least {size(found.disk_bytes_min)})")
        per_step, per_day = size(found.written_bytes_per_step), size(found.written_bytes_per_day)
        rate = f"{values['disk_mb_per_s']:g} MB/s"
        print(f"writes   {per_step} per step and server; up to {per_day} per day and machine at {rate}")
        print(f"cpu      {found.cpu_seconds:.3g} s per step and server, spread over up to {found.cores:g} cores")
        print(f"streams  up to {found.streams:,} per server")
        print(
            f"step     {size(found.step_bytes)} of traffic in about {found.step_seconds:.3g} s, "
            f"limited by {found.limited_by}"
        )
        updates = f"{found.async_updates_per_s:,.{0 if found.async_updates_per_s >= 10 else 2}f}"
        if values["table"]:
            keys = f"{values['keys']:,} key{'s' * (values['keys'] > 1)} per table"
            print(f"readers  {found.lookups_per_s:,} lookups per second by all readers together, of {keys}")
        each = ", each with a lookup" if values["table"] else ""
        print(f"async    {updates} pushes per second by all workers together{each}, if they train asynchronously")
        if (more := found.advised_servers_per_machine) > values["servers_per_machine"]:
            print(f"advice   each machine could serve {more} servers; see the result with --servers-per-machine {more}")
    if found.memory_bytes > memory:
        cause = f"{found.servers} servers need {size(found.memory_bytes)} each, but --memory-gb is {memory / 1e9:g}"
        raise CommandError(cause, "use more or larger servers, or an optimizer with less state")
    if found.step_seconds > seconds:
        cause = f"with {found.servers} servers, a step takes {found.step_seconds:.3g} s, more than --step-seconds"
        if "disks" in found.limited_by:
            raise CommandError(cause, "use faster disks and pass their rate as --disk-mb-per-s, or use DiLoCo")
        if found.advised_servers_per_machine > values["servers_per_machine"]:
            raise CommandError(
                cause, f"run {found.advised_servers_per_machine} servers per machine (--servers-per-machine)"
            )
        raise CommandError(cause, "make each machine one rank, compress gradients, or use DiLoCo")
    return codes.OK
