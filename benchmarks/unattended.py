"""A model and a table train on five servers through random wipes, deaths and returns, without an operator.

    python -m benchmarks.unattended --out unattended.json
    python -m benchmarks.unattended --mb 1 --faults 3 --protocol paxos --tls

After each fault, the program measures the time until the cluster has healed itself. That time includes --heal-after,
which doubles with each repair of the same server, up to eight times. At least three servers always run. One server
without faults then repeats the job. The program exits with 1 unless redundancy always returned and the weights, the
rows and the optimizer state are bit-identical.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

import paramserver
from benchmarks.common import machine, results, secured
from paramserver.admin import status
from paramserver.admin.requests import Admin, AdminError
from paramserver.common.checksum import digest
from paramserver.consensus.core.protocols import PAXOS, RAFT
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.errors import ProcessError
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, DATA_REPLICAS
from paramserver.worker.checkpoint import files
from paramserver.worker.errors import ParameterServerError

Result = dict[str, Any]
SERVERS = GROUPS = 5
DEATH, WIPE, RETURN, EMPTY_RETURN = FAULT_KINDS = "death", "wipe", "return", "empty return"
KEYS, ROWS_PER_STEP, DIM = 100_000, 1000, 16
POLL_S, STATUS_TIMEOUT_S = 0.25, 10.0


class Job:
    """One worker. Its gradients depend on the weights and the rows, so any wrong value changes the final state."""

    def __init__(self, client: paramserver.Client, mb: float, seed: int) -> None:
        self._client, self._seed = client, seed
        self._target = np.random.default_rng(seed).standard_normal(round(mb * 1e6 / 4), np.float32)
        initial = {"w": np.zeros_like(self._target)}
        tables = {"t": paramserver.table(DIM, paramserver.adagrad(0.1), max_rows=2 * KEYS)}
        optimizer = paramserver.adamw(1e-3)
        self._model = client.model("m", initial, optimizer=optimizer, rank=0, ranks=1, initial=initial, tables=tables)
        self._weights = self._model.pull()
        self.durations_s: list[float] = []

    @property
    def steps(self) -> int:
        return len(self.durations_s)

    def step(self) -> None:
        began_s, draw = time.monotonic(), np.random.default_rng([self._seed, self.steps])
        keys = draw.integers(KEYS, size=ROWS_PER_STEP)
        rows = self._model.tables["t"].lookup(keys) - draw.standard_normal((ROWS_PER_STEP, DIM), np.float32)
        gradient = self._weights["w"] - self._target * np.float32(draw.uniform(0.5, 1.5))
        self._weights = self._model.push_pull({"w": gradient}, rows={"t": (keys, rows)}).result()
        self.durations_s.append(time.monotonic() - began_s)

    def train_until(self, stopping: threading.Event, pause_s: float) -> None:
        while not stopping.wait(pause_s):
            self.step()

    def digests(self, scratch: Path) -> Result:
        self._client.save("m", path := scratch / "state.npz")
        saved = files.read(path)
        return {
            "step": saved.step,
            "weights": digest([saved.weights.tobytes()]).hex(),
            "optimizer": digest(array.tobytes() for array in (*saved.slots, saved.scalars)).hex(),
            "table": dict(saved.tables[0].digests),
        }


# --- redundancy


def is_redundant(cluster: Cluster) -> bool:
    """Return whether every running server is admitted, no replica moves, and every group has its voters."""
    running = running_nodes(cluster)
    responses = {one.node: one for one in status.reached(cluster.statuses(timeout_s=STATUS_TIMEOUT_S))}
    if responses.keys() != set(running) or not all(has_voters(responses, group) for group in range(GROUPS + 1)):
        return False
    try:
        view = Admin(cluster.running_endpoints.split(","), timeout_s=STATUS_TIMEOUT_S).members()
    except AdminError:
        return False
    admitted = {one.node: one.node_uuid for one in view.nodes if one.up and one.state == "active"}
    return not view.moves and admitted == {node: one.node_uuid for node, one in responses.items()}


def has_voters(responses: Mapping[int, Any], group: int) -> bool:
    """Check the leader's list of members against the replicas that the members themselves report."""
    leader = status.leader_of(list(responses.values()), group)
    led = leader and leader.group(group)
    if not led or led.joint or any(member.role != "voter" for member in led.members):
        return False
    replicas = [(member, responses[member.node].group(group)) for member in led.members if member.node in responses]
    live = sum(bool(one and one.replica == member.replica and not one.problem) for member, one in replicas)
    # Without a spare, the metadata group keeps a dead voter as long as it survives a further loss.
    keeps_dead_voter = group == CATALOGUE_GROUP and live == len(responses) > DATA_REPLICAS
    return live == len(led.members) >= DATA_REPLICAS or keeps_dead_voter


def running_nodes(cluster: Cluster) -> list[int]:
    return [node for node, server in cluster.servers.items() if server.running]


# --- faults


def draw_fault(cluster: Cluster, dead: list[int], source: random.Random) -> tuple[str, int]:
    """Choose a fault and its node. Deaths and wipes hit only servers that hold replicas."""
    holders = sorted(one.node for one in status.reached(cluster.statuses(timeout_s=STATUS_TIMEOUT_S)) if one.groups)
    may_die = SERVERS - len(dead) > DATA_REPLICAS
    kind = source.choice([WIPE, WIPE, *[DEATH, DEATH] * may_die, *[RETURN, EMPTY_RETURN] * bool(dead)])
    return kind, source.choice(holders if kind in (DEATH, WIPE) else dead)


def inject(cluster: Cluster, dead: list[int], kind: str, node: int) -> None:
    if kind in (DEATH, WIPE):
        cluster.kill(node)
    else:
        dead.remove(node)
    if kind in (WIPE, EMPTY_RETURN):
        shutil.rmtree(cluster.data_folder(node))
    if kind == DEATH:
        dead.append(node)
    else:
        cluster.start_server(node, wait=False)


def endure(cluster: Cluster, job: Job, options: argparse.Namespace, faults: list[Result]) -> None:
    """Inject the faults while the job trains, and append each one's result to `faults`."""
    source, stopping, dead = random.Random(options.seed), threading.Event(), list[int]()
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(job.train_until, stopping, options.pause)

        def await_step() -> None:
            before = job.steps
            cluster.wait_for(lambda: job.steps > before or training.done(), "a step", options.limit)
            if training.done():
                training.result()

        def healed() -> bool:
            if exited := set(cluster.servers) - {*dead, *running_nodes(cluster)}:
                server = cluster.servers[min(exited)]
                raise ProcessError(f"{server.name} exited with {server.code}", server.last_words())
            return is_redundant(cluster)

        try:
            for _ in range(options.faults):
                await_step()
                time.sleep(source.random())  # The fault hits any phase of a step.
                kind, node = draw_fault(cluster, dead, source)
                began_s, steps = time.monotonic(), job.steps
                faults.append(fault := {"kind": kind, "node": node, "redundant_after_s": None})
                inject(cluster, dead, kind, node)
                cluster.wait_for(healed, f"full redundancy after the {kind} of node {node}", options.limit, POLL_S)
                fault |= {"redundant_after_s": round(time.monotonic() - began_s, 1), "steps": job.steps - steps}
            await_step()
        finally:
            stopping.set()
    training.result()


# --- the run


@contextlib.contextmanager
def certificates(scratch: Path, *, tls: bool) -> Iterator[Mapping[str, str]]:
    """Give this process a client's certificate, and yield the servers' environment."""
    if not tls:
        yield {}
        return
    secured.create(directory := scratch / "certificates")
    with secured.using_certificate(secured.environment(directory, secured.CLIENT)):
        yield secured.environment(directory, secured.HOST)


def measure(options: argparse.Namespace, scratch: Path, result: Result) -> None:
    flags = (f"--groups={GROUPS}", f"--heal-after={options.heal_after}", f"--protocol={options.protocol}")
    with certificates(scratch, tls=options.tls) as environment:
        servers = ServerOptions(flags=flags, environment=environment)
        directory = options.logs and Path(options.logs)
        with Cluster(SERVERS, folder=directory, options=servers) as cluster:
            with paramserver.connect(cluster.endpoints) as client:
                job = Job(client, options.mb, options.seed)
                endure(cluster, job, options, result["faults"])
                result |= {"steps": job.steps, "state": job.digests(scratch)}
                result["step_s"] = spread(job.durations_s)
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        reference = Job(client, options.mb, options.seed)
        while reference.steps < job.steps:
            reference.step()
        result["reference_state"] = reference.digests(scratch)
    result["bit_identical"] = result["state"] == result["reference_state"]


def spread(times_s: list[float]) -> Result:
    return {"count": len(times_s), "median": round(median(times_s), 2), "longest": round(max(times_s), 2)}


def times_to_redundancy(faults: list[Result]) -> Result:
    healed = [one for one in faults if one["redundant_after_s"] is not None]
    times_s = {kind: [one["redundant_after_s"] for one in healed if one["kind"] == kind] for kind in FAULT_KINDS}
    return {kind: spread(found) for kind, found in times_s.items() if found}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="selects the faults and the gradients [0]")
    parser.add_argument("--mb", type=float, default=100, help="the size of the dense weights [100]")
    parser.add_argument("--faults", type=int, default=30, help="[30]")
    parser.add_argument("--heal-after", type=int, default=3, metavar="SECONDS", help="the servers' flag [3]")
    parser.add_argument("--protocol", choices=(RAFT, PAXOS), default=RAFT, help=f"[{RAFT}]")
    parser.add_argument("--tls", action="store_true", help="use mutual TLS")
    parser.add_argument("--pause", type=float, default=0, metavar="SECONDS", help="the pause between steps [0]")
    parser.add_argument("--limit", type=float, default=600, metavar="SECONDS", help="the limit for one repair [600]")
    parser.add_argument("--logs", metavar="DIR", help="keep the servers' logs and data in this new directory")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    result: Result = {"command": machine.command("unattended"), "machine": machine.machine()}
    result |= {"versions": machine.versions(), "settings": vars(options), "faults": [], "bit_identical": None}
    with tempfile.TemporaryDirectory(prefix="paramserver-unattended-") as scratch:
        try:
            measure(options, Path(scratch), result)
        except (ParameterServerError, ProcessError) as error:
            result["error"] = str(error)
    result["time_to_redundancy_s"] = times_to_redundancy(result["faults"])
    results.write(result, options.out)
    return 0 if result["bit_identical"] else 1


if __name__ == "__main__":
    raise SystemExit(main())
