"""Objects that an earlier release pickled still load, although their classes have moved to other modules."""

import importlib.util
import pickle
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver._old_pickles import MOVED
from paramserver.worker.adapters.local_steps.replica import TensorEntry, TensorRole

FIXTURE = Path(__file__).parents[2] / "compat" / "objects-652e0370.pickle"
OPTIMIZERS = ("sgd", "momentum", "adam", "adamw", "adagrad", "rmsprop", "ftrl")


def values():
    table = paramserver.table(4, paramserver.rowwise_adagrad(0.1), max_rows=100)
    return {
        "optimizers": [getattr(paramserver, name)(0.1) for name in OPTIMIZERS],
        "modes": [paramserver.bsp(), paramserver.asp(), paramserver.ssp(2), paramserver.rounds(grace=1)],
        "consistency": [paramserver.bounded(5), paramserver.LINEARIZABLE],
        "enums": [paramserver.Codec.BF16, paramserver.GradientCodec.INT8, paramserver.NonFinite.SKIP],
        "tensor": paramserver.TensorSpec("w", (2, 3)),
        "table": table,
        "pushed": paramserver.Pushed(1, 2, 0, False),
    }


def test_old_pickled_values_equal_newly_created_ones():
    loaded = pickle.loads(FIXTURE.read_bytes())
    assert {name: loaded[name] for name in values()} == values()


def test_old_pickled_spec_and_weights_are_usable():
    loaded = pickle.loads(FIXTURE.read_bytes())
    spec = paramserver.Spec({"w": (2, 3)}, paramserver.adamw(0.01), ranks=2)
    assert loaded["spec"] == spec
    assert loaded["weights"].version == 4
    np.testing.assert_array_equal(loaded["weights"]["w"], np.arange(6).reshape(2, 3))


def test_objects_that_0_8_0_pickled_are_usable():
    loaded = pickle.loads(FIXTURE.with_name("objects-fcea335f.pickle").read_bytes())
    assert (loaded["gathered"], loaded["gathered"].ranks) == (["a", "b"], (0, 2))
    assert type(loaded["rows"]) is paramserver.TableRows
    assert (loaded["rows"]["user"].tolist(), loaded["rows"].version) == ([[0, 1], [2, 3]], 7)
    assert loaded["entry"] == TensorEntry((2, 3), TensorRole.FROZEN)
    assert (loaded["settings"].outer, loaded["settings"].slot(0)) == (paramserver.sgd(0.1), 4)


@pytest.mark.parametrize("home", sorted({home for homes in MOVED.values() for home in homes}))
def test_every_redirect_target_module_exists(home):
    assert importlib.util.find_spec(f"paramserver.{home}").origin is not None


def test_other_missing_modules_stay_missing():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("paramserver.worker.pytorch.missing")
