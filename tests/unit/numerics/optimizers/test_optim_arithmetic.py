"""Optimizer results depend only on their inputs, bit for bit (S13 deterministic-arithmetic)."""

from __future__ import annotations

import threading

import numpy as np
import pytest

from paramserver.numerics.optimizers import OPTIMIZERS, Adam, OptimizerSpec, RMSprop, adagrad, adamw, rmsprop, sgd
from paramserver.numerics.optimizers.interface import CHUNK_ELEMENTS, Update
from paramserver.server import known_answers
from paramserver.wire.frames import SCALARS_MAX

EXAMPLES = [example for optimizer in OPTIMIZERS.values() for example in optimizer.examples()]


def update(spec: OptimizerSpec, weights: np.ndarray, gradient: np.ndarray, count: int = 2) -> list[bytes]:
    slots = tuple(np.full(weights.shape, 0.25, np.float32) for _ in spec.slots)
    out = np.empty_like(weights)
    with np.errstate(all="ignore"):
        spec.update(
            Update(
                weights=weights,
                gradient=gradient,
                count=count,
                slots=slots,
                scalars=spec.first_state(0)[1],
                out=out,
                slots_out=slots,
            )
        )
    return [out.tobytes(), *(slot.tobytes() for slot in slots)]


@pytest.mark.parametrize("spec", EXAMPLES, ids=str)
def test_element_update_is_independent_of_its_position(spec: OptimizerSpec) -> None:
    """Updating a slice is bit-identical to slicing the full update, even across a chunk boundary."""
    random = np.random.default_rng(5)
    size = CHUNK_ELEMENTS + 37
    weights, gradient = (random.standard_normal(size, dtype=np.float32) for _ in range(2))
    full = update(spec, weights, gradient)
    for start, stop in ((0, 1), (3, 1000), (CHUNK_ELEMENTS - 5, CHUNK_ELEMENTS + 9), (size - 1, size)):
        part = update(spec, weights[start:stop], gradient[start:stop])
        assert [piece[start * 4 : stop * 4] for piece in full] == part


@pytest.mark.parametrize("spec", EXAMPLES, ids=str)
def test_update_does_not_write_to_its_inputs(spec: OptimizerSpec) -> None:
    """The weights and gradient are read-only, so a write would raise."""
    weights, gradient = np.ones(100, np.float32), np.ones(100, np.float32)
    weights.flags.writeable = gradient.flags.writeable = False
    update(spec, weights, gradient)


@pytest.mark.parametrize("spec", EXAMPLES, ids=str)
def test_in_place_and_out_of_place_updates_are_bit_identical(spec: OptimizerSpec) -> None:
    """One update writes the optimizer state to new arrays, and one overwrites it. Both give the same weights and
    state.
    """
    random = np.random.default_rng(6)
    weights, gradient = (random.standard_normal(500, dtype=np.float32) for _ in range(2))
    slots = tuple(np.abs(random.standard_normal(500, dtype=np.float32)) for _ in spec.slots)
    results = []
    for slots_out in (tuple(np.empty_like(slot) for slot in slots), slots):
        out = np.empty_like(weights)
        spec.update(
            Update(
                weights=weights,
                gradient=gradient,
                count=3,
                slots=slots,
                scalars=spec.first_state(0)[1],
                out=out,
                slots_out=slots_out,
            )
        )
        results.append([out.tobytes(), *(slot.tobytes() for slot in slots_out)])
    assert results[0] == results[1]


@pytest.mark.parametrize("spec", EXAMPLES, ids=str)
def test_nan_is_stored_in_canonical_form(spec: OptimizerSpec) -> None:
    """The gradient has NaNs with different signs and payloads. Every NaN in the result is 0x7FC00000."""
    encodings = np.array([0x7FC00000, 0xFFC00000, 0x7FC01234, 0xFF800001, 0x7F800000], np.uint32).view(np.float32)
    pieces = update(spec, np.ones(5, np.float32), encodings)
    if isinstance(spec, RMSprop) and not spec.momentum:
        assert pieces.pop() == np.full(5, 0.25, np.float32).tobytes(), "the velocity is unchanged"
    for piece in pieces:
        bits = np.frombuffer(piece, np.uint32)
        nans = np.isnan(bits.view(np.float32))
        assert nans[:4].all()
        assert set(bits[nans].tolist()) == {0x7FC00000}


def test_subnormals_are_not_flushed_to_zero() -> None:
    tiny = np.full(64, 1e-40, np.float32)
    result = np.frombuffer(update(sgd(0.5), tiny, tiny, count=1)[0], np.float32)
    assert (result > 0).all()
    assert (result < tiny).all()


def test_this_machine_gives_the_known_answers() -> None:
    known_answers.check_arithmetic()


def test_arithmetic_check_raises_on_a_wrong_known_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Adam's expected digest is replaced. The check, run on a new thread, raises an error that names Adam."""
    monkeypatch.setattr(Adam, "known_answer", bytes(16).hex())
    raised: list[BaseException] = []

    def check() -> None:
        try:
            known_answers.check_arithmetic()
        except known_answers.ArithmeticDiffers as error:
            raised.append(error)

    thread = threading.Thread(target=check)
    thread.start()
    thread.join()
    assert ["of adam: " in str(error) for error in raised] == [True]


def test_a_learning_rate_can_be_overridden() -> None:
    """With the learning rate overridden to zero, no optimizer changes the weights."""
    for spec in EXAMPLES:
        weights, out = np.ones(10, np.float32), np.empty(10, np.float32)
        slots = tuple(np.zeros(10, np.float32) for _ in spec.slots)
        spec.update(
            Update(
                weights=weights,
                gradient=weights,
                count=1,
                slots=slots,
                scalars=spec.first_state(0)[1],
                out=out,
                slots_out=slots,
                learning_rate=0.0,
            )
        )
        assert out.tolist() == weights.tolist()


@pytest.mark.parametrize("rate", [None, 0.03], ids=["its own rate", "a changed rate"])
@pytest.mark.parametrize("spec", EXAMPLES, ids=str)
def test_update_is_bit_identical_to_the_textbook_formula(spec: OptimizerSpec, rate: float | None) -> None:
    """Over five steps with varying contribution counts, weights and state match the reference implementation."""
    random = np.random.default_rng(7)
    weights = random.standard_normal(1000, dtype=np.float32)
    slots, scalars = spec.first_state(weights.size)
    expected, state = weights, spec.first_state(weights.size)
    for count in (1, 2, 3, 1, 5):
        total, out = random.standard_normal(1000, dtype=np.float32), np.empty_like(weights)
        scalars = spec.update(
            Update(
                weights=weights,
                gradient=total,
                count=count,
                slots=slots,
                scalars=scalars,
                out=out,
                slots_out=slots,
                learning_rate=rate,
            )
        )
        weights = out
        expected, state = spec.textbook(
            expected, total / np.float32(count), state, spec.learning_rate if rate is None else rate
        )
        assert weights.tobytes() == expected.tobytes()
        assert [slot.tobytes() for slot in slots] == [slot.tobytes() for slot in state[0]]
        assert scalars == state[1]


def test_weight_decay_of_adamw_stays_out_of_the_moments() -> None:
    """Four AdamW steps match algorithm 2 of Loshchilov and Hutter, computed for one weight in double precision."""
    optimizer, gradients = adamw(0.01, beta1=0.8, beta2=0.95, epsilon=1e-6, weight_decay=0.2), (0.5, -2.0, 0.25, 3.0)
    weight, first, second = 1.5, 0.0, 0.0
    weights, state = np.array([weight], np.float32), optimizer.first_state(1)
    for step, gradient in enumerate(gradients, 1):
        weight -= 0.01 * 0.2 * weight
        first, second = 0.8 * first + 0.2 * gradient, 0.95 * second + 0.05 * gradient**2
        weight -= 0.01 * (first / (1 - 0.8**step)) / ((second / (1 - 0.95**step)) ** 0.5 + 1e-6)
        out = np.empty_like(weights)
        scalars = optimizer.update(
            Update(
                weights=weights,
                gradient=np.array([gradient], np.float32),
                count=1,
                slots=state[0],
                scalars=state[1],
                out=out,
                slots_out=state[0],
            )
        )
        weights, state = out, (state[0], scalars)
        assert float(weights[0]) == pytest.approx(weight, rel=1e-6)


@pytest.mark.parametrize(
    ("spec", "fields"),
    [
        (adagrad(0.1, lr_decay=-1.0), ["optimizer.lr_decay"]),
        (adagrad(0.1, epsilon=0.0), ["optimizer.epsilon"]),
        (adagrad(0.1, epsilon=0.0, initial_accumulator_value=0.1), []),
        (rmsprop(0.1, alpha=1.0, momentum=1.0), ["optimizer.alpha", "optimizer.momentum"]),
        (rmsprop(0.1, epsilon=0.0), ["optimizer.epsilon"]),
    ],
    ids=str,
)
def test_invalid_hyperparameters_are_named(spec: OptimizerSpec, fields: list[str]) -> None:
    assert [problem.field for problem in spec.validate()] == fields


@pytest.mark.parametrize(("kind", "optimizer"), OPTIMIZERS.items(), ids=OPTIMIZERS)
def test_optimizer_declares_complete_metadata(kind: str, optimizer: type[OptimizerSpec]) -> None:
    """Each optimizer has typical learning rates and valid examples that together use all its hyperparameters."""
    assert optimizer.kind == kind
    assert len(optimizer.scalars) <= SCALARS_MAX
    assert {"mlp", "cnn"} <= optimizer.usual_rates.keys()
    for example in optimizer.examples():
        assert example.validate() == []
        assert "weight_decay" in example.in_torch()
    used = [{name for name, value in example.numbers().items() if value} for example in optimizer.examples()]
    assert set.union(*used) == optimizer.examples()[0].numbers().keys()
