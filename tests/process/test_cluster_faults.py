"""Real processes, real kills: whatever happens to servers, training ends with the bits of the faultless run."""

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
    """A group that holds a part of the model, and the node that leads it."""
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
    """Of a new model, by new workers, with all servers running."""
    cluster.start()
    yield Training(cluster, STEPS, model=tmp_path.name, gated=True)
    for worker in cluster.workers.values():
        worker.kill()
    for file in list(cluster.folder.glob("worker-*")):
        file.rename(tmp_path / file.name)


def follower(cluster: Cluster, name: str) -> int:
    leaders = set(status.leaders(cluster.statuses()).values())
    _, leader = data_leader(cluster, name)
    # In a cluster of three every node may lead something: then one that follows at least in the model's group.
    return min(set(cluster.addresses) - leaders, default=next(node for node in cluster.addresses if node != leader))


VICTIMS: dict[str, Callable[[Cluster, str], int]] = {
    "a follower": follower,
    "a data group's leader": lambda cluster, name: data_leader(cluster, name)[1],
    "group 0's leader": lambda cluster, _: cluster.leader_of(CATALOGUE_GROUP),
}


@pytest.mark.parametrize("victim", VICTIMS)
def test_kill_and_restart(cluster: Cluster, training: Training, victim: str) -> None:
    training.until(STEPS // 4)
    node = VICTIMS[victim](cluster, training.model)
    training.lose(node)
    with training.going():
        cluster.start_server(node)
    training.finish()


def test_without_a_majority_workers_wait_and_say_why(cluster: Cluster, training: Training) -> None:
    training.until(STEPS // 4)
    cluster.kill(1)
    killed_s = cluster.kill(2)
    training.release()

    def says_why(rank: int) -> bool:
        """Since the kill: it may have waited for the other's start, too."""
        return any(wait.time_s > killed_s for wait in records.read(cluster.workers[rank].record, rank).waits)

    cluster.wait_for(lambda: all(map(says_why, cluster.workers)), "workers that say what they wait for")
    for rank, worker in cluster.workers.items():
        assert records.read(worker.record, rank).waits[-1].why
        assert worker.running
    assert training.completed() <= STEPS // 4 + AHEAD, "no step that began after the kill"
    cluster.start_server(2)
    training.finish()


def test_a_killed_worker_takes_its_rank_back(cluster: Cluster, training: Training) -> None:
    training.until(STEPS // 3)
    cluster.workers[1].kill()
    cluster.workers[1].start()
    training.finish()


def test_everything_stops_and_starts_again(cluster: Cluster, training: Training) -> None:
    training.finish()
    before = state_of(cluster, training.model)
    assert all(len(copies) == 3 for copies in before.values())
    assert set(cluster.terminate_all().values()) == {0}
    cluster.start()
    assert state_of(cluster, training.model) == before
