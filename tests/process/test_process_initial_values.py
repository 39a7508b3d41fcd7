"""Ranks that pass different initial values get those of rank 0, or a warning (M3 initial-values-once)."""

import itertools

import numpy as np
import pytest

import paramserver
from paramserver.common.errors import Refusal
from paramserver.lab.cluster import Cluster
from paramserver.wire.methods import Method
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.transport.refusals import to_error

NAMES = (f"initial-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def client():
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def opened(client, name, rank, value, *, lazy=False):
    values = {"same": np.full(2, 0.1, np.float32), "w": np.full(3, value, np.float32)}
    options = {"optimizer": paramserver.sgd(1.0), "ranks": 2, "rank": rank, "weights_codec": "bf16"}
    return client.model(name, values, initial=(lambda: values) if lazy else values, **options)


@pytest.mark.parametrize(("first", "lazy"), [(0, False), (1, False), (1, True)])
def test_a_rank_warns_if_its_values_are_ignored(client, caplog, first, lazy):
    with opened(client, name := next(NAMES), first, 1, lazy=lazy), opened(client, name, 1 - first, 2, lazy=lazy):
        (message,) = caplog.messages
    assert (
        f"ignores the initial values of rank {1 - first}, because another client sent other values for 'w' " in message
    )


def test_equal_values_and_a_restart_cause_no_warning(client, caplog):
    with opened(client, name := next(NAMES), 1, 0.1), opened(client, name, 0, 0.1):
        pass
    opened(client, name, 0, 2).close()
    assert not caplog.messages


@pytest.mark.parametrize("publishes", [False, True])
def test_creation_starts_again_if_the_empty_model_is_deleted_before_the_response(client, monkeypatch, publishes):
    """A client with another spec deletes an empty model, even if the call that creates it has not returned yet."""
    name, command, deleted = next(NAMES), Catalogue._command, []

    async def interleaved(self, method, request, *rest):
        response = await command(self, method, request, *rest)
        if method is not Method.CREATE_MODEL or deleted:
            return response
        deleted.append(await self.describe(name))
        await self.delete(deleted[0], force=False)
        with pytest.raises(Refusal, match="deleted meanwhile") as refused:
            await self._calls.call(method, request, frozenset())  # A retry, as if the first response had been lost.
        raise to_error(refused.value)

    monkeypatch.setattr(Catalogue, "_command", interleaved)
    if publishes:
        with paramserver.Publisher(client, name) as publisher:
            publisher.publish({"w": np.ones(3, np.float32)}, version=1)
    else:
        opened(client, name, 0, 1).close()
    found = client.describe(name)
    assert found.open
    assert found.model > deleted[0].model
