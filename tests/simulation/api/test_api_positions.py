"""Plain `position=` counts each event once, in any loop and after any other holder of the rank (S27 positions)."""

import asyncio
from contextlib import contextmanager

import pytest

import paramserver
from paramserver import errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.cluster.rank_values import RankValueCalls
from tests.process.online_helpers import MODES, counter, events

ALL_MODES = MODES | {"elastic": paramserver.bsp(elastic=True)}


@contextmanager
def frozen(client, model):
    """End the worker's lease, and keep the worker from claiming its rank again."""
    lease = model._engine.lease
    client.run(lease._claiming.acquire())
    client.run(lease.close())
    client.run(lease.release())
    yield
    client._thread.call_soon(lease._claiming.release)


@pytest.mark.parametrize("mode", ALL_MODES)
@pytest.mark.parametrize("block_bytes", [4096, 16384], ids=["three groups", "one group"])
def test_loop_that_reads_the_next_batch_during_a_push_counts_each_event_once(client, mode, block_bytes):
    model, pushed = counter(client, "overlap", ALL_MODES[mode], block_bytes=block_bytes), None
    while (start := model.position or 0) < 12:
        end = model.pending_position or start + 3
        if pushed:
            pushed.result()
        pushed = model.push(events(end - start), position=end)
    pushed.result()
    assert (set(model.pull()["w"]), model.position, model.step) == ({12}, 12, 4)


def test_position_goes_back_if_the_push_in_flight_is_abandoned(client):
    model = counter(client, "abandoned", paramserver.asp())
    model.push(events(1), position=1).result()
    client.mute(model._engine.model.shards[1].group)
    with pytest.raises(errors.DeadlineExceeded):
        model.push(events(1), position=2, timeout=1).result()
    with pytest.raises(errors.FailedPrecondition, match="still in flight"):
        model.push(events(1), position=3)
    model.close()
    assert (model.position, model.pending_position) == (1, 2)


@pytest.mark.parametrize("mode", ALL_MODES)
@pytest.mark.parametrize("pushed_before", [True, False], ids=["later push", "first push"])
def test_worker_that_returns_after_a_successor_gets_an_error(cluster, client, mode, pushed_before):
    model = counter(client, "returns", ALL_MODES[mode])
    if pushed_before:
        model.push(events(10), position=10).result()
    with frozen(client, model), counter(cluster.connect(), "returns", ALL_MODES[mode]) as successor:
        successor.push(events(15 - (successor.position or 0)), position=15).result()
    with pytest.raises(errors.RankTaken, match="another worker held rank 0"):
        model.push(events(20), position=30).result()
    model.close()
    with counter(client, "returns", ALL_MODES[mode]) as again:
        assert (again.position, again.pending_position, set(again.pull()["w"])) == (15, None, {15})


def test_asynchronous_push_without_a_position_is_no_duplicate_of_a_successors(cluster, client):
    model = counter(client, "plain", paramserver.asp())
    with frozen(client, model), counter(cluster.connect(), "plain", paramserver.asp()) as successor:
        successor.push(events(1)).result()
    with pytest.raises(errors.RankTaken, match="another worker held rank 0"):
        model.push(events(2)).result()


def test_worker_without_a_successor_returns_to_its_rank(client):
    model = counter(client, "alone", paramserver.asp())
    model.push(events(1), position=1).result()
    with frozen(client, model):
        pass
    client.run(model._engine.lease.reclaim(model._engine.lease.lease_epoch))
    model.push(events(2), position=3).result()
    assert (model.position, set(model.pull()["w"])) == (3, {3})


@pytest.mark.parametrize("mode", MODES)
def test_save_that_loses_its_pin_before_reading_the_positions_fails(cluster, client, tmp_path, monkeypatch, mode):
    """The saver has all weights, and then stalls beyond its lease. Later pushes replace the positions that it needs."""
    model, read_records = counter(client, "late", MODES[mode]), RankValueCalls.all
    model.push(events(1), position=1).result()

    async def stalled(values, steps):
        await asyncio.sleep(40)
        return await read_records(values, steps)

    monkeypatch.setattr(RankValueCalls, "all", stalled)
    monkeypatch.setattr(Saver, "keep", lambda *_: asyncio.Event().wait())
    saving = cluster.start_thread(cluster.connect().save, "late", tmp_path / "late.npz")
    while not saving.done():
        sleep(5)
        model.push(events(1), position=model.position + 1).result()
    with pytest.raises(errors.FailedPrecondition, match="no longer keep version"):
        saving.result()
    assert not (tmp_path / "late.npz").exists()
