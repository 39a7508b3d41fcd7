"""Real workers that die for good, and come, while a model trains (E1 elastic-ranks)."""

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
"""One server is enough, as none fails here; several groups have to agree on who takes part."""


def worker(rank: int, least: int = 2) -> WorkerOptions:
    flags = ("--elastic", f"--min-workers={least}")
    return WorkerOptions(rank=rank, ranks=8, steps=STEPS, seed=3, device="numpy", model_name="elastic", flags=flags)


def steps_of(cluster: Cluster, rank: int) -> set[int]:
    return {one.step for one in records.read(cluster.workers[rank].record, rank).steps}


def until(cluster: Cluster, steps: int) -> None:
    """By whichever worker: one that stalls is left out."""
    cluster.wait_for(
        lambda: any(steps - 1 in steps_of(cluster, rank) for rank in cluster.workers), f"{steps} steps", 60.0
    )


def begun(cluster: Cluster, workers: list[WorkerOptions]) -> StepGate:
    """All have their ranks before the first step. Returns when 5 to 10 steps are made."""
    gate = StepGate(cluster.folder)
    for options in workers:
        start_gated(cluster, gate, options)
    cluster.wait_for(lambda: gate.arrived() == len(workers), "all to have their ranks", 60.0)
    gate.allow(10)
    until(cluster, 5)
    return gate


@pytest.mark.timeout(120)
def test_a_worker_dies_for_good_another_comes_and_the_model_is_trained(tmp_path: Path) -> None:
    with Cluster(1, folder=tmp_path, options=OPTIONS) as cluster:
        gate = begun(cluster, [worker(rank) for rank in (0, 3, 5)])
        cluster.workers.pop(3).kill()
        gate.allow(25)
        until(cluster, 20)  # without the one that was killed
        command = [*PARAMSERVER, "worker", "--servers", cluster.endpoints, "--elastic", "--min-workers=2", "--ranks=8"]
        command += [f"--steps={STEPS}", "--seed=3", "--device=numpy", "--model-name=elastic", "--json"]
        comer = cluster.start_child("comer", gate.command(command))  # it names no rank
        cluster.wait_for(lambda: gate.arrived() == 4, "the new one to have a rank", 60.0)
        gate.allow(STEPS)
        cluster.await_workers(60.0)
        assert comer.wait(60.0) == 0, comer.last_words()
        came = json.loads(comer.log.read_text().splitlines()[-1])
        ends = [records.read(one.record, rank).end for rank, one in cluster.workers.items()]
    assert len(ends) == 2
    assert {end.digest for end in ends if end is not None} == {came["digest"]}
    assert 20 <= came["first_step"] < STEPS
    assert None not in ends


@pytest.mark.timeout(120)
def test_a_worker_that_stood_still_goes_on_where_the_model_is(tmp_path: Path) -> None:
    """Its lease has ended meanwhile; steps were made without it."""
    with Cluster(1, folder=tmp_path, options=OPTIONS) as cluster:
        gate = begun(cluster, [worker(rank, least=1) for rank in (1, 2)])
        cluster.workers[2].pause()
        gate.allow(30)
        until(cluster, 30)  # without the one that stands still
        cluster.workers[2].resume()
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            cluster.wait_for(lambda: client.describe("elastic").ranks[2].held, "it to have its rank again")
        gate.allow(STEPS)
        cluster.await_workers(60.0)
        ends = [records.read(one.record, rank).end for rank, one in cluster.workers.items()]
        assert steps_of(cluster, 2).isdisjoint(range(11, 30)), "it did not make those steps"
    assert len({end and end.digest for end in ends}) == 1
    assert None not in ends
