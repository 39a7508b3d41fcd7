"""`paramserver.keras.DiLoCo` on real servers. The PyTorch and JAX suites both run this, each with its own backend."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import keras
import numpy as np
import pytest

import paramserver
import paramserver.keras
from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite, SpecMismatch
from paramserver.lab.cluster import Cluster
from tests.adapters.new_process import new_process

if keras.backend.backend() == "torch":  # CI runs every test on JAX.
    pytestmark = pytest.mark.rotating(3, among="Keras on PyTorch")

X = 3 + np.random.default_rng(0).standard_normal((64, 5), np.float32)
Y = X[:, :1] * 2
FIT = {"batch_size": 8, "shuffle": False, "verbose": 0}


@pytest.fixture(scope="module")
def client():
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


@pytest.fixture
def run(client, request):
    return {"servers": client, "name": request.node.name, "codec": "fp32", "outer": paramserver.sgd(1.0)}


def model_of(seed=0, frozen=False, optimizer=None, **options):
    def dense(units):
        return keras.layers.Dense(units, kernel_initializer=keras.initializers.GlorotUniform(seed))

    model = keras.Sequential([keras.Input((5,)), dense(4), keras.layers.BatchNormalization(momentum=0.5), dense(1)])
    model.layers[0].trainable = not frozen
    model.compile(optimizer or keras.optimizers.SGD(0.01), "mse", **options)
    return model


def assert_close(model, expected):
    for actual, wanted in zip(model.get_weights(), expected, strict=True):
        np.testing.assert_allclose(actual, wanted, atol=1e-5)


def test_the_run_averages_weights_and_statistics_with_another_worker(run, client):
    """After two rounds, the weights and BatchNorm statistics match a manual average of both workers.

    The other worker is a NumPy client that contributes zero updates and zero statistics.
    """
    model, plain = model_of(), model_of()
    diloco = paramserver.keras.DiLoCo(sync_every=8, min_workers=2, grace=100, **run)

    def other(pool):
        member = client.model(run["name"])
        zeros = {name: 0 * values for name, values in member.join().items()}
        buffers = {name: zeros.pop(name) for name in list(zeros) if "moving" in name}
        pool.submit(lambda: [member.contribute(zeros, weight=8, buffers=buffers).result() for _ in range(2)])

    with ThreadPoolExecutor(1) as pool:
        joins = keras.callbacks.LambdaCallback(on_epoch_begin=lambda epoch, _: epoch or other(pool))
        model.fit(X, Y, epochs=2, callbacks=[diloco, joins], **FIT)
    for _ in range(2):
        theirs = [weight.numpy() * weight.trainable for weight in plain.weights]
        plain.fit(X, Y, **FIT)
        plain.set_weights([(own + their) / 2 for own, their in zip(plain.get_weights(), theirs, strict=True)])
    assert_close(model, plain.get_weights())
    assert not any(rank.held for rank in client.describe(run["name"]).ranks[:1])


@pytest.mark.parametrize("steps_per_execution", [1, 2])
def test_fit_stops_at_the_last_round_and_a_new_model_resumes(run, client, steps_per_execution, monkeypatch):
    """A run stops after two rounds, and a new model extends it to four. The local and published weights match Keras."""

    def fitted(seed, rounds):
        new_process(monkeypatch)
        model = model_of(seed, steps_per_execution=steps_per_execution)
        diloco = paramserver.keras.DiLoCo(sync_every=4, rounds=rounds, **run)
        model.fit(X, Y, epochs=100, callbacks=[diloco], **FIT)
        assert (diloco.round, diloco.global_step) == (rounds, 4 * rounds)
        return model

    plain = model_of()
    plain.fit(X, Y, epochs=2, **FIT)
    fitted(0, 2)
    assert_close(fitted(1, 4), plain.get_weights())
    assert_close(fitted(2, 4), plain.get_weights())
    reader = model_of(3)
    paramserver.keras.set_weights(reader, paramserver.Subscriber(client, run["name"]).pull())
    assert_close(reader, plain.get_weights())
    with pytest.raises(InvalidArgument, match="do not fit the model"):
        paramserver.keras.set_weights(reader, {"0.kernel": np.zeros(3)})


@pytest.mark.parametrize("rounds", [1, None])
def test_a_fold_or_trial_does_not_inherit_an_earlier_run(run, rounds, monkeypatch):
    """The same model may fit again. A new model in that process, or a restart with a new momentum, raises."""

    def fit(model):
        diloco = paramserver.keras.DiLoCo(sync_every=2, rounds=rounds, **run)
        try:
            model.fit(X[:24], Y[:24], callbacks=[diloco], **FIT)
        finally:
            diloco.close()

    fit(first := model_of())
    fit(first)
    with pytest.raises(FailedPrecondition, match="this process has opened it before"):
        fit(model_of())
    new_process(monkeypatch)
    with pytest.raises(FailedPrecondition, match=r"momentum was 0\.0 and is now 0\.5"):
        fit(model_of(optimizer=keras.optimizers.SGD(0.01, momentum=0.5)))


def test_a_short_last_execution_counts_only_its_batches(run):
    diloco = paramserver.keras.DiLoCo(sync_every=8, **run)
    model_of(steps_per_execution=3).fit(X, Y, epochs=2, callbacks=[diloco], **FIT)
    assert (diloco.round, diloco.global_step) == (2, 16)


def test_a_fit_without_an_exchange_raises(run):
    with pytest.raises(FailedPrecondition, match="ended before the first exchange"):
        model_of().fit(X, Y, callbacks=[paramserver.keras.DiLoCo(**run)], **FIT)


def test_an_exchange_in_flight_does_not_undo_early_stopping(run):
    model = model_of()
    early = keras.callbacks.EarlyStopping("loss", min_delta=1e9, patience=1, mode="min", restore_best_weights=True)
    model.fit(X, Y, epochs=5, callbacks=[early, paramserver.keras.DiLoCo(sync_every=4, delay=1, **run)], **FIT)
    assert_close(model, early.best_weights)


def test_fragments_lose_no_step_of_a_single_worker(run):
    model, plain = model_of(), model_of()
    model.fit(X, Y, callbacks=[paramserver.keras.DiLoCo(sync_every=4, fragments=2, **run)], **FIT)
    plain.fit(X, Y, **FIT)
    assert_close(model, plain.get_weights())


@pytest.mark.parametrize("policy", [paramserver.NonFinite.SKIP, paramserver.NonFinite.REJECT])
def test_a_nan_batch_does_not_reach_the_run(run, client, policy):
    """A batch with NaN gives its round a weight of zero. Training continues with finite weights."""
    model, spoiled = model_of(optimizer=keras.optimizers.Adam()), X.copy()
    spoiled[0] = np.nan
    diloco = paramserver.keras.DiLoCo(sync_every=4, non_finite=policy, **run)
    if policy is paramserver.NonFinite.REJECT:
        with pytest.raises(NonFinite, match="excluded from round 0"):
            model.fit(spoiled, Y, callbacks=[diloco], **FIT)
    model.fit(spoiled if policy is paramserver.NonFinite.SKIP else X, Y, callbacks=[diloco], **FIT)
    assert [round_record.members[0].weight for round_record in client.rounds(run["name"])][:2] == [0, 4]
    assert all(np.isfinite(values).all() for values in model.get_weights())


def test_frozen_layers_must_match_the_run(run):
    """A worker is rejected if its frozen layer has different values or is not frozen."""

    def fit(model):
        model.fit(X[:8], Y[:8], callbacks=[paramserver.keras.DiLoCo(sync_every=1, **run)], **FIT)

    fit(model_of(frozen=True))
    with pytest.raises(FailedPrecondition, match="frozen parameters of this worker"):
        fit(model_of(seed=1, frozen=True))
    with pytest.raises(SpecMismatch):
        fit(model_of())
