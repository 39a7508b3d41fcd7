"""Training stays bit-identical to the fault-free run when real server and worker processes are killed."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from paramserver.admin import status
from paramserver.lab import records
from paramserver.lab.cluster import CATALOGUE_GROUP, Cluster
from paramserver.lab.final import find_model, read_final
from tests.process.small import SMALL
from tests.process.training import AHEAD, PATIENT_S, Training

STEPS = 24


def data_leader(cluster: Cluster, name: str) -> tuple[int, int]:
    """Return a group that stores part of the model, and its leader's node."""
    model = find_model(cluster.statuses(timeout_s=PATIENT_S), name)
    group = min(shard.group for shard in model.shards if shard.blocks)
    return group, cluster.leader_of(group)


def state_of(cluster: Cluster, name: str) -> dict[tuple[int, int], dict[int, tuple[int, str, bytes]]]:
    final = read_final(cluster, name, STEPS)
    return {
        (key.group, key.block): {node: (copy.version, copy.digest, copy.weights) for node, copy in copies.items()}
        for key, copies in final.blocks.items()
    }


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(folder=tmp_path_factory.mktemp("kills"), options=SMALL) as cluster:
        yield cluster


@pytest.fixture
def training(cluster: Cluster, tmp_path: Path) -> Iterator[Training]:
    """Restart any stopped servers, and start new workers on a new model."""
    cluster.start()
    yield Training(cluster, STEPS, model=tmp_path.name, gated=True)
    for worker in cluster.workers.values():
        worker.kill()
    for file in list(cluster.folder.glob("worker-*")):
        file.rename(tmp_path / file.name)


def follower(cluster: Cluster, name: str) -> int:
    leaders = set(status.leaders(cluster.statuses()).values())
    _, leader = data_leader(cluster, name)
    # All three nodes may lead a group. In that case, choose a follower of the model's group.
    return min(set(cluster.addresses) - leaders, default=next(node for node in cluster.addresses if node != leader))


VICTIMS: dict[str, Callable[[Cluster, str], int]] = {
    "a follower": follower,
    "a data group's leader": lambda cluster, name: data_leader(cluster, name)[1],
    "group 0's leader": lambda cluster, _: cluster.leader_of(CATALOGUE_GROUP),
}


@pytest.mark.parametrize("victim", VICTIMS)
def test_training_survives_server_kill_and_restart(cluster: Cluster, training: Training, victim: str) -> None:
    """A follower, a data group's leader or the metadata leader is killed and restarted. The result is unchanged."""
    training.until(STEPS // 4)
    node = VICTIMS[victim](cluster, training.model)
    training.lose(node)
    with training.advancing():
        cluster.start_server(node)
    training.finish()


def test_workers_wait_and_report_why_without_majority(cluster: Cluster, training: Training) -> None:
    """Two of three servers are killed. The workers stall and record a reason, then finish when one server returns."""
    training.until(STEPS // 4)
    cluster.kill(1)
    killed_s = cluster.kill(2)
    training.release()

    def reported_wait(rank: int) -> bool:
        """Count only waits after the kill. The worker may also have waited for the other rank to start."""
        return any(wait.time_s > killed_s for wait in records.read(cluster.workers[rank].record, rank).waits)

    cluster.wait_for(lambda: all(map(reported_wait, cluster.workers)), "the workers to report why they wait")
    for rank, worker in cluster.workers.items():
        assert records.read(worker.record, rank).waits[-1].why
        assert worker.running
    assert training.completed() <= STEPS // 4 + AHEAD, "a step completed without a majority"
    cluster.start_server(2)
    training.finish()


def test_a_killed_worker_takes_its_rank_back(cluster: Cluster, training: Training) -> None:
    training.until(STEPS // 3)
    cluster.workers[1].kill()
    cluster.workers[1].start()
    training.until(2 * STEPS // 3)
    training.finish()


def test_clean_cluster_restart_preserves_every_replica(cluster: Cluster, training: Training) -> None:
    """All servers stop after training and start again. Each replica has the same versions, digests and weights."""
    training.finish()
    before = state_of(cluster, training.model)
    assert all(len(copies) == 3 for copies in before.values())
    assert set(cluster.terminate_all().values()) == {0}
    cluster.start()
    assert state_of(cluster, training.model) == before
