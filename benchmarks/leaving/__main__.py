"""A model and a table train while machines leave their cluster, with only the commands of the manual.

    python -m benchmarks.leaving shrink
    python -m benchmarks.leaving replace --mb 1 --pause 2

In `shrink`, six of nine servers in three zones run their shutdown script at once, and each machine ends as soon as its
script does. The result is the notice that the slowest one needed. In `replace`, the machines of a cluster of three
vanish one after another, and only `health --strict --wait` holds up the next. After each passed check, the servers' own
reports must show a full set of voters in every group.

The job and the machines are those of `benchmarks.unattended`, so the program needs root, iproute2, nftables and
dnsmasq. It exits with 1 unless the final state is bit-identical to that of the same job on one server.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks.common import machine, results
from benchmarks.leaving.fleet import ShrinkingFleet
from benchmarks.unattended import report
from benchmarks.unattended.__main__ import CALM_STEPS, SEGMENTS, shared_certificate, workload
from benchmarks.unattended.dns import NameServer
from benchmarks.unattended.fleet import SERVERS
from benchmarks.unattended.job import Job, state_of
from benchmarks.unattended.redundancy import view_if_redundant
from benchmarks.unattended.report import Result
from benchmarks.unattended.worker import RANKS
from paramserver.errors import ParameterServerError
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.hosts import Hosts
from paramserver.processes.errors import ProcessError

SHRINK, REPLACE = "shrink", "replace"
SERVER_COUNTS = {SHRINK: 9, REPLACE: 3}
HEAL_AFTER_S = {SHRINK: 600, REPLACE: 2}
"""While the cluster shrinks, no repair may do the work of a drain."""
REMAINING = 3
LIMIT_S = 500


def pass_gate(fleet: ShrinkingFleet, groups: int) -> None:
    """Wait for `health --strict`, and check its verdict without its code."""
    fleet.run("health", "--strict", f"--wait={LIMIT_S}")
    if view_if_redundant(fleet.machines.values(), groups) is None:
        raise ProcessError("health --strict passed, but a group lacks a voter or depends on one zone", "see the logs")


def shrink(fleet: ShrinkingFleet, result: Result) -> None:
    """End the two oldest machines of each zone, as a cloud does."""
    drains_s = fleet.scale_in(range(SERVER_COUNTS[SHRINK] - REMAINING), LIMIT_S)
    result |= {"drain_s": [round(one, 1) for one in drains_s], "notice_s": round(max(drains_s), 1)}
    pass_gate(fleet, SERVER_COUNTS[SHRINK])


def replace(fleet: ShrinkingFleet, count: int, result: Result) -> None:
    waits_s = []
    for number in range(count):
        began_s, place = time.monotonic(), number % SERVER_COUNTS[REPLACE]
        fleet.vanish([place])
        fleet.launch([place])
        pass_gate(fleet, SERVER_COUNTS[REPLACE])
        waits_s.append(time.monotonic() - began_s)
        result |= {"replaced": len(waits_s), "gate_s": report.spread(waits_s)}


def train(options: argparse.Namespace, hosts: Hosts, work: Path, result: Result) -> None:
    with contextlib.ExitStack() as stack:
        environment = stack.enter_context(shared_certificate(work / "certificates", tls=True))
        names = stack.enter_context(contextlib.closing(NameServer(hosts, work)))
        flags = [f"--heal-after={HEAL_AFTER_S[options.scenario]}", SEGMENTS]
        fleet = stack.enter_context(contextlib.closing(ShrinkingFleet(hosts, names, work, flags, environment)))
        fleet.found(SERVER_COUNTS[options.scenario])
        fleet.run("health", "--strict", f"--wait={LIMIT_S}")
        workers = [[*workload(options), f"--pause={options.pause}", f"--servers={SERVERS}"]] * RANKS
        job = stack.enter_context(contextlib.closing(Job(work, workers, LIMIT_S, partial(names.command, None))))
        job.start()
        job.await_step(CALM_STEPS)
        if options.scenario == SHRINK:
            time.sleep(options.pause)  # The notice arrives during a step.
            shrink(fleet, result)
        else:
            replace(fleet, options.machines, result)
        result["steps"] = job.finish()
        result["step_s"] = report.spread(report.durations(job.completions(), options.pause))
        result["load_average"] = round(os.getloadavg()[0], 1)
        result["state"] = state_of(",".join(one.address for one in fleet.machines.values()), work)


def compare(options: argparse.Namespace, work: Path, result: Result) -> None:
    """Repeat the job on one server."""
    with Cluster(1, options=ServerOptions(flags=(SEGMENTS,))) as cluster:
        workers = [[*workload(options), f"--servers={cluster.endpoints}"]] * RANKS
        with contextlib.closing(Job(cluster.folder, workers, LIMIT_S)) as job:
            job.limit(result["steps"])
            job.start()
            job.await_end()
        result["bit_identical"] = state_of(cluster.endpoints, work) == result["state"]


def parser() -> argparse.ArgumentParser:
    flags = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    flags.add_argument("scenario", choices=(SHRINK, REPLACE))
    flags.add_argument("--seed", type=int, default=0, help="selects the gradients [0]")
    flags.add_argument("--mb", type=float, default=100, help="the size of the dense weights [100]")
    flags.add_argument("--machines", type=int, default=30, help="how many machines `replace` replaces [30]")
    flags.add_argument("--pause", type=float, default=6, metavar="SECONDS", help="the pause between steps [6]")
    flags.add_argument("--logs", metavar="DIR", help="keep the servers' logs and data in this new directory")
    flags.add_argument("--out", metavar="FILE", help="write the JSON here too")
    return flags


def main() -> int:
    options = parser().parse_args()
    if options.logs and os.path.exists(options.logs) and os.listdir(options.logs):
        parser().error(f"--logs: {options.logs} is not empty")
    result: Result = {"command": machine.command("leaving"), "machine": machine.machine()}
    result |= {"versions": machine.versions(), "settings": vars(options), "bit_identical": None}
    machines = SERVER_COUNTS[options.scenario] + options.machines * (options.scenario == REPLACE)
    with tempfile.TemporaryDirectory(prefix="paramserver-leaving-") as scratch:
        work = Path(options.logs or scratch).absolute()
        work.mkdir(parents=True, exist_ok=True)
        try:
            with Hosts(machines) as hosts, hosts.entered():
                train(options, hosts, work, result)
                compare(options, work, result)
        except (ParameterServerError, ProcessError) as error:
            result["error"] = str(error)
    results.write(result, options.out)
    return 0 if result["bit_identical"] else 1


if __name__ == "__main__":
    raise SystemExit(main())
