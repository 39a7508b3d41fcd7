"""Online learning through the public API: overflow, positions and changes."""

import asyncio

import numpy as np
import pytest

import paramserver
from paramserver import Change, NonFinite, errors
from paramserver.worker import plain_data
from paramserver.worker.api.model.model import steps_of
from paramserver.worker.checkpoint import files
from paramserver.worker.push import gradients
from paramserver.worker.push.shard_push import ShardPush
from paramserver.worker.tables import gradient as row_gradients
from tests.abandoning import abandon_push
from tests.process.online_helpers import COMPAT, DENSE, MODES, counter, dense, events, rows, table

ELASTIC = paramserver.bsp(elastic=True)


def mixed(client, name, **options):
    tables = {"t": table(paramserver.ftrl(0.1))}
    return client.model(name, optimizer=paramserver.adam(0.1), initial=DENSE, tables=tables, rank=0, **options)


def push_half(client, model, monkeypatch, count, position):
    """Push to the first data group only, and close the handle."""
    run_from, step = ShardPush.run_from, model.step
    with monkeypatch.context() as patch:
        patch.setattr(
            ShardPush, "run_from", lambda self, *at: run_from(self, *at) if 0 in self.unacknowledged else None
        )
        model.push(events(count), position=position)
        abandon_push(model)
        while client.model(model.name).pull(consistency=paramserver.LINEARIZABLE).versions[0] <= step:
            pass
        model.close()


def tuned(client, name, optimizer, change=None):
    return client.model(name, tables={"t": table(optimizer)}, mode=paramserver.asp(), rank=0, change=change)


@pytest.mark.parametrize("mode", [*MODES.values(), ELASTIC], ids=str)
def test_gradient_that_would_overflow_is_rejected_with_its_name(client, mode):
    model = mixed(client, f"rejected {mode}", mode=mode, ranks=1)
    with pytest.raises(errors.NonFinite, match=r"tensor 'b' at element 1, above .* would overflow the optimizer"):
        model.push(dense(1e20), rows=rows([7], 1))
    with pytest.raises(errors.NonFinite, match=r"table 't' at key 7, above .* would overflow the optimizer"):
        model.push(dense(1), rows=rows([7] * 100, 1e18))
    model.push(dense(1), rows=rows([7], 1)).result()
    assert (model.step, model.counts.rejected) == (1, 2)


def test_round_rejects_a_contribution_that_would_overflow(client):
    model = client.model("rounds", optimizer=paramserver.adam(0.1), initial=DENSE, mode=paramserver.rounds())
    model.join()
    with pytest.raises(errors.NonFinite, match="tensor 'b'"):
        model.contribute(dense(1e20))


def test_gradient_that_would_overflow_is_skipped(client):
    model = mixed(client, "skipped", non_finite=NonFinite.SKIP)
    model.push(dense(1e20), rows=rows([7], 1)).result()
    weights = model.push_pull(dense(1), rows=rows([7], 1e20)).result()
    assert (model.step, model.counts.skipped, weights.flat.any(), model.totals().rows) == (2, 2, False, {"t": 0})


@pytest.mark.parametrize("option", ["clip_norm", "max_grad_norm"])
def test_large_gradient_is_accepted_if_it_is_clipped(client, option):
    model = mixed(client, option, **{option: 1.0})
    weights = model.push_pull(dense(1e25), rows=rows([7], 1e25)).result()
    assert (weights["b"][1], model.tables["t"].lookup([7])[0, 0]) == pytest.approx((-0.1, -0.0414), abs=1e-3)


@pytest.mark.parametrize(("values", "named"), [((1e20, 1), "tensor 'b' element 1"), ((1, 1e20), "table 't' at key 7")])
def test_leader_rejects_the_overflow_of_an_older_client(client, monkeypatch, values, named):
    monkeypatch.setattr(gradients, "dense_limit", lambda *_: np.inf)
    monkeypatch.setattr(row_gradients, "row_limit", lambda *_: np.inf)
    with pytest.raises(errors.NonFinite, match=f"do not overflow the optimizer.*{named}"):
        mixed(client, named).push(dense(values[0]), rows=rows([7], values[1])).result()


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.rotating(2)
def test_half_a_push_is_repeated_exactly_also_from_a_checkpoint(client, mode, monkeypatch, tmp_path):
    model = counter(client, f"half {mode}", MODES[mode])
    assert (model.position, model.pending_position) == (None, None)
    model.push_pull(events(3), position={0: 1, 1: 2}).result()
    assert (model.position, model.pending_position) == ({0: 1, 1: 2}, None)
    push_half(client, model, monkeypatch, 4, {0: 5, 1: 2})
    client.save(model.name, tmp_path / "half.npz", **({"step": 1} if mode == "bsp" else {}))
    client.load(tmp_path / "half.npz", name=f"loaded {mode}")
    for name in (model.name, f"loaded {mode}"):
        with client.model(name, rank=0) as again:
            assert (again.position, again.pending_position) == ({0: 1, 1: 2}, {0: 5, 1: 2})
            for other in (None, {0: 6, 1: 2}):
                with pytest.raises(errors.FailedPrecondition, match="interrupted push"):
                    again.push(events(5), position=other)
            assert set(again.push_pull(events(4), position={1: 2, 0: 5}).result()["w"]) == {7}
            again.push(events(0)).result()
        with client.model(name, rank=0) as again:
            assert (again.step, again.position, again.pending_position) == (3, {0: 5, 1: 2}, None)


def test_change_waits_for_half_a_batch_to_be_completed(client, monkeypatch):
    push_half(client, counter(client, "changed", paramserver.asp()), monkeypatch, 4, 4)
    added = {"tables": {"t": table(paramserver.sgd(1))}, "change": Change()}
    with pytest.raises(errors.FailedPrecondition, match="only a part of the last batch of rank 0"):
        counter(client, "changed", paramserver.asp(), **added)
    with counter(client, "changed", paramserver.asp()) as model:
        model.push(events(4), position=4).result()
    model = counter(client, "changed", paramserver.asp(), **added)
    assert (model.position, set(model.pull()["w"])) == (4, {4})


def test_no_block_is_sent_before_the_position_is_durable(client, monkeypatch):
    model = counter(client, "order", paramserver.asp())
    monkeypatch.setattr(type(model._engine.values), "put", lambda *_: asyncio.Event().wait())
    with pytest.raises(errors.DeadlineExceeded, match="position of step 0 is not stored"):
        model.push(events(1), position=1, timeout=0.2).result()
    assert client.model("order").totals().pushes == 0


def test_rejected_push_stores_no_position(client):
    model = counter(client, "unsent", paramserver.asp())
    with pytest.raises(errors.NonFinite):
        model.push(events(np.nan), position=1)
    with pytest.raises(errors.InvalidArgument, match="position takes at least"):
        model.push(events(1), position="x" * 140_000)
    step = model.begin(position=2)
    step.put("w", events(2)["w"])
    step.finish().result()
    assert (model.position, model.pending_position) == (2, None)
    with pytest.raises(errors.FailedPrecondition, match="rank"):
        _ = client.model("unsent").position


def test_elastic_rank_repeats_only_a_batch_whose_outcome_is_unknown(client, monkeypatch, caplog):
    """Rank 1 leaves twice, and rank 0 continues alone. The second time, the push of rank 1 was not sent."""

    def opened(rank):
        return counter(client, "elastic", ELASTIC, rank, ranks=2)

    with opened(1) as leaving:
        leaving.push(events(1), position=1).result()
    with opened(0) as other:
        other.push(events(1)).result()
    leaving = opened(1)
    assert (leaving.position, leaving.pending_position, "may count twice" in caplog.text) == (1, None, False)
    with monkeypatch.context() as patch:
        patch.setattr(ShardPush, "run_from", lambda self, *at: None)
        leaving.push(events(1), position=2)
        abandon_push(leaving)
        while steps_of(leaving).get_record(2, "position", 1, None)[0].step < 2:
            pass
        leaving.close()
    with opened(0) as other:
        other.push(events(1)).result()
    leaving = opened(1)
    assert (leaving.position, leaving.pending_position, "may count twice" in caplog.text) == (1, 2, True)


def test_each_rank_keeps_its_position_when_ranks_are_added(client):
    models = [counter(client, "resized", paramserver.bsp(), rank, ranks=2) for rank in range(2)]
    for pushed in [model.push(events(1), position=10 + model.rank) for model in models]:
        pushed.result()
    for model in models:
        model.close()
    options = {"ranks": 3, "change": Change(ranks=3)}
    assert [counter(client, "resized", paramserver.bsp(), rank, **options).position for rank in range(3)] == [
        10,
        11,
        None,
    ]


def test_stored_positions_are_read(client):
    client.load(COMPAT / "checkpoint-positions.npz", name="stored positions")
    model = client.model("stored positions", rank=0)
    assert (model.position, model.pending_position) == ({0: 1, 1: 2}, {0: 5, 1: 2})
    (record,) = files.read(COMPAT / "checkpoint-positions.npz").records
    assert (record.key, record.step, len(plain_data.loads(record.value))) == ("position", 1, 2)


def test_higher_l1_keeps_the_state_and_gives_the_weights_of_ftrl(client, tmp_path):
    """After one push, z is the gradient for any `l1`. The changed model equals one that always had that `l1`."""
    first, second = (
        ([1, 2, 3], np.array([[0.5], [2], [-8]], np.float32)),
        ([1, 2, 3], np.full((3, 1), 0.25, np.float32)),
    )
    low, high = paramserver.ftrl(0.1, l1=0.1), paramserver.ftrl(0.1, l1=3, l2=0.5)
    with tuned(client, "l1", low) as model, tuned(client, "always", high) as always:
        model.push(rows={"t": first}, position=3).result()
        always.push(rows={"t": first}).result()
    with pytest.raises(errors.SpecMismatch, match=r"Change\(\)"):
        tuned(client, "l1", high)
    with tuned(client, "l1", high, Change(name="sparser")) as model, tuned(client, "always", high) as always:
        assert (model.step, model.position, model.tables["t"].lookup([1, 2]).any()) == (1, 3, False)
        assert "set l1=3.0 for t instead of 0.1, l2=0.5" in str(model.spec.history[-1])
        for one in (model, always):
            one.push(rows={"t": second}).result()
            one.save(tmp_path / f"{one.name}.npz")
    with np.load(tmp_path / "l1.npz") as changed, np.load(tmp_path / "always.npz") as expected:
        for name in ("weights", "optimizer/linear", "optimizer/square_sum"):
            assert changed[f"tables/t/{name}"].tobytes() == expected[f"tables/t/{name}"].tobytes()
    with pytest.raises(errors.InvalidArgument, match=r"the script has l1=0\.1"):
        tuned(client, "l1", low, Change(name="sparser"))


def test_change_sets_a_tables_rate_but_not_its_kind_of_optimizer(client):
    with tuned(client, "rate", paramserver.adagrad(1.0)) as model:
        model.push(rows=rows([1], 3)).result()
    with tuned(client, "rate", paramserver.adagrad(0.5), Change()) as model:
        model.push(rows=rows([1], 4)).result()
        assert model.tables["t"].lookup([1])[0, 0] == pytest.approx(-1 - 0.5 * 4 / 5)
    with pytest.raises(errors.InvalidArgument, match="was trained with Adagrad"):
        tuned(client, "rate", paramserver.ftrl(0.5), Change(name="another optimizer"))
