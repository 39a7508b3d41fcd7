"""Defines what servers and clients can tell about a `Run` from the catalogue alone, without reading a version.

A run is a published model with the layout `RUN_LAYOUT`. The number of a published version must increase, but a run's
step does not after a rollback. The number is therefore `revision * REVISION + step`.

The model that holds a run's newest version also describes the kept versions, in the name of its first tensor.
Further tensors mark the blocks that hold training state, which the servers keep from readers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from paramserver.common.checksum import digest
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec

RUN_LAYOUT = digest([b"paramserver.run"])
REVISION = 10**12
LABELS_MAX = 5
"""More labels might not fit into a name."""
_PRIVATE = "private:"


class Label(NamedTuple):
    """Describes a kept version. `time` is in seconds since 1970, on the job's clock."""

    step: int
    size: int
    time: int


def tensor_name(labels: list[Label], count: int) -> str:
    """Describe the last `labels` of a list of `count` versions. A `count` of 0 means one version on the servers."""
    return " ".join([f"run:{count}", *(":".join(f"{field:x}" for field in one) for one in labels[-LABELS_MAX:])])


def labels_of(spec: ModelSpec) -> tuple[list[Label], int]:
    """Return the arguments of `tensor_name`. A version that release 0.5.0 stored has no label."""
    if not re.fullmatch(
        r"run:\d{1,9}( [0-9a-f]{1,12}:[0-9a-f]{1,16}:[0-9a-f]{1,9})+", name := spec.tensors[0].name, re.ASCII
    ):
        return [], 0
    count, *labels = name.removeprefix("run:").split()
    return [Label(*(int(field, 16) for field in one.split(":"))) for one in labels], int(count)


def tensors_of(label: str, elements: int, private: Iterable[range]) -> tuple[TensorSpec, ...]:
    """Divide the elements of a version into tensors. `private` has the ascending ranges that hold training state."""
    tensors, done = [], 0
    for place in private:
        start = max(1, place.start)  # The tensor with the label must come first. Its block remains private.
        tensors += [(f"bytes:{done}" if done else label, start - done), (f"{_PRIVATE}{start}", place.stop - start)]
        done = place.stop
    tensors.append((f"bytes:{done}" if done else label, elements - done))
    return tuple(TensorSpec(name, (count,)) for name, count in tensors if count)


def private_blocks(spec: ModelSpec) -> set[int]:
    """Return the blocks of a published version that overlap the ranges that `tensors_of` was given."""
    layout = Layout(spec)
    places = (layout.tensor_slice(at) for at, one in enumerate(spec.tensors) if one.name.startswith(_PRIVATE))
    return {block for place in places for block in layout.blocks_of(place)}
