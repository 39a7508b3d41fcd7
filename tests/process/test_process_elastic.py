"""Elastic training with real workers that die, join and stall (E1 elastic-ranks)."""

import json
from pathlib import Path

import pytest

import paramserver
from paramserver.lab import records
from paramserver.lab.cluster import PARAMSERVER, Cluster, ServerOptions, WorkerOptions
from tests.process.small import SMALL
from tests.process.step_gate import StepGate
from tests.process.training import PATIENT_S, start_gated

STEPS = 40
OPTIONS = ServerOptions(flags=(*SMALL.flags, "--groups=3", "--lease-ms=3000"))
"""No server fails here, so one is enough. Its three groups must agree on the participating ranks."""


def worker(rank: int, least: int = 2) -> WorkerOptions:
    flags = ("--elastic", f"--min-workers={least}")
    return WorkerOptions(rank=rank, ranks=8, steps=STEPS, seed=3, device="numpy", model_name="elastic", flags=flags)


def steps_of(cluster: Cluster, rank: int) -> set[int]:
    return {step.step for step in records.read(cluster.workers[rank].record, rank).steps}


def until(cluster: Cluster, steps: int) -> None:
    """Wait until any worker has completed `steps` steps. A stalled worker may be left out."""
    cluster.wait_for(
        lambda: any(steps - 1 in steps_of(cluster, rank) for rank in cluster.workers), f"{steps} steps", 60.0
    )


def start_training(cluster: Cluster, workers: list[WorkerOptions]) -> StepGate:
    """Start the workers, wait until all have ranks, and let them complete 5 to 10 steps."""
    gate = StepGate(cluster.folder)
    for options in workers:
        start_gated(cluster, gate, options)
    cluster.wait_for(lambda: gate.arrived() == len(workers), "all workers to have ranks", 60.0)
    gate.allow(10)
    until(cluster, 5)
    return gate


@pytest.mark.timeout(120)
def test_training_completes_when_worker_dies_and_another_joins(tmp_path: Path) -> None:
    """One of three workers is killed, and a new one joins after step 20. All survivors end with the same digest."""
    with Cluster(1, folder=tmp_path, options=OPTIONS) as cluster:
        gate = start_training(cluster, [worker(rank) for rank in (0, 3, 5)])
        cluster.workers.pop(3).kill()
        gate.allow(25)
        until(cluster, 20)  # These steps run without the killed worker.
        command = [*PARAMSERVER, "worker", "--servers", cluster.endpoints, "--elastic", "--min-workers=2", "--ranks=8"]
        command += [f"--steps={STEPS}", "--seed=3", "--device=numpy", "--model-name=elastic", "--json"]
        joiner = cluster.start_child("comer", gate.command(command))  # This worker requests no specific rank.
        cluster.wait_for(lambda: gate.arrived() == 4, "the new worker to have a rank", 60.0)
        gate.allow(STEPS)
        cluster.await_workers(60.0)
        assert joiner.wait(60.0) == 0, joiner.last_words()
        joiner_result = json.loads(joiner.log.read_text().splitlines()[-1])
        ends = [records.read(process.record, rank).end for rank, process in cluster.workers.items()]
    assert len(ends) == 2
    assert {end.digest for end in ends if end is not None} == {joiner_result["digest"]}
    assert 20 <= joiner_result["first_step"] < STEPS
    assert None not in ends


@pytest.mark.timeout(120)
def test_stalled_worker_rejoins_at_current_step(tmp_path: Path) -> None:
    """A worker is paused past its lease while the other trains. It skips the missed steps and gets the same digest."""
    with Cluster(1, folder=tmp_path, options=OPTIONS) as cluster:
        gate = start_training(cluster, [worker(rank, least=1) for rank in (1, 2)])
        cluster.workers[2].pause()
        gate.allow(30)
        until(cluster, 30)  # These steps run without the paused worker.
        cluster.workers[2].resume()
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            cluster.wait_for(lambda: client.describe("elastic").ranks[2].held, "the worker to reclaim its rank")
        gate.allow(STEPS)
        cluster.await_workers(60.0)
        ends = [records.read(process.record, rank).end for rank, process in cluster.workers.items()]
        assert steps_of(cluster, 2).isdisjoint(range(11, 30)), "the paused worker must skip these steps"
    assert len({end and end.digest for end in ends}) == 1
    assert None not in ends
