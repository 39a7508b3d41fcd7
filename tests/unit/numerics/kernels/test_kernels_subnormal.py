"""Subnormal numbers reach no instruction that is slow on Intel processors, and the results stay bit-identical."""

import ctypes
import os
import subprocess
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import paramserver
from paramserver.numerics import codecs, kernels
from paramserver.numerics.norms import norm_of
from paramserver.numerics.optimizers import OPTIMIZERS
from paramserver.numerics.optimizers.interface import Update
from paramserver.numerics.tables.batches import merged
from paramserver.numerics.tables.keys import distinct
from paramserver.numerics.tables.pages import Page
from tests.unit.numerics.kernels.inputs import CASES
from tests.unit.server.shard.machine.rows import rows_helpers as rows

EXAMPLES = [paramserver.adamw(1e-3), *(example for kind in OPTIMIZERS.values() for example in kind.examples())]
ROW_EXAMPLES = [*rows.OPTIMIZERS, paramserver.adagrad(0.1), paramserver.ftrl(0.1)]
careful = pytest.mark.parametrize("native", ["avx2 careful", "avx512 careful"], indirect=True)


@pytest.fixture(scope="module")
def counter(tmp_path_factory):
    if os.uname().machine != "x86_64":
        pytest.skip("this CPU has no avx2")
    library = tmp_path_factory.mktemp("assists") / "assists.so"
    subprocess.run(["cc", "-shared", "-fPIC", Path(__file__).with_name("assists.c"), "-o", library], check=True)
    return ctypes.CDLL(str(library))


def assists(counter, run):
    counter.start()
    try:
        run()
    finally:
        count = counter.stop()
    return count


def decayed(draw, *shape, highest=127):
    """Values of every magnitude below 2 ** (highest - 127), many of them subnormal, zero or short enough for ties."""
    exponents = draw.integers(-40, highest, shape).clip(0)
    fractions = draw.integers(0, 1 << 23, shape) >> draw.integers(0, 24, shape) << draw.integers(0, 23, shape)
    bits = draw.integers(0, 2, shape) << 31 | exponents << 23 | fractions & 0x7FFFFF
    return bits.astype(np.uint32).view(np.float32)


def dense(optimizer, draw, size, *, dead, count=3, highest=127):
    """Return an update with decayed state. Unless the units are `dead`, the weights and gradients have decayed too."""
    new = partial(decayed, draw, size, highest=highest)
    return Update(
        weights=np.ones(size, np.float32) if dead else new(),
        gradient=np.zeros(size, np.float32) if dead else new(),
        count=count,
        slots=tuple(np.abs(new()) if "square" in name or "second" in name else new() for name in optimizer.slots),
        scalars=optimizer.scalars_after(1300),
        out=np.empty(size, np.float32),
        slots_out=optimizer.first_state(size)[0],
    )


def sparse(optimizer, draw, size, dim):
    """Return a store with decayed rows, and a function that applies decayed gradients."""
    spec = rows.spec_of(dim, optimizer)
    store, values = rows.unsharded_store(spec), np.abs(decayed(draw, size, spec.width))
    store.load(Page(distinct(np.arange(size)).hashes, np.zeros(size, np.int64), values))
    return store, partial(store.apply, [rows.batch_of(spec, np.arange(size), decayed(draw, size, dim))], 3.0)


@careful
@pytest.mark.parametrize("dead", [True, False])
def test_dense_optimizers_need_no_assist(native, counter, dead):
    for optimizer in EXAMPLES:
        update = dense(optimizer, np.random.default_rng(0), 275, dead=dead)
        assert assists(counter, partial(optimizer.update, update)) == 0, optimizer


@careful
def test_only_the_first_dead_units_of_a_block_need_assists(native, counter):
    """The block starts with live units. At most 1,024 dead values run before the kernel notices them."""
    counts = []
    for size in 4096, 16_384:
        update = dense(EXAMPLES[0], np.random.default_rng(0), size, dead=True)
        first, second = update.slots
        first[:], second[:] = 5e-45, 1e-6
        first.reshape(-1, 1024)[::2] = 1e-3
        counts.append(assists(counter, partial(EXAMPLES[0].update, update)))
    assert counts[0] == counts[1] > 0


@careful
def test_row_optimizers_need_no_assist(native, counter):
    for optimizer in ROW_EXAMPLES:
        assert assists(counter, sparse(optimizer, np.random.default_rng(0), 20, 19)[1]) == 0, optimizer


@careful
def test_sums_and_norms_need_no_assist(native, counter):
    draw, spec = np.random.default_rng(0), rows.spec_of(16)
    one, other = decayed(draw, 2, 1120)

    def run():
        codecs.add(one, other, np.empty_like(one))
        norm_of(one)
        merged(spec, [rows.batch_of(spec, np.arange(70) % 9, own.reshape(70, 16)) for own in (one, other)])

    assert assists(counter, run) == 0


@pytest.mark.parametrize("native", ["baseline"], indirect=True)
def test_the_counter_sees_the_assists_of_plain_loops(native, counter):
    draw = np.random.default_rng(0)
    assert assists(counter, partial(EXAMPLES[0].update, dense(EXAMPLES[0], draw, 275, dead=True))) > 50
    assert assists(counter, sparse(ROW_EXAMPLES[3], draw, 20, 19)[1]) > 50
    assert assists(counter, partial(norm_of, decayed(draw, 1000))) > 50


@careful
def test_results_are_bit_identical_to_numpy(native):
    """The values have all magnitudes, and the divisors and rates are on both sides of each limit in `subnormal.h`."""

    def run():
        draw, seen = np.random.default_rng(0), []
        for case in range(CASES):
            optimizer, highest = EXAMPLES[case % len(EXAMPLES)], (20, 127, 255)[case % 3]
            updates = [(optimizer, dense(optimizer, draw, 2000, dead=case % 4 == 0, highest=highest))]
            adam = paramserver.adamw(2.0 ** draw.integers(-20, 20), epsilon=2.0 ** draw.integers(-70, 0))
            updates += [(adam, dense(adam, draw, 2000, dead=True, highest=60))]
            updates[-1][1].weights[:] = draw.choice([0, 2.0**-44, -(2.0**-44), 1], 2000)
            for rate in 1.0, float(draw.uniform(1, 2) * 2.0 ** draw.integers(-70, 70)):
                count = 1 / rate if rate != 1 else (2, 6, draw.uniform(1, 9))[case % 3]
                updates += [(paramserver.sgd(rate), dense(paramserver.sgd(0), draw, 2000, dead=False, count=count))]
            huge = paramserver.adam(3e38, beta1=0.999)  # Its bias correction makes the rate infinite.
            updates += [(huge, dense(huge, draw, 50, dead=False))]
            for own, update in updates:
                if not own.slots:
                    update.weights[:] = 0  # The result is then the product itself.
                own.update(update)
                seen += [array.tobytes() for array in (update.out, *update.slots_out)]
            store, apply = sparse(ROW_EXAMPLES[case % len(ROW_EXAMPLES)], draw, 100, 1 + case % 40)
            apply()
            seen += [store.digest(), norm_of(decayed(draw, 3000, highest=64))]
        return seen

    with np.errstate(all="ignore"):
        compiled = run()
        with mock.patch.object(kernels, "native", None):
            assert [at for at, pair in enumerate(zip(compiled, run(), strict=True)) if pair[0] != pair[1]] == []


@careful
@pytest.mark.parametrize(
    ("array", "value"),
    [
        *(("gradient", value) for value in (-0.0, 1e-3)),
        *(("weights", value) for value in (0.0, -0.0, np.inf)),
        *(("first", value) for value in (1e-6, np.nan)),
        *(("second", value) for value in (-0.0, -1.0, np.inf, np.nan)),
    ],
)
def test_adam_skips_only_the_steps_that_change_nothing(native, array, value):
    """All units are dead, so the kernel skips its divisions, except around the few values that differ."""

    def run():
        update = dense(EXAMPLES[0], np.random.default_rng(0), 2000, dead=True, highest=20)
        first, second = update.slots
        {"gradient": update.gradient, "weights": update.weights, "first": first, "second": second}[array][5::131] = (
            value
        )
        EXAMPLES[0].update(update)
        return [one.tobytes() for one in (update.out, *update.slots_out)]

    with np.errstate(all="ignore"):
        compiled = run()
        with mock.patch.object(kernels, "native", None):
            assert compiled == run()
