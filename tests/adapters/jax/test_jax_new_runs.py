"""A cross-validation fold or tuning trial cannot reuse an earlier run's name, but a restart can."""

import numpy as np
import pytest

import paramserver
import paramserver.jax
from paramserver.errors import FailedPrecondition
from paramserver.lab.cluster import Cluster
from tests.adapters.new_process import new_process


def test_a_fold_or_trial_does_not_inherit_an_earlier_run(monkeypatch):
    """Reusing a name raises in the same process or with a different command line. A plain restart resumes."""

    def trial(initial, steps=2):
        params = {"w": np.full(3, initial, np.float32)}
        with paramserver.connect(cluster.endpoints, timeout=100) as client:
            optimizer = paramserver.jax.optimizer(client, "folds", paramserver.sgd(1.0))
            state = optimizer.init(params)
            for _ in optimizer.model.steps(steps):
                _, state = optimizer.step({"w": np.ones(3, np.float32)}, state)
            return optimizer.pull()["w"].tolist()

    with Cluster(1) as cluster:
        new_process(monkeypatch, "0")
        assert trial(0) == [-2] * 3
        with pytest.raises(FailedPrecondition, match="this process has opened it before"):
            trial(0)
        with pytest.raises(FailedPrecondition, match="the initialization differs"):
            trial(1, steps=3)
        new_process(monkeypatch, "1")
        with pytest.raises(FailedPrecondition, match="the command line differs"):
            trial(0)
        new_process(monkeypatch, "0")
        assert trial(1, steps=3) == [-3] * 3, "a restart may have other initial weights"


@pytest.mark.parametrize(
    "first",
    [None, lambda opt, state: state.step, lambda opt, state: opt.model.step, lambda opt, _: next(opt.model.steps(9))],
    ids=["epochs from 0", "state.step", "model.step", "model.steps"],
)
def test_a_resumed_loop_that_ignores_its_step_raises_unless_that_is_accepted(monkeypatch, caplog, first):
    def script(start, **options):
        new_process(monkeypatch, "0")
        with paramserver.connect(cluster.endpoints, timeout=100) as client:
            optimizer = paramserver.jax.optimizer(client, "epochs", paramserver.sgd(1.0), **options)
            state, weights = optimizer.init({"w": np.zeros(3, np.float32)}), optimizer.pull()
            assert optimizer.model.rank == 0
            assert first is None or first(optimizer, state) == start
            for _ in range(2):
                weights, state = optimizer.step(weights, state)
            assert state.step == start + 2

    with Cluster(1) as cluster:
        script(0)
        if first is None:
            with pytest.raises(FailedPrecondition, match=r"step 2, but the loop has not read.*exact_resume=False"):
                script(2)
        script(2, exact_resume=first is not None)
    assert caplog.text.count("resumes at step 2, but the loop has not read") == (first is None)


def test_a_change_widens_one_leaf_and_keeps_the_other(monkeypatch):
    with Cluster(1) as cluster:
        for day, (width, change) in enumerate([(2, None), *[(3, paramserver.Change(fresh=["top"]))] * 2]):
            new_process(monkeypatch, "0")
            params = {"low": np.zeros(1, np.float32), "top": np.zeros(width, np.float32)}
            with paramserver.connect(cluster.endpoints, timeout=100) as client:
                optimizer = paramserver.jax.optimizer(client, "changed", paramserver.sgd(1.0), change=change)
                state = optimizer.init(params)
                assert state.step == day
                found, _ = optimizer.step({name: one + 1 for name, one in params.items()}, state)
            assert (found["low"].tolist(), found["top"].tolist()) == ([-1 - day], [-max(1, day)] * width)
