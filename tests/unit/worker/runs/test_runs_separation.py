"""The blobs that readers need share no block with any other blob (A2 readers-get-weights)."""

import itertools
import random
from dataclasses import replace

import pytest

from paramserver.model.run_versions import private_blocks, tensors_of
from paramserver.worker.publish.runs.manifest import PRIVATE, SeparatedDivision
from paramserver.worker.publish.staging import weights_spec


def blocks_of(division, blob):
    size = division.block_bytes
    return {block for at, count in division.blobs[blob] for block in range(at // size, (at + count - 1) // size + 1)}


@pytest.mark.parametrize("seed", range(40))
def test_exactly_the_blocks_of_private_blobs_are_marked(seed):
    """Ranks hold random subsets of the blobs. Some have only readable blobs, and some have none."""
    draw = random.Random(seed)
    sizes = {f"blob-{at}": draw.randint(1, 10 ** draw.randint(1, 7)) for at in range(8)}
    held = [dict(draw.sample(sorted(sizes.items()), draw.randint(1, 8))) for _ in range(draw.randint(1, 4))]
    blobs = {blob for one in held for blob in one}
    readable = set(draw.sample(sorted(blobs), draw.randrange(len(blobs))))
    division = SeparatedDivision(held, readable)

    pieces = sorted(piece for blob in blobs for piece in division.blobs[blob])
    assert all(at + count <= after for (at, count), (after, _) in itertools.pairwise(pieces))
    assert all(sum(count for _, count in division.blobs[blob]) == sizes[blob] for blob in blobs)

    spec = weights_spec("run@1", division.blocks[-1].stop * division.block_bytes // 4 + 2, division.block_bytes)
    places = [range(at // 4, -(-(at + count) // 4)) for at, count in division.blobs[PRIVATE]]
    marked = replace(spec, tensors=tensors_of("label", spec.parameters, places))
    assert (marked.tensors[0].name, marked.parameters) == ("label", spec.parameters)
    assert private_blocks(marked) == {block for blob in blobs - readable for block in blocks_of(division, blob)}
    assert private_blocks(marked).isdisjoint(block for blob in readable for block in blocks_of(division, blob))


@pytest.mark.parametrize("weights", [1_000_003, 10_000_019, 100_000_007])
def test_the_separation_needs_little_padding(weights):
    division = SeparatedDivision([{"weights": weights, "adam": 2 * weights + 5000}], {"weights"})
    assert division.blocks[0].stop * division.block_bytes < 1.1 * 3 * weights
