"""A model and a table train while the machines of their cluster are replaced, without an operator.

    python -m benchmarks.unattended --out unattended.json
    python -m benchmarks.unattended --mb 1 --faults 3 --protocol paxos
    python -m benchmarks.unattended --scenario zone-loss
    python -m benchmarks.unattended --addresses 8

Each machine is a network namespace, so the program needs root, iproute2, nftables and dnsmasq. In the scenario
`replacement`, six servers in three zones are replaced by new machines, and workers are killed too. In `zone-loss`, nine
servers lose a zone for good, and later one more server. No command changes the cluster after `cluster init`, except
for the shutdown script of a machine that gets a preemption notice. With --addresses, the machines reuse a small pool of
addresses, and once all restart at other ones.

After each fault, the program measures the time until full redundancy, which includes --heal-after. It exits with 1
unless redundancy always returned, `health` passes (with --strict while three zones exist), and the final state is
bit-identical to that of its restored backup and of the same job on one server without faults.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import math
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.common import machine, results, secured
from benchmarks.unattended import report, scenarios
from benchmarks.unattended.dns import NAME, NameServer
from benchmarks.unattended.fleet import SERVERS, Fleet
from benchmarks.unattended.job import Job, state_of
from benchmarks.unattended.redundancy import view_if_redundant
from benchmarks.unattended.report import Result
from benchmarks.unattended.scenarios import Fault
from benchmarks.unattended.worker import RANKS
from paramserver.admin import certificates
from paramserver.admin.requests import ClusterView
from paramserver.consensus.core.protocols import PAXOS, RAFT
from paramserver.errors import ParameterServerError
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.lab.hosts import HOSTS_MAX, Hosts
from paramserver.net.tls import SERVER_NAME
from paramserver.processes.errors import ProcessError

POLL_S = 1.0
CALM_STEPS = 3
"""How many steps are timed before the first fault, to which the later steps are compared."""
HEALTH_WAIT_S = 120
SEGMENTS = f"--segment-bytes={16 << 20}"
"""Each new server preallocates several log segments, and all machines share one disk here."""


class Trial:
    """The job on the fleet. `result` receives each figure as soon as it is known."""

    def __init__(self, options: argparse.Namespace, fleet: Fleet, job: Job, result: Result) -> None:
        self._options, self._fleet, self._job, self._result = options, fleet, job, result

    def run(self, faults: list[Fault]) -> None:
        options, job, result = self._options, self._job, self._result
        self._await_redundancy("the founding")
        job.start()
        job.await_step(CALM_STEPS + 1)
        calm_s = report.durations(job.completions(), options.pause)
        source, end_s = random.Random(options.seed), time.monotonic() + (options.duration or math.inf)
        firsts = []
        for fault in itertools.takewhile(lambda _: time.monotonic() < end_s, faults):
            # If the workers are pausing, wait for a random phase of their next step.
            due_s = job.completions()[-1] + options.pause + source.uniform(0, median(calm_s))
            time.sleep(max(0, due_s - time.monotonic()))
            firsts.append(len(job.completions()) - 1)
            self._endure(fault)
        result["steps"] = job.finish()
        all_s = report.durations(job.completions(), options.pause)
        for record, (first, end) in zip(result["faults"], itertools.pairwise([*firsts, len(all_s)]), strict=True):
            record |= {"steps": end - first, "longest_step_s": round(max(all_s[first:end]), 1)}
        result |= {"step_s": report.spread(all_s), "calm_step_s": report.spread(calm_s)}
        result["lost_share"] = report.lost_share(calm_s, all_s[len(calm_s) :], options.pause)
        result["machines_lost"] = sum(len(record["places"]) for record in result["faults"])
        result["load_average"] = round(os.getloadavg()[1], 1)

    def _endure(self, fault: Fault) -> None:
        fleet, job = self._fleet, self._job
        began_s, steps = time.monotonic(), len(job.completions())
        self._result["faults"].append(record := {**asdict(fault), "redundant_after_s": None})
        if fault.worker is not None:
            job.restart(fault.worker)
        if fault.kind == scenarios.NOTICE:
            record["drained"] = fleet.preempt(*fault.places)
        elif fault.kind == scenarios.RESTART:
            fleet.restart_elsewhere()
        else:
            fleet.vanish(fault.places)
            if fault.has_successors:
                fleet.launch(fault.places)
        view = self._await_redundancy(f"fault {len(self._result['faults'])}")
        record |= {"redundant_after_s": round(time.monotonic() - began_s, 1), "node_records": len(view.nodes)}
        job.await_restarts()
        job.await_step(steps + 1)
        print(record, file=sys.stderr, flush=True)

    def _await_redundancy(self, event: str) -> ClusterView:
        def view() -> ClusterView | None:
            self._fleet.check_running()
            self._job.check_running()
            return view_if_redundant(self._fleet.machines.values(), scenarios.SERVER_COUNTS[self._options.scenario])

        return wait_for(view, f"full redundancy after {event}", self._options.limit, POLL_S)


@contextlib.contextmanager
def shared_certificate(directory: Path, *, tls: bool) -> Iterator[Mapping[str, str]]:
    """Give this process and its children a client's certificate, and yield the environment of all servers."""
    if not tls:
        yield {"PARAMSERVER_ALLOW_REMOTE": "true"}
        return
    certificates.create(directory, [NAME], days=secured.DAYS)
    with secured.using_certificate({**secured.environment(directory, secured.CLIENT), SERVER_NAME: NAME}):
        yield secured.environment(directory, NAME)


def workload(options: argparse.Namespace) -> list[str]:
    return [f"--seed={options.seed}", f"--mb={options.mb}"]


def train_on_fleet(options: argparse.Namespace, hosts: Hosts, faults: list[Fault], work: Path, result: Result) -> None:
    """Run the job through the faults, check the cluster's health, and write a backup."""
    with contextlib.ExitStack() as stack:
        environment = stack.enter_context(shared_certificate(work / "certificates", tls=options.tls))
        names = stack.enter_context(contextlib.closing(NameServer(hosts, work)))
        flags = [f"--heal-after={options.heal_after}", f"--protocol={options.protocol}", SEGMENTS]
        fleet = stack.enter_context(
            contextlib.closing(Fleet(hosts, names, work, flags, environment, options.addresses))
        )
        fleet.found(scenarios.SERVER_COUNTS[options.scenario])
        # Rank 0 has only the DNS name. Rank 1 has only the founders' addresses, and needs its session file later.
        founders = ",".join(one.address for one in fleet.machines.values())
        ways = [f"--servers={SERVERS}"], [f"--servers={founders}", f"--session={work / 'session'}"]
        workers = [[*workload(options), f"--pause={options.pause}", *way] for way in ways]
        job = stack.enter_context(contextlib.closing(Job(work, workers, options.limit, partial(names.command, None))))
        Trial(options, fleet, job, result).run(faults)
        # With two zones, no placement survives the loss of either, and --strict reports that.
        strict = ["--strict"] if options.scenario == scenarios.REPLACEMENT else []
        health = fleet.attempt("health", *strict, f"--wait={HEALTH_WAIT_S}")
        result["healthy"] = health.returncode == 0
        result["warnings"] = [line for line in health.stdout.splitlines() if line.startswith("warning")]
        result["state"] = state_of(",".join(one.address for one in fleet.machines.values()), work)
        fleet.run("backup", "create", str(work / "backup"))


def compare(options: argparse.Namespace, work: Path, result: Result) -> None:
    """Restore the backup on one server, and repeat the job on another."""
    with Cluster(1, options=ServerOptions(flags=(SEGMENTS,))) as cluster:
        if (done := cluster.command("backup", "restore", str(work / "backup"), timeout_s=options.limit)).returncode:
            raise ProcessError(f"paramserver backup restore exited with {done.returncode}", done.stderr)
        result["backup_restores"] = state_of(cluster.endpoints, work) == result["state"]
    with Cluster(1, options=ServerOptions(flags=(SEGMENTS,))) as cluster:
        workers = [[*workload(options), f"--servers={cluster.endpoints}"]] * RANKS
        with contextlib.closing(Job(cluster.folder, workers, options.limit)) as job:
            job.limit(result["steps"])
            job.start()
            job.await_end()
        result["reference_state"] = state_of(cluster.endpoints, work)
    result["bit_identical"] = result["state"] == result["reference_state"]


def parser() -> argparse.ArgumentParser:
    flags = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    flags.add_argument("--scenario", choices=scenarios.SCENARIOS, default=scenarios.REPLACEMENT, help="[replacement]")
    flags.add_argument("--seed", type=int, default=0, help="selects the faults and the gradients [0]")
    flags.add_argument("--mb", type=float, default=100, help="the size of the dense weights [100]")
    flags.add_argument("--replacements", type=int, default=5, help="how often every machine is replaced [5]")
    flags.add_argument("--faults", type=int, help="end after this many faults instead")
    flags.add_argument("--addresses", type=int, default=0, metavar="N", help="reuse a pool of N addresses")
    flags.add_argument("--duration", type=float, metavar="SECONDS", help="inject faults for at most this long")
    flags.add_argument("--heal-after", type=int, default=3, metavar="SECONDS", help="the servers' flag [3]")
    flags.add_argument("--protocol", choices=(RAFT, PAXOS), default=RAFT, help=f"[{RAFT}]")
    flags.add_argument("--tls", action=argparse.BooleanOptionalAction, default=True, help="use mutual TLS [on]")
    flags.add_argument("--pause", type=float, default=0, metavar="SECONDS", help="the pause between steps [0]")
    flags.add_argument("--limit", type=float, default=600, metavar="SECONDS", help="the limit for one repair [600]")
    flags.add_argument("--logs", metavar="DIR", help="keep the servers' logs and data in this new directory")
    flags.add_argument("--out", metavar="FILE", help="write the JSON here too")
    return flags


def main() -> int:
    options = parser().parse_args()
    if any(value is not None and value < 1 for value in (options.replacements, options.faults, options.duration)):
        parser().error("--replacements, --faults and --duration must be at least 1")
    faults = scenarios.plan(options.scenario, options.seed, replacements=options.replacements, faults=options.faults)
    machines = scenarios.SERVER_COUNTS[options.scenario] + sum(len(one.places) for one in faults if one.has_successors)
    if options.addresses:
        if options.addresses <= scenarios.SERVER_COUNTS[options.scenario]:
            parser().error("--addresses must exceed the number of servers")
        faults, machines = scenarios.with_restart(faults), options.addresses
    if machines > HOSTS_MAX:
        parser().error(f"these faults need {machines} machines, and the limit is {HOSTS_MAX}")
    if options.logs and os.path.exists(options.logs) and os.listdir(options.logs):
        parser().error(f"--logs: {options.logs} is not empty")
    result: Result = {"command": machine.command("unattended"), "machine": machine.machine()}
    result |= {"versions": machine.versions(), "settings": vars(options), "faults": []}
    result |= dict.fromkeys(checks := ("bit_identical", "healthy", "backup_restores"))
    with tempfile.TemporaryDirectory(prefix="paramserver-unattended-") as scratch:
        work = Path(options.logs or scratch).absolute()
        work.mkdir(parents=True, exist_ok=True)
        try:
            with Hosts(machines) as hosts, hosts.entered():
                train_on_fleet(options, hosts, faults, work, result)
                if options.out:  # The comparison takes minutes, and an interruption should not lose the measurements.
                    results.save(result, options.out)
                compare(options, work, result)
        except (ParameterServerError, ProcessError) as error:
            result["error"] = str(error)
    result["time_to_redundancy_s"] = report.times_to_redundancy(result["faults"])
    results.write(result, options.out)
    return 0 if all(result[check] for check in checks) else 1


if __name__ == "__main__":
    raise SystemExit(main())
