"""Every model accepts `set_learning_rate`, `hyperparameters=` and `max_grad_norm=`, however it was created."""

import random
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.numerics.types import FLOAT

ONES = {"a": np.ones(1500, FLOAT), "b": np.ones(10, FLOAT)}
ZEROS = {name: 0 * array for name, array in ONES.items()}
NORM = 1510**0.5
FORMS = {
    "plain": {},
    "clipped": {"max_grad_norm": 1e6},
    "one group": {"param_groups": []},
    "two groups": {"param_groups": [{"params": ["b"], "weight_decay": 0.0}]},
}
OPTIMIZERS = [
    paramserver.sgd(0.1, weight_decay=0.1),
    paramserver.momentum(0.1),
    paramserver.adamw(0.01, weight_decay=0.1),
    paramserver.adagrad(0.1, lr_decay=0.1),
]
CHECKPOINT = Path(__file__).parents[2] / "compat" / "checkpoint-9-norms.npz"


def opened(client, name="m", **options):
    return client.model(name, **{"optimizer": paramserver.sgd(1.0), "initial": ZEROS, "rank": 0, **options})


def change_of(model, tensor="a", **options):
    """Push ones, and return by how much the step lowers the tensor."""
    before = model.pull()[tensor][0]
    return float(before - model.push_pull(ONES, **options).result()[tensor][0])


@pytest.mark.parametrize("mode", [paramserver.bsp(), paramserver.asp()], ids=str)
@pytest.mark.parametrize("form", ["plain", "one group", "two groups"])
def test_a_pushed_rate_holds_for_one_step_and_a_changed_rate_for_all_others(client, form, mode):
    model = opened(client, mode=mode, **FORMS[form])
    assert change_of(model, hyperparameters={"learning_rate": 0.5}) == 0.5
    assert change_of(model) == 1
    model.set_learning_rate(0.25)
    assert change_of(model) == 0.25
    assert change_of(model, hyperparameters={"lr": 2}) == 2
    assert change_of(model, hyperparameters={"lr": 1}) == 1, "the rate of the spec is a rate like any other"
    assert change_of(model, hyperparameters={"weight_decay": 0}) == 0.25


def test_a_changed_rate_scales_groups_and_tables_and_survives_a_checkpoint(client, tmp_path):
    tables = {"t": paramserver.table(1, paramserver.sgd(8.0), max_rows=10)}
    model = opened(client, param_groups=[{"params": ["b"], "lr": 4.0}], tables=tables, max_grad_norm=1e6)
    model.set_learning_rate(0.25)
    model.save(tmp_path / "m.npz")
    client.load(tmp_path / "m.npz", name="copy")
    copy, keys = client.model("copy", rank=0), np.array([7])
    before = copy.tables["t"].lookup(keys)
    weights = copy.push_pull(ONES, rows={"t": (keys, np.ones((1, 1), FLOAT))}).result()
    assert (weights["a"][0], weights["b"][0]) == (-0.25, -1)
    assert (before - copy.tables["t"].lookup(keys)).item() == pytest.approx(2)


@pytest.mark.parametrize("form", FORMS)
def test_clipping_can_be_turned_on_changed_and_turned_off(client, form):
    options = {name: value for name, value in FORMS[form].items() if name != "max_grad_norm"}
    opened(client, **FORMS[form]).close()
    for limit in (None, 1.0, 2.0, None):
        with opened(client, **options, max_grad_norm=limit) as model:
            assert change_of(model) == pytest.approx(1 if limit is None else limit / NORM, rel=1e-4)
            assert model.grad_norm == (None if limit is None else pytest.approx(NORM))
    with client.model("m", rank=0, max_grad_norm=1.0) as model:
        assert change_of(model) == pytest.approx(1 / NORM, rel=1e-4)


def test_a_spec_and_a_change_accept_clipping(client):
    with client.model("m", paramserver.Spec(ONES, paramserver.adam()), initial=ZEROS, rank=0, max_grad_norm=1) as model:
        trained = model.push_pull(ONES).result()["a"].copy()
    larger = ZEROS | {"c": np.zeros(3, FLOAT)}
    model = opened(client, optimizer=paramserver.adam(), initial=larger, max_grad_norm=1, change=paramserver.Change())
    assert np.array_equal(model.pull()["a"], trained)
    assert model.push_pull(larger).result().version == 2


@pytest.mark.parametrize("seed", range(8))
def test_both_stored_forms_train_alike(cluster, client, tmp_path, seed):
    """Two ranks clip, skip, omit tensors and change the rate at random. Between the runs, the model is reloaded."""
    results = []
    for form in ("plain", "one group"):
        source, numbers, norms = random.Random(seed), np.random.default_rng(seed), []
        options = {"optimizer": OPTIMIZERS[seed % 4], "ranks": 2, "block_bytes": 4096, "non_finite": "skip"}
        opened(client, f"{form} 0", **options, **FORMS[form], rank=None)
        for run, limit in enumerate((1.0, None, 30.0)):
            own = options | {"max_grad_norm": limit, "local_update": seed >= 4}
            models = [opened(cluster.connect(), f"{form} {run}", **own, rank=rank) for rank in range(2)]
            for _ in range(4):
                if source.random() < 0.3:
                    models[0].set_learning_rate(source.random())
                given = source.choice((None, {"lr": source.random()}, {"weight_decay": source.random()}))
                scale, names = source.choice((1, 1, 1, np.nan)), source.choice(("a", "b", "ab", "ab"))
                pushes = [{one: scale * numbers.standard_normal(ONES[one].size, FLOAT) for one in names} for _ in "01"]
                pairs = zip(models, pushes, strict=True)
                for future in [model.push_pull(push, partial=True, hyperparameters=given) for model, push in pairs]:
                    future.result()
                norms.append(repr(models[1].grad_norm))
            client.save(f"{form} {run}", tmp_path / f"{form} {run}.npz")
            client.load(tmp_path / f"{form} {run}.npz", name=f"{form} {run + 1}")
        assert bool(models[0].spec.param_groups) is (form != "plain")
        results.append((norms, models[0].pull().flat.copy()))
    assert results[0][0] == results[1][0]
    np.testing.assert_allclose(results[0][1], results[1][1], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(("saved", "existing"), [("plain", "clipped"), ("clipped", "plain")])
def test_a_checkpoint_replaces_a_model_that_was_created_with_other_clipping(client, tmp_path, saved, existing):
    with opened(client, "saved", **FORMS[saved]) as model:
        change_of(model)
        model.save(tmp_path / "m.npz")
    with opened(client, **FORMS[existing]) as model:
        change_of(model, hyperparameters={"lr": 5})
    with pytest.raises(errors.FailedPrecondition, match="would replace"):
        client.load(tmp_path / "m.npz", name="m")
    client.load(tmp_path / "m.npz", name="m", replace=True)
    assert opened(client, **FORMS[existing]).push_pull(ONES).result()["a"][0] == -2
    opened(client, "other", **FORMS[existing], ranks=2, rank=None)
    with pytest.raises(errors.SpecMismatch, match=r"it has ranks 2, but the request has ranks 1\b"):
        client.load(tmp_path / "m.npz", name="other", replace=True)


def clipped_once(client):
    model = client.model("m", paramserver.Spec(ONES, paramserver.adam()), initial=ZEROS, rank=0, max_grad_norm=1.0)
    model.push_pull(ONES).result()
    return model


def test_a_stored_checkpoint_with_norms_resumes_bit_identically(client):
    client.load(CHECKPOINT, name="stored")
    expected = clipped_once(client).push_pull(ONES).result()
    assert client.model("stored", rank=0, max_grad_norm=1.0).push_pull(ONES).result().digest() == expected.digest()


@pytest.mark.parametrize("created", ["plain", "clipped"])
@pytest.mark.parametrize("asked", ["plain", "clipped"])
def test_a_mismatch_names_only_what_the_script_has_changed(client, created, asked):
    opened(client, **FORMS[created]).close()
    with pytest.raises(errors.SpecMismatch, match=r"it has ranks 1, but the request has ranks 2\b"):
        opened(client, **FORMS[asked], ranks=2)
    with pytest.raises(errors.SpecMismatch, match=r"set_learning_rate\(0\.5\)") as raised:
        opened(client, **FORMS[asked], optimizer=paramserver.sgd(0.5))
    assert "block_bytes" not in str(raised.value)
    assert "param_groups" not in str(raised.value)
    with pytest.raises(errors.SpecMismatch, match="request has block_bytes 4096"):
        opened(client, **FORMS[asked], block_bytes=4096)


def test_a_mismatch_of_sizes_does_not_name_the_default_block_size(client):
    opened(client).close()
    with pytest.raises(errors.SpecMismatch, match="shape") as raised:
        client.model("m", {"a": (3_000_000,), "b": (10,)}, optimizer=paramserver.sgd(1.0))
    assert "block_bytes" not in str(raised.value)


@pytest.mark.parametrize("limit", [None, 1.0])
def test_errors_about_a_model_of_tables_do_not_name_an_optimizer_of_its_own(client, limit):
    def tables(rate):
        return {"tables": {"w": paramserver.table(1, paramserver.ftrl(rate), max_rows=100)}, "max_grad_norm": limit}

    model = client.model("clicks", **tables(0.5), rank=0)
    with pytest.raises(errors.InvalidArgument, match="has only tables, which cannot change beta"):
        model.push_pull(rows={}, partial=True, hyperparameters={"beta": 1})
    model.close()
    with pytest.raises(errors.SpecMismatch, match=r"it has tables\['w'\]\.optimizer") as raised:
        client.model("clicks", **tables(0.1))
    assert "Sgd" not in str(raised.value)
    with pytest.raises(errors.SpecMismatch, match="it has optimizer none"):
        opened(client, "clicks", **tables(0.5), optimizer=paramserver.adam())


@pytest.mark.parametrize("form", ["plain", "clipped"])
def test_errors_about_hyperparameters_name_no_groups_and_no_framework(cluster, form):
    models = [opened(cluster.connect(), **FORMS[form], ranks=2, rank=rank) for rank in range(2)]
    with pytest.raises(errors.InvalidArgument, match=r"^hyperparameters\.learning_rate: expected"):
        models[0].push_pull(ONES, hyperparameters={"lr": -1})
    with pytest.raises(errors.InvalidArgument, match="expected one dictionary"):
        models[0].push_pull(ONES, hyperparameters=[{}, {}])
    pushes = [models[0].push_pull(ONES, hyperparameters={"lr": 0.5}), models[1].push_pull(ONES)]
    with pytest.raises(
        errors.FailedPrecondition, match=r"on learning_rate in step 0: rank 0 has 0\.5, rank 1 has 1"
    ) as raised:
        pushes[0].result()
    assert "optimizer." not in str(raised.value)


@pytest.mark.parametrize("arrays", [list(ONES.values()), tuple(ONES.values()), ONES["a"]], ids=["list", "tuple", "one"])
@pytest.mark.parametrize("argument", ["initial", "tensors"])
def test_arrays_without_names_are_reported_as_such(client, argument, arrays):
    with pytest.raises(errors.InvalidArgument, match=f"{argument}: .* expected a mapping .* name each array"):
        client.model("m", optimizer=paramserver.sgd(1.0), **{argument: arrays})
