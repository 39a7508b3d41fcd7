"""Handles without a rank follow changes and divisions (T13 readers-follow), and leak nothing when they are dropped."""

import asyncio
import gc
import weakref
from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver import Change
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.numerics.tables.spec import Member
from paramserver.server.catalogue.reconciler import ShardReconciler
from paramserver.server.shard.machine.commands import DeleteShard
from paramserver.worker.cluster.catalogue import Catalogue
from tests.process.changes_helpers import NAMES, ROW, TABLE, day, opened

AFTER_ONE_STEP = -0.5


def row_of(handle, table="user"):
    return float(handle.tables[table].lookup([1])[0, 0])


def lookup(handle):
    return row_of(handle)


def lookup_later(handle):
    keys = np.array([1])
    later = handle.tables["user"].lookup_later(keys)
    keys[0] = 2  # The lookup is repeated after the change, and must not see this.
    return float(later.result()[0, 0])


@pytest.mark.parametrize("read", [lookup, lookup_later])
def test_lookups_follow_changes_and_a_division(client, read):
    """The second change puts a new table first, and the handle misses two generations at once."""
    day(client, name := next(NAMES))
    reader = client.model(name)
    rows = [read(reader)]
    day(client, name, Change(fresh=["top"]))
    rows.append(read(reader))
    day(client, name, Change(name="shops"), tables=["shop", "user"])
    client.divide(name)
    rows.append(read(reader))
    assert rows == sorted(set(rows), reverse=True)
    assert rows[-1] == row_of(client.model(name))


def test_a_linearizable_read_sees_pushes_after_a_change_although_the_old_model_is_dropped_late(client, monkeypatch):
    """The groups would confirm the old model's rows for as long as they keep it."""
    day(client, name := next(NAMES))
    reader, run = client.model(name), ShardReconciler._run

    async def deleting_late(reconciler, group, command):
        await asyncio.sleep(5 if isinstance(command, DeleteShard) else 0)
        return await run(reconciler, group, command)

    monkeypatch.setattr(ShardReconciler, "_run", deleting_late)
    day(client, name, Change(fresh=["top"]))
    assert reader.tables["user"].lookup([1], consistency=paramserver.LINEARIZABLE)[0, 0] == row_of(client.model(name))


def test_a_reader_follows_even_if_that_takes_longer_than_its_timeout(client, monkeypatch):
    """The metadata group responds after 80 ms, so no single call of 100 ms can find the change and then read."""
    day(client, name := next(NAMES))
    table, describe = client.model(name).tables["user"], Catalogue.describe
    client.divide(name)

    async def slowly(*arguments, **options):
        await asyncio.sleep(0.08)
        return await describe(*arguments, **options)

    monkeypatch.setattr(Catalogue, "describe", slowly)
    failed = [table.lookup_later([1], timeout=0.1).exception() is not None for _ in range(6)]
    assert (failed[0], failed[-2:]) == (True, [False, False])


def test_contains_and_totals_follow_a_change(client):
    day(client, name := next(NAMES))
    first, second = client.model(name), client.model(name)
    day(client, name, Change(name="shops"), tables=["shop", "user"])
    assert first.tables["user"].contains([1, 2]).tolist() == [True, False]
    assert second.totals().pushes == 2


@pytest.mark.parametrize("out", ["none", "tensors", "arrays"])
def test_a_pull_returns_the_tensors_that_the_handle_was_opened_with(client, out):
    """A new first layer moves the others. A buffer from before the change still gets each tensor's own values."""
    day(client, name := next(NAMES))
    day(client, name, Change(fresh=["top"]))
    reader = client.model(name)
    buffer = {"none": None, "tensors": reader.pull(), "arrays": dict(reader.pull())}[out]
    day(client, name, Change(name="deeper"), sizes={"first": 4, "low": 3, "top": 2})
    weights = reader.pull(out=buffer)
    assert {key: one.tolist() for key, one in (buffer or weights).items()} == {"low": [-3] * 3, "top": [-2] * 2}
    assert (weights.version, reader.pull(["top"])["top"].tolist()) == (3, [-2, -2])
    assert reader.pull(if_newer_than=3) is None


@pytest.mark.parametrize(
    ("change", "tables", "cause"),
    [
        (Change(remove=["user"]), ["shop"], "'user' .* was removed by a change at step 1"),
        (Change(rename={"user": "buyer"}), ["buyer", "shop"], "'user' .* was renamed to 'buyer'"),
        ([Change(remove=["user"]), Change(name="again")], ["user", "shop"], "'user' .* was reset by a change"),
    ],
)
def test_a_table_that_was_not_kept_raises_and_the_others_continue(client, change, tables, cause):
    day(client, name := next(NAMES), Change(name="first"), tables=["user", "shop"])
    reader = client.model(name)
    opened(client, name, [Change(name="first"), *np.atleast_1d(change)], tables=tables).close()
    for _ in range(2):
        with pytest.raises(FailedPrecondition, match=cause):
            row_of(reader)
        assert row_of(reader, "shop") == pytest.approx(AFTER_ONE_STEP)


def test_a_tensor_that_was_reset_raises_and_the_others_continue(client):
    day(client, name := next(NAMES), Change(name="first"))
    reader = client.model(name)
    opened(client, name, [Change(name="first"), Change(fresh=["top"])]).close()
    with pytest.raises(FailedPrecondition, match=r"'top' .* was reset by a change at step 1"):
        reader.pull()
    assert reader.pull(["low"])["low"].tolist() == [-1] * 3


def test_members_of_a_shared_table_follow_but_its_stored_keys_do_not(client):
    """A new member takes the number of `user`, so a stored key would silently read another table's row."""

    def train(members, change=None):
        table = replace(TABLE, members=tuple(Member(one, 5, 0.0, 1) for one in members))
        with client.model(name, tables={"all": table}, rank=0, change=change) as model:
            model.push(rows={"all": (model.tables["user"]._place.stored_keys([1]), ROW)}).result()

    name = next(NAMES)
    train(["user", "zone"])
    reader = client.model(name)
    train(["city", "user", "zone"], Change(name="cities"))
    assert row_of(reader) == row_of(client.model(name)) < AFTER_ONE_STEP
    with pytest.raises(FailedPrecondition, match="now stores other tables"):
        row_of(reader, "all")


@pytest.mark.parametrize("changes_afterwards", [False, True])
def test_a_restore_is_never_followed(client, tmp_path, changes_afterwards):
    """The checkpoint has the same step and spec, and a later change must not hide the restore."""
    day(client, name := next(NAMES))
    client.save(name, tmp_path / "saved.npz")
    reader = client.model(name)
    client.load(tmp_path / "saved.npz", replace=True)
    if changes_afterwards:
        client.divide(name)
    for read in row_of, paramserver.Model.pull:
        with pytest.raises(FailedPrecondition, match="loaded from a checkpoint"):
            read(reader)


def test_a_recreated_model_is_never_followed(client):
    day(client, name := next(NAMES))
    reader = client.model(name)
    client.delete(name)
    day(client, name)
    client.divide(name)
    with pytest.raises((FailedPrecondition, NotFound)):
        row_of(reader)


def test_a_subscribers_old_version_keeps_its_rows_after_a_change(client):
    day(client, name := next(NAMES))
    subscriber = paramserver.Subscriber(client, name, cache_rows=0)
    before = subscriber.pull()
    day(client, name, Change(name="shops"), tables=["shop", "user"])
    row = before.tables["user"].lookup([1])
    after = subscriber.pull()
    assert (after.epoch, sorted(after.tables)) == (2, ["shop", "user"])
    assert before.tables["user"].lookup([1]).tolist() == after.tables["user"].lookup([1]).tolist() == row.tolist()


def test_a_dropped_handle_is_freed_without_the_garbage_collector(client):
    """A service that opens a handle per request would otherwise collect thousands of connections between two runs."""
    day(client, name := next(NAMES))
    gc.disable()
    try:
        reader = client.model(name)
        row_of(reader), reader.pull()
        handle, following = weakref.ref(reader._handle), reader._handle.following
        del reader
        client.models()
        assert handle() is None
        assert following._is_closed
    finally:
        gc.enable()


def test_a_handle_that_only_reads_has_no_engine(client):
    day(client, name := next(NAMES))
    with client.model(name) as reader:
        row_of(reader), reader.pull(), reader.totals(), reader.absent_ranks()
        assert (reader.rank, reader.spec.name, reader.why()) == (None, name, "")
    assert reader._handle._engine is None


def test_a_table_keeps_its_dropped_handle_open(client):
    day(client, name := next(NAMES))
    table = client.model(name).tables["user"]
    gc.collect()
    assert table.lookup([1])[0, 0] == pytest.approx(AFTER_ONE_STEP)


def test_closing_the_client_releases_a_dropped_member(cluster, client):
    zeros = {"w": np.zeros(2, np.float32)}
    options = {"optimizer": paramserver.sgd(1.0), "mode": paramserver.rounds(), "ranks": 2}
    other = cluster.connect()
    other.model("rounds", zeros, initial=zeros, **options).join()
    gc.collect()
    assert client.models()[0].ranks_held == 1
    other.close()
    assert client.models()[0].ranks_held == 0
