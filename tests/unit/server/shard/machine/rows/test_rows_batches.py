"""Table specs, keys and the sums of batches."""

import math

import numpy as np
import pytest

import paramserver
from paramserver.errors import InvalidArgument
from paramserver.numerics.sum_tree import TreeSum
from paramserver.numerics.tables.batches import RowGradients, joined, merged, norms
from paramserver.numerics.tables.keys import cut, distinct, hashed, initial_rows, unhashed
from paramserver.numerics.tables.spec import TableSpec
from paramserver.wire import table_frames as frames
from paramserver.worker.tables.recent_keys import distinct_again
from tests.unit.server.shard.machine.rows.rows_helpers import OPTIMIZERS, batch_of, drawn, spec_of


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("dim", 0),
        ("dim", "32"),
        ("dim", True),
        ("max_rows", 1.5),
        ("max_rows", None),
        ("max_rows", 10**12),
        ("max_rows", float("inf")),
        ("admit_after", 256),
        ("expire_after_steps", 0),
        ("expire_after_steps", -1),
        ("init_scale", float("nan")),
        ("init_scale", 1e300),
        ("seed", -1),
        ("buckets", 3),
        ("optimizer", "adagrad"),
        ("optimizer", paramserver.adamw()),
        ("optimizer", paramserver.ftrl(0.1, beta=0)),
        ("optimizer", paramserver.rowwise_adagrad(-1)),
    ],
)
def test_an_invalid_argument_is_rejected_by_name(field, value):
    with pytest.raises(InvalidArgument, match=f"table.{field}"):
        paramserver.table(**{"dim": 4, "optimizer": paramserver.sgd(0.1), "max_rows": 10, field: value})


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_table_spec_round_trips_and_invalid_json_is_rejected(optimizer):
    spec = paramserver.table(np.int64(8), optimizer, max_rows=1e7, init_scale=1, expire_after_steps=5).named("é")
    assert TableSpec.from_json(spec.to_json()) == spec
    for text in ("", "[]", "{}", spec.to_json().replace('"dim":8', '"dim":0'), spec.to_json().replace("kind", "k")):
        with pytest.raises(ValueError):
            TableSpec.from_json(text)


def combined(norms):
    return math.sqrt(math.fsum(norm * norm for norm in norms))


def test_hashes_and_initial_values_never_change():
    # The first output of SplitMix64 for seed 0, whose state is then the golden ratio.
    assert hashed(np.array([0x9E3779B97F4A7C15 - 2**64])).tolist() == [0xE220A8397B1DCDAF]
    assert initial_rows(spec_of(3), hashed(np.array([7]))).tobytes().hex() == "e13ed43b94f5b8bb9467063b"


def test_initial_values_are_uniform_and_depend_on_name_seed_and_key():
    spec, hashes = paramserver.table(7, OPTIMIZERS[0], max_rows=9, init_scale=0.5), hashed(np.arange(20_000))
    rows, other = initial_rows(spec.named("users"), hashes), initial_rows(spec.named("items"), hashes)
    assert np.histogram(rows, 10, (-0.5, 0.5))[0] == pytest.approx(rows.size / 10, rel=0.04)
    assert np.abs(np.corrcoef(np.hstack([rows, other, np.roll(rows, 1, 0)]).T) - np.eye(21)).max() < 0.04
    seeded = paramserver.table(7, OPTIMIZERS[0], max_rows=9, seed=1)
    assert (initial_rows(seeded.named("users"), hashes) == initial_rows(seeded.named("items"), hashes)).all()


def test_gradients_of_repeated_keys_are_added_in_batch_order():
    """The sums are bit-identical to sequential addition, and occurrence counts saturate at 255."""
    spec, draw = spec_of(3, admit_after=2), np.random.default_rng(0)
    keys = np.concatenate([draw.integers(-20, 20, 500), np.full(300, 99), [1000]])
    gradients = draw.standard_normal((len(keys), 3), np.float32)
    gradients[-1] = -0.0
    expected = {}
    for key, row in zip(keys.tolist(), gradients, strict=True):
        expected[key] = expected[key] + row if key in expected else row
    batch = batch_of(spec, keys, gradients)
    order = unhashed(batch.hashes).tolist()
    assert batch.gradients.tobytes() == np.array([expected[key] for key in order]).tobytes()
    assert batch.counts.tolist() == [min(255, (keys == key).sum()) for key in order]
    assert distinct(keys).expand(batch.gradients).tobytes() == np.array([expected[key] for key in keys]).tobytes()


@pytest.mark.parametrize("ranks", [1, 2, 3, 6])
def test_row_gradients_use_the_same_sum_tree_as_dense_blocks(ranks):
    """Each key's merged gradient is bit-identical to the tree sum over the ranks that have that key."""
    spec, draw = spec_of(admit_after=2), np.random.default_rng(ranks)
    batches = [None if rank == 4 else drawn(spec, draw, 200, 60) for rank in range(ranks)]
    result = merged(spec, batches)
    assert result.hashes.tolist() == sorted(
        {key_hash for batch in batches if batch for key_hash in batch.hashes.tolist()}
    )
    for key_hash, row, count in zip(result.hashes, result.gradients, result.counts, strict=True):
        total = TreeSum(ranks)
        for rank, batch in enumerate(batches):
            total.add(
                rank, batch.gradients[batch.hashes == key_hash][0] if batch and key_hash in batch.hashes else None
            )
        assert row.tobytes() == total.finish(np.empty(spec.dim, np.float32)).tobytes()
        assert count == sum(batch.counts[batch.hashes == key_hash].sum() for batch in batches if batch)


def test_deduplication_is_reused_only_for_equal_keys():
    """A flattened copy of the keys gets the cached result. Keys that are modified in place or transposed get a
    result that matches their new contents.
    """
    spec, keys = spec_of(), np.arange(4000).reshape(40, 100) % 700
    first = distinct_again(spec, keys)
    assert distinct_again(spec, keys.reshape(-1).copy()) is first
    keys[-1, -1] = -5
    for changed in (keys, keys.T):
        unique = distinct_again(spec, changed)
        assert np.array_equal(unhashed(unique.hashes)[unique.inverse], changed.reshape(-1))


def test_gradient_norm_is_independent_of_partitioning():
    spec = spec_of()
    batch = drawn(spec, np.random.default_rng(0))
    parts = [batch[cut(spec, batch.hashes, spec.part(index, 11))] for index in range(11)]
    assert combined(norm for part in parts for norm in norms(spec, part)) == combined(norms(spec, batch))
    assert combined(norms(spec, batch)) == pytest.approx(np.linalg.norm(batch.gradients))


@pytest.mark.parametrize("admit_after", [1, 2])
def test_batch_round_trips_and_malformed_batch_is_rejected(admit_after):
    """Decoding fails for a truncated batch, a duplicate key, or a key outside the given buckets."""
    spec = spec_of(admit_after=admit_after)
    batch = batch_of(spec, range(100))
    data = b"".join(batch.buffers())
    pieces = [RowGradients.decode(spec, b"".join(piece.buffers())) for piece in batch.pieces(500)]
    assert b"".join(joined(spec, pieces).buffers()) == data
    assert len(RowGradients.decode(spec, b"".join(RowGradients.empty(spec).buffers()), range(0))) == 0
    for bad, buckets in ((data[:-1], None), (data[8:16] + data[8:], None), (data, range(1, 8)), (data, range(7))):
        with pytest.raises(ValueError, match="table 'ids'"):
            RowGradients.decode(spec, bad, buckets)


@pytest.mark.parametrize("piece_bytes", [1, 7, 20, 64, 500, 10**6])
def test_batches_split_at_any_byte_are_reassembled(piece_bytes):
    """Batches of five tables survive any piece size. A missing piece, extra bytes or keys of other buckets are
    rejected.
    """
    rng = np.random.default_rng(piece_bytes)
    specs = [spec_of(), spec_of(1, admit_after=2), spec_of(), spec_of(3), spec_of(40, admit_after=3)]
    batches = [
        drawn(specs[0], rng),
        drawn(specs[1], rng),
        None,
        RowGradients.empty(specs[3]),
        drawn(specs[4], rng, 20),
    ]
    pieces, buckets = [piece.data for piece in frames.cut(frames.pack(batches), piece_bytes)], [range(8)] * len(specs)
    unpacked = frames.unpack_pieces(specs, buckets, pieces)
    again = [None if parts is None else joined(spec, parts) for spec, parts in zip(specs, unpacked, strict=True)]
    assert b"".join(frames.pack(again)) == b"".join(pieces)
    for bad, owned in (pieces[:-1], buckets), ([*pieces, bytes(8)], buckets), (pieces, [range(1)] * len(specs)):
        with pytest.raises(ValueError, match="table"):
            frames.unpack_pieces(specs, owned, bad)
