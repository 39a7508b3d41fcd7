"""A passed barrier belongs to the job that passed it (L5 one-job)."""

import random

import numpy as np
import pytest

import paramserver
from paramserver import errors

ZERO = {"w": np.zeros(1, np.float32)}


def opened(client, rank, name="m"):
    return client.model(name, optimizer=paramserver.sgd(1.0), initial=ZERO, rank=rank, ranks=2)


def run_job(cluster, name, steps, *, prepares):
    """Train with a barrier in each step. With `prepares`, the workers also meet before they open the model."""

    def worker(rank):
        client = cluster.connect()
        took_part = [client.barrier("prepared", parties=2, step=0)] if prepares else []
        with opened(client, rank, name) as model:
            for step in range(steps):
                took_part.append(client.barrier("step", parties=2, step=step))
                model.push(ZERO).result()
        return took_part

    return cluster.together(worker, range(2))


@pytest.mark.parametrize("seed", range(6))
def test_only_a_worker_of_the_same_job_passes_alone(cluster, client, seed):
    """Jobs follow each other with the same barriers. Each has a new model, under the old name or another."""
    source, name = random.Random(seed), "m"
    prepares = source.random() < 0.5
    for number in range(3):
        steps = source.randint(1, 4)
        assert all(map(all, run_job(cluster, name, steps, prepares=prepares))), "a barrier let a worker through"

        restarted = cluster.connect()
        assert not prepares or restarted.barrier("prepared", parties=2, step=0, timeout=2) is False
        with opened(restarted, 0, name):
            assert restarted.barrier("step", parties=2, step=source.randrange(steps), timeout=2) is False

        if prepares or source.random() < 0.5:
            client.delete(name)
        else:
            name = f"m{number}"
        early = cluster.connect()
        if prepares:
            with pytest.raises(errors.DeadlineExceeded, match="parties have arrived"):
                early.barrier("prepared", parties=2, step=0, timeout=2)
        else:
            with opened(early, 0, name), pytest.raises(errors.DeadlineExceeded, match="parties have arrived"):
                early.barrier("step", parties=2, step=0, timeout=2)


def test_a_client_that_outlives_its_model_waits_again(cluster):
    """As in a notebook, the same clients meet again before they have created the next model."""
    clients = [cluster.connect(), cluster.connect()]

    def worker(rank):
        opened(clients[rank], rank).close()
        return clients[rank].barrier("done", parties=2, step=0)

    assert all(cluster.together(worker, range(2)))
    clients[0].delete("m")
    with pytest.raises(errors.DeadlineExceeded, match="parties have arrived"):
        clients[1].barrier("done", parties=2, step=0, timeout=2)


def test_a_job_keeps_its_barriers_through_a_change_of_its_model(cluster):
    run_job(cluster, "m", 2, prepares=False)
    restarted, larger = cluster.connect(), ZERO | {"v": np.zeros(1, np.float32)}
    change = paramserver.Change()
    restarted.model("m", optimizer=paramserver.sgd(1.0), initial=larger, rank=0, ranks=2, change=change)
    assert restarted.barrier("step", parties=2, step=1, timeout=2) is False
