"""A small asynchronous push is one log entry, with its rows, its dense weights and its position (Y7)."""

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.server.catalogue.models import table_groups
from paramserver.server.catalogue.models.table_groups import parts_for
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.worker.push import gradients
from tests.process.online_helpers import table

DENSE = {"w": np.zeros(3, np.float32)}


@pytest.fixture
def entries(cluster, monkeypatch):
    """The data groups' entries as they are applied. Tables are placed as on three servers."""
    monkeypatch.setattr(table_groups, "parts_for", parts_for)
    applied, apply = [], ShardMachine.apply
    monkeypatch.setattr(ShardMachine, "apply", lambda self, entry: applied.append(entry) or apply(self, entry))
    return applied


def opened(client, mode=None):
    tables = {name: table(paramserver.sgd(1.0)) for name in "abc"}
    options = {"optimizer": paramserver.sgd(1.0), "initial": DENSE, "mode": mode or paramserver.asp()}
    return client.model("clicks", tables=tables, ranks=1, rank=0, **options)


def push(model, position, dense=-1.0):
    rows = dict.fromkeys("abc", ([7], np.full((1, 1), -1.0, np.float32)))
    return model.push_pull({"w": np.full(3, dense, np.float32)}, rows=rows, position=position).result()


def counts(model):
    return {
        *model.pull()["w"],
        *(rows[0, 0] for rows in model.tables.lookup(dict.fromkeys("abc", np.array([7]))).values()),
    }


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.ssp(1)], ids=str)
def test_tables_dense_weights_and_position_share_one_entry(entries, client, mode):
    with opened(client, mode) as model:
        entries.clear()
        assert [push(model, step)["w"][0] for step in range(5)] == [1, 2, 3, 4, 5]
        assert len(entries) == 5
    with opened(client, mode) as model:
        assert (model.position, model.pending_position, counts(model)) == (4, None, {5})


def test_large_position_is_stored_before_its_push(entries, client):
    with opened(client) as model:
        entries.clear()
        push(model, "x" * 30_000)
        assert len(entries) == 2
    assert len(opened(client).position) == 30_000


def test_push_that_the_leader_rejects_leaves_neither_rows_nor_a_position(entries, client, monkeypatch):
    monkeypatch.setattr(gradients.GradientPreparer, "_finite", lambda *_: gradients.PushKind.GRADIENT)
    with opened(client) as model:
        push(model, 1)
        with pytest.raises(errors.NonFinite):
            push(model, 2, dense=np.nan)
    with opened(client) as model:
        assert (model.position, model.pending_position, counts(model)) == (1, None, {1})
