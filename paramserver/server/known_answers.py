"""Checks that this machine's arithmetic is bit-identical to the cluster's (S13 deterministic-arithmetic).

A known answer is the digest of what an optimizer, a codec or a sum computes from fixed inputs. The inputs include
ordinary, huge, subnormal and infinite numbers. Optimizers and codecs declare their own expected digests, and
`_EXPECTED` holds the rest.

The apply thread and the sum thread each call `check_arithmetic` when they start. That also checks the event loop,
whose floating-point settings they inherit. Nodes also send `known_answers()` to their peers, as part of
`features.announcement`. Each digest has a name, and two nodes compare the digests for all names that they have in
common.
"""

from __future__ import annotations

import struct
from functools import cache

import numpy as np

from paramserver.common.checksum import digest
from paramserver.numerics.codecs import SCHEMES, Values, decode, encode
from paramserver.numerics.norms import norm_of
from paramserver.numerics.optimizers import KINDS, OptimizerSpec, adagrad, adam, sgd
from paramserver.numerics.optimizers.interface import Update
from paramserver.numerics.sum_tree import tree_sum, weighted
from paramserver.numerics.tables.batches import merged, summed
from paramserver.numerics.tables.keys import distinct
from paramserver.numerics.tables.optimizers import RowOptimizer, ftrl, rowwise_adagrad
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.machine.tables.store.row_store import RowStore

# These names are sent to peers, so they must never change.
SUMS = "sums"
ELASTIC = "elastic"
ROUNDS = "rounds"
GROUPS = "parameter groups"
TABLES = "tables"
REVISED_TABLES = "revised tables"

_EXPECTED = {
    SUMS: "b57621db716ba195e39e699a3d23002f",
    ELASTIC: "a1bc093bcad791dc105338323ae62703",
    ROUNDS: "507e4e6225bbfd1fe75fdac2bf66ea61",
    GROUPS: "65888f1d489777df26a26ea9c4fb8a18",  # the norm that clipping uses
    TABLES: "ec28cac615af5a468f3d454a5f6add56",  # the key hash, the initial values and every row optimizer
    REVISED_TABLES: "7fa69a7a10c5cc8f012ceec5fd4df361",  # FTRL with a changing rate and steps without a gradient
}
_TABLE_OPTIMIZERS: tuple[RowOptimizer, ...] = (
    sgd(0.1, weight_decay=0.01),
    adagrad(0.1),
    adam(0.1),
    rowwise_adagrad(0.1),
    ftrl(0.1, l1=0.5, l2=0.25),
)
_SHORTS = np.arange(1 << 16, dtype="<u2")
_ELEMENTS = 70_001  # This is not a multiple of any SIMD width, so the kernels' remainder loops run too.


class ArithmeticDiffers(ArithmeticError):
    """The calling thread's arithmetic is not bit-identical to the rest of the cluster's."""


def check_arithmetic() -> None:
    """Raise `ArithmeticDiffers` if the calling thread computes wrong results. This takes a few milliseconds."""
    tiny = np.array([1e-38, 3e-45], FLOAT)
    if not (np.multiply(tiny, np.float32(0.5)) > 0).all():
        raise ArithmeticDiffers("this thread flushes subnormal numbers to zero (some library set FTZ or DAZ)")
    found, expected = known_answers(), _expected()
    if wrong := [name for name in expected if found[name] != expected[name]]:
        name = wrong[0]
        raise ArithmeticDiffers(
            f"known answers of {', '.join(wrong)}: {name} should give {expected[name].hex()}, not {found[name].hex()}"
        )


def known_answers() -> dict[str, bytes]:
    """Compute the 16-byte digest of each optimizer, codec and sum on this machine, by name."""
    answers = {}
    with np.errstate(all="ignore"):
        for kind, optimizer in KINDS.items():
            answers[kind] = digest([part for example in optimizer.examples() for part in _run(example)])
        answers[SUMS] = _sum_digest([_numbers(seed) for seed in range(7)])
        answers[ELASTIC] = _sum_digest([_numbers(seed) for seed in (0, 2, 3, 6)])
        answers[ROUNDS] = _sum_digest([weighted(_numbers(seed), 50 - seed) for seed in range(5)])
        answers[GROUPS] = digest([struct.pack("<2d", norm_of(_numbers(1)[::2].copy()), norm_of(_finite(2)))])
        answers[TABLES] = digest(map(_run_table, _TABLE_OPTIMIZERS))
        answers[REVISED_TABLES] = _run_table(_TABLE_OPTIMIZERS[-1], revised=True)
    for codec in SCHEMES:
        decoded = decode(codec, _SHORTS.tobytes(), _SHORTS.size)
        answers[codec.name.lower()] = digest([bytes(encode(codec, _numbers(1))), decoded.tobytes()])
    return answers


def _expected() -> dict[str, bytes]:
    texts = {kind: optimizer.known_answer for kind, optimizer in KINDS.items()} | _EXPECTED
    texts |= {codec.name.lower(): scheme.known_answer for codec, scheme in SCHEMES.items()}
    return {name: bytes.fromhex(text) for name, text in texts.items()}


def _sum_digest(contributions: list[Values]) -> bytes:
    """Return the digest of a sum. NaNs get the sign bit, as on x86, to match the digests of released servers."""
    total = tree_sum(contributions)
    total.view("<u4")[np.isnan(total)] |= np.uint32(1 << 31)
    return digest([total.tobytes()])


def _run(optimizer: OptimizerSpec) -> list[bytes]:
    weights = _numbers(1)
    slots, scalars = optimizer.first_state(_ELEMENTS)
    for step in range(3):
        out = np.empty(_ELEMENTS, FLOAT)
        update = Update(
            weights=weights,
            gradient=_numbers(2 + step),
            count=step + 1,
            slots=slots,
            scalars=scalars,
            out=out,
            slots_out=slots,
        )
        scalars = optimizer.update(update)
        weights = out
    return [weights.tobytes(), *(slot.tobytes() for slot in slots), np.array(scalars, "<f8").tobytes()]


def _run_table(optimizer: RowOptimizer, *, revised: bool = False) -> bytes:
    """Return the digest of a table after three steps in which keys repeat, are admitted and expire."""
    spec = TableSpec(11, optimizer, max_rows=40, admit_after=2, expire_after_steps=2, seed=1, buckets=2)
    store = RowStore(spec, range(spec.buckets), revised=revised)
    for step in range(3):
        keys = distinct(np.arange(-50, 50) // (step + 2))
        batch = summed(spec, keys, _drawn(step)[: 2 * 100 * spec.dim : 2])
        store.apply([merged(spec, [batch, None, batch])], 3.0, 0.1 / (1 + step) if revised else None)
        if revised:
            store.skip()
    return store.digest()


def _finite(seed: int) -> Flat:
    return np.nan_to_num(_numbers(seed))


def _numbers(seed: int) -> Flat:
    """Return a writable copy of the inputs for `seed`.

    The inputs are cached, because a starting server uses them over 100 times.
    """
    return _drawn(seed).copy()


@cache
def _drawn(seed: int) -> Flat:
    """Generate floats of all magnitudes from a fixed integer sequence.

    This avoids a library's random number generator, whose output could change in a later release.
    """
    state = np.arange(_ELEMENTS, dtype=np.uint64) + np.uint64(seed * 0x9E3779B97F4A7C15 % 2**64)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        state = (state ^ (state >> np.uint64(shift))) * np.uint64(factor)
    bits = (state >> np.uint64(32)).astype("<u4")
    values = bits.view(FLOAT).copy()
    # Half of the values have ordinary magnitudes, to exercise sums and square roots. The rest are any bits but NaN.
    ordinary = slice(0, None, 2)
    values[ordinary] = (bits[ordinary].astype("<i4") >> 8).astype(FLOAT) * np.float32(2.0**-20)
    values[np.isnan(values)] = np.float32(1.5)
    return values
