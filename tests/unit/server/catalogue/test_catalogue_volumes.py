"""Which volumes keep a new model from being admitted."""

import pytest

from paramserver.common.errors import Refusal
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.server.catalogue.models.footprint import check_disk, footprint
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.state import ShardRecord

SPEC = ModelSpec(name="m", tensors=(TensorSpec("w", (100_000,)),), optimizer=sgd(0.1), ranks=1, block_bytes=1 << 20)
AMPLE, LITTLE = 10**12, 10**6


def check(usable, sizes=(AMPLE, AMPLE, AMPLE), unfit=()):
    """The volumes belong to nodes 1, 2 and 3. A node without a volume is dead."""
    volumes, volume_sizes = dict(enumerate(usable, 1)), dict(enumerate(sizes, 1))
    survey = Survey(frozenset(volumes), {}, (), volumes=volumes, volume_sizes=volume_sizes, unfit=frozenset(unfit))
    check_disk(SPEC, footprint(SPEC, (ShardRecord(1, 0, 1),)), {}, {node: {1} for node in (1, 2, 3)}, survey)


def test_one_filled_volume_is_like_a_dead_server():
    check((AMPLE, AMPLE))
    check((AMPLE, AMPLE, LITTLE))
    check((AMPLE, AMPLE, LITTLE), sizes=(AMPLE, AMPLE, LITTLE), unfit=[3])


@pytest.mark.parametrize(
    "cluster",
    [
        {"usable": (LITTLE, LITTLE, AMPLE)},
        {"usable": (LITTLE, AMPLE)},
        {"usable": (LITTLE, AMPLE, AMPLE), "unfit": [3]},
        {"usable": (LITTLE, AMPLE, AMPLE), "sizes": (LITTLE, AMPLE, AMPLE)},
        {"usable": (LITTLE, AMPLE, AMPLE), "sizes": (0, AMPLE, AMPLE)},
    ],
    ids=["two filled", "another is dead", "another is unfit", "too small", "an older server"],
)
def test_a_volume_that_a_majority_needs_or_that_is_too_small_rejects_the_model(cluster):
    with pytest.raises(Refusal, match="does not fit on disk: node 1 needs"):
        check(**cluster)
