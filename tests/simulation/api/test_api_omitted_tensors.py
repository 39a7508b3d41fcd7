"""A tensor without a gradient keeps its weights and optimizer state, in any layout of blocks (S29 omitted-tensors)."""

import random
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.numerics.types import FLOAT

OPTIMIZERS = [
    paramserver.adamw(0.01, weight_decay=0.1),
    paramserver.momentum(0.1, 0.9),
    paramserver.adagrad(0.1, lr_decay=0.1),
    paramserver.sgd(0.1, weight_decay=0.1),
    paramserver.adam(0.01),
]
ADAM = OPTIMIZERS[0]
ONES = {"a": np.ones(1500, FLOAT), "b": np.ones(10, FLOAT), "c": np.ones(700, FLOAT)}
"""With blocks of 4,096 bytes, `a` has a block of its own, and all three share the next one."""
COMPAT = Path(__file__).parents[2] / "compat"


class Reference:
    """Gives each tensor an optimizer of its own, as PyTorch does."""

    def __init__(self, optimizer, initial):
        self.optimizer, self.weights = optimizer, dict(initial)
        self.states = {name: optimizer.first_state(array.size) for name, array in initial.items()}

    def step(self, *pushes):
        for name in {name for push in pushes for name in push}:
            mean = sum(push[name] for push in pushes if name in push) / FLOAT.type(len(pushes))
            self.weights[name], self.states[name] = self.optimizer.textbook(
                self.weights[name], mean, self.states[name], self.optimizer.learning_rate
            )

    def check(self, weights):
        for name, expected in self.weights.items():
            assert np.array_equal(weights[name], expected), f"tensor {name!r} differs"


def only(*names):
    return {name: ONES[name] for name in names}


def opened(client, name="m", initial=ONES, optimizer=ADAM, **options):
    return client.model(name, optimizer=optimizer, initial=initial, **{"block_bytes": 4096, "rank": 0, **options})


def push_somehow(source, model, gradients):
    if model.spec.mode.asynchronous or source.random() < 0.5:
        return model.push_pull(gradients, partial=True)
    step = model.begin()
    for name, gradient in gradients.items():
        step.put(name, gradient)
    return step.finish(partial=True)


@pytest.mark.parametrize("seed", range(15))
def test_each_tensor_is_updated_as_if_it_were_alone(cluster, client, tmp_path, seed):
    """Two ranks push random tensors of a random layout. Halfway, the model is saved and loaded."""
    source, numbers = random.Random(seed), np.random.default_rng(seed)
    sizes = {f"t{at}": source.choice((1, 7, 300, 1024, 1500, 2500)) for at in range(6)}
    initial = {name: numbers.standard_normal(size, FLOAT) for name, size in sizes.items()}
    optimizer, mode = OPTIMIZERS[seed % 5], [paramserver.bsp(), paramserver.asp(), paramserver.bsp()][seed % 3]
    options = {"mode": mode, "ranks": 2, "block_bytes": source.choice((4096, 8192)), "local_update": seed % 3 == 2}
    reference = Reference(optimizer, initial)
    for name in ("first", "loaded"):
        models = [opened(cluster.connect(), name, initial, optimizer, rank=rank, **options) for rank in range(2)]
        for _ in range(5):
            chosen = [source.sample(sorted(sizes), source.randint(1, 4)) for _ in models]
            pushes = [{one: numbers.standard_normal(sizes[one], FLOAT) for one in names} for names in chosen]
            if mode == paramserver.asp():
                for model, push in zip(models, pushes, strict=True):
                    reference.step(push)
                    reference.check(push_somehow(source, model, push).result())
            else:
                reference.step(*pushes)
                for future in [push_somehow(source, *pair) for pair in zip(models, pushes, strict=True)]:
                    reference.check(future.result())
        if name == "first":
            models[0].save(tmp_path / "saved.npz")
            client.load(tmp_path / "saved.npz", name="loaded")


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8", "topk"])
@pytest.mark.parametrize("mode", [paramserver.bsp(elastic=True), paramserver.ssp(1), paramserver.rounds()], ids=str)
def test_a_tensor_that_is_frozen_after_training_stays_unchanged(client, mode, codec):
    in_rounds, gradients = mode == paramserver.rounds(), np.random.default_rng(0)

    def train(frozen):
        with opened(client, mode=mode, rank=None if in_rounds else 0, codec=codec, frozen=frozen) as model:
            before = model.join() if in_rounds else model.pull()
            push = {
                name: gradients.standard_normal(one.size, FLOAT) for name, one in ONES.items() if name not in frozen
            }
            after = model.contribute(push).result().weights if in_rounds else model.push_pull(push).result()
            return {name for name in ONES if not np.array_equal(before[name], after[name])}

    assert train([]) == {"a", "b", "c"}
    assert train(["a"]) == {"b", "c"}


@pytest.mark.parametrize("codec", ["int8", "topk"])
def test_an_omitted_tensor_keeps_its_residual_for_its_next_gradient(client, codec):
    model, reference = (
        opened(client, name, optimizer=paramserver.sgd(1.0), codec=codec) for name in ("m", "reference")
    )
    gradient = {"a": np.random.default_rng(0).standard_normal(1500, FLOAT)}
    before = model.push_pull(gradient, partial=True).result()["a"].copy()
    assert np.array_equal(model.push_pull({"b": 0 * ONES["b"]}, partial=True).result()["a"], before)
    reference.push_pull(gradient, partial=True).result()
    after = [one.push_pull(gradient, partial=True).result()["a"] for one in (model, reference)]
    assert np.array_equal(*after)


def test_a_change_keeps_the_update_count_of_each_tensor(client):
    reference = Reference(ADAM, ONES | {"new": ONES["b"]})
    with opened(client) as model:
        for names in ("a", "ab", "ac"):
            reference.step(only(*names))
            model.push(only(*names), partial=True).result()
    larger = {"new": ONES["b"]} | ONES
    reference.step(larger)
    reference.check(opened(client, initial=larger, change=paramserver.Change()).push_pull(larger).result())


def test_a_stored_checkpoint_of_version_9_continues_exactly(client):
    """The file has had one step with only `b`."""
    reference = Reference(ADAM, ONES)
    reference.step(only("b"))
    reference.step(ONES)
    client.load(COMPAT / "checkpoint-9.npz", name="m")
    reference.check(opened(client).push_pull(ONES).result())


def test_a_block_with_too_many_tensors_to_count_rejects_a_partial_push(client):
    initial = {f"t{at}": np.ones(1, FLOAT) for at in range(1025)}
    with pytest.raises(errors.InvalidArgument, match="smaller block_bytes"):
        opened(client, initial=initial, block_bytes=8192).push({"t0": initial["t0"]}, partial=True).result()
