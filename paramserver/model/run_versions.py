"""Defines what servers and clients can tell about a `Run` from the catalogue alone, without reading a version.

A run is a published model with the layout `RUN_LAYOUT`. The number of a published version must increase, but a run's
step does not after a rollback. The number is therefore `revision * REVISION + step`.

The model that holds a run's newest version also describes the kept versions, in the name of its only tensor.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from paramserver.common.checksum import digest
from paramserver.model.spec import ModelSpec

RUN_LAYOUT = digest([b"paramserver.run"])
REVISION = 10**12
LABELS_MAX = 5
"""More labels might not fit into a name."""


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
