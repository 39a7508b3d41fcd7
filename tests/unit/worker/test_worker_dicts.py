"""The dictionaries that the client returns behave like plain dictionaries with the same entries (S23 shown-is-sent)."""

import copy
import pickle
import random

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.worker.api.model.model import steps_of
from paramserver.worker.push.round_buffers import prepare_round
from paramserver.worker.types.tensors import Tensors
from tests.softgpu import control
from tests.unit.worker.device.helpers import (
    KINDS,
    device_of,
    layout_of,
)
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import client_of

SHAPES = {"a": (3, 3), "b": (3, 3), "c": ()}
ZEROS = {name: np.zeros(shape, np.float32) for name, shape in SHAPES.items()}
OPERATIONS = [
    "d[k] = new",
    "d[k] = xp.asarray(d[k]) / 2",
    "d[k] += 1",
    "d[k][...] = 7",
    "d[k] = d[k].T",
    "d['a'], d['b'] = d['b'], d['a']",
    "d[k] = d.pop(k)",
    "d.update({k: new})",
    "d |= {name: xp.asarray(array) + 1 for name, array in d.items()}",
    "del d[k]; d.setdefault(k, new)",
    "kept = dict(d); d.clear(); d.update(kept)",
    "old = d[k]; d[k] = new; old += 1",
    "d = d.copy()",
    "d = copy.copy(d)",
]
COPIES = ["pass", "pass", "d = copy.deepcopy(d)", "d = pickle.loads(pickle.dumps(d))"]


def open_model(client, name="m", initial=ZEROS, **options):
    return client.model(name, SHAPES, optimizer=paramserver.sgd(0.5), rank=0, initial=initial, **options)


def changed(tensors, seed, xp):
    rng = random.Random(seed)
    names = {"d": tensors, "xp": xp, "copy": copy, "pickle": pickle}
    for operation in [rng.choice(COPIES), *rng.choices(OPERATIONS, k=rng.randrange(4))]:
        name = rng.choice("ab")
        names |= {"k": name, "new": xp.asarray(np.arange(9.0).reshape(3, 3) + rng.randrange(9))}
        exec(operation, names)
    return names["d"]


def shown(arrays):
    return {name: (one.get() if hasattr(one, "get") else one).tolist() for name, one in arrays.items()}


def sent(model, push):
    before, after = model.pull(), push().result()
    return shown({name: (before[name] - after[name]) / LEARNING_RATE for name in SHAPES})


def as_gradient(model, arrays):
    return sent(model, lambda: model.push_pull(arrays))


def accumulated(model, arrays):
    model.accumulate(arrays)
    return sent(model, model.push_pull)


def in_a_round(model, arrays):
    steps = steps_of(model)
    return shown(steps.layout.unflatten(prepare_round(steps.preparer, arrays, None, 0)[0].gradient))


@pytest.mark.parametrize("kind", KINDS[:2])
def test_random_operations_have_the_same_effect_as_on_a_plain_dictionary(kind):
    with device_of(kind) as device, client_of(FakeCluster()) as client:
        model = open_model(client)
        for seed in range(60):
            ours = model.buffer() if seed % 2 else model.pull()
            ours.flat[:] = np.arange(19)
            plain = changed({name: array.copy() for name, array in ours.items()}, seed, device.xp)
            ours = changed(ours, seed, device.xp)
            for use in (as_gradient, accumulated, in_a_round):
                assert use(model, ours) == shown(plain) == shown(ours), (seed, use.__name__)
            if seed % 6 == 0:
                with client_of(FakeCluster()) as other:
                    assert shown(open_model(other, initial=ours).pull()) == shown(plain), seed
            if isinstance(ours["c"], np.generic):  # Arithmetic on a 0-d array returns an immutable scalar.
                ours["c"] = np.array(ours["c"])
            result = model.pull(out=ours) if seed % 3 else model.push_pull(ZEROS, out=ours).result()
            assert shown(ours) == shown(result) == shown(model.pull()), seed
            assert (result.version, result is ours) == (model.step, isinstance(ours, Tensors)), seed
            ours["a"][...] = 1
            assert in_a_round(model, ours) == shown(ours), seed


@pytest.mark.parametrize("operation", ["del d['a']", "d['x'] = d['a']", "d['a'] = np.ones(3)", "d['a'].resize(9)"])
def test_invalid_entries_are_rejected(operation):
    with client_of(FakeCluster()) as client:
        model = open_model(client)
        arrays = model.pull()
        exec(operation, {"d": arrays, "np": np})
        for call in (model.push, lambda out: model.pull(out=out)):
            with pytest.raises(errors.InvalidArgument, match=r"tensor '[ax]'"):
                call(arrays)


def test_arrays_of_a_model_with_another_order_are_matched_by_name():
    other = Tensors(layout_of(dict(reversed(SHAPES.items()))), np.arange(19, dtype=np.float32))
    with client_of(FakeCluster()) as client:
        assert as_gradient(open_model(client), other) == shown(other)


def test_changes_in_place_need_no_copy_and_the_digest_follows_the_entries():
    with client_of(FakeCluster()) as client:
        model = open_model(client)
        written, assigned = model.pull(), model.pull()
        written["a"] += 1
        assigned["a"] = assigned["a"] + 1
        assert steps_of(model).preparer.prepare(written, partial=False, step=0).gradient is written.flat
        assert written.digest() == assigned.digest() != model.pull().digest()


@pytest.mark.parametrize("options", [{}, {"reject_norm": 100}])
def test_put_submits_an_assigned_entry_and_a_later_assignment_is_rejected(options):
    with client_of(FakeCluster()) as client:
        step = open_model(client, **options).begin()
        for name, zeros in ZEROS.items():
            step.buffer[name] = zeros + 2
            step.put(name)
        step.buffer["a"] = ZEROS["a"]
        with pytest.raises(errors.InvalidArgument, match="assign before put"):
            step.finish()
        assert (step.finish().result().flat == -2 * LEARNING_RATE).all()


@pytest.mark.cupy
def test_a_link_loads_an_entry_that_was_replaced():
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        link = paramserver.Link(open_model(client), device)
        weights = link.pull()
        weights["a"] = weights["a"] + 1
        after = link.push_pull(weights).result()
        assert shown(link.load()) == shown(after) == shown(ZEROS | {"a": ZEROS["a"] - LEARNING_RATE})


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("names", [None, ["a"]])
def test_the_threads_of_the_client_open_no_other_gpu(names):
    with client_of(FakeCluster()) as client:
        import cupy

        cupy.cuda.Device(1).use()
        arrays = {name: cupy.asarray(zeros) for name, zeros in ZEROS.items()}
        open_model(client, initial=arrays).pull(names, out={name: arrays[name] for name in names or SHAPES})
        assert control.count("use device 0") == 0
