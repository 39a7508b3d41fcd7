"""What DiLoCo needs from a framework: access to a worker's copy of the model, one tensor at a time."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

import numpy.typing as npt

from paramserver.worker.tensors import Array


class Role(Enum):
    TRAINED = auto()
    FROZEN = auto()
    BUFFER = auto()


@dataclass(frozen=True, slots=True)
class Entry:
    """`aliases`: the further names of a tied tensor."""

    shape: tuple[int, ...]
    role: Role
    aliases: tuple[str, ...] = ()


class Replica(Protocol):
    """In a process group, all processes call `read`, `write` and `fingerprint` in the same order."""

    @property
    def entries(self) -> Mapping[str, Entry]: ...

    def read(self, name: str) -> npt.NDArray[Any] | None:
        """A complete copy of a tensor in the group's first process, and None in the others. Floats are float32."""

    def write(self, name: str, values: Array | None) -> None:
        """Set a tensor in all processes to the values that the first one passes."""

    def round_to_dtype(self, name: str, values: Array) -> None:
        """Round the values in place to those that the tensor's type can represent."""

    def fingerprint(self, name: str) -> bytes:
        """A digest of a frozen tensor that does not depend on how it is sharded; valid in the first process."""
