"""What DiLoCo needs from a framework: access to a worker's copy of the model, one tensor at a time."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

import numpy.typing as npt

from paramserver.worker.shares.share import Share
from paramserver.worker.types.tensors import Array


class TensorRole(Enum):
    TRAINED = auto()
    FROZEN = auto()
    BUFFER = auto()


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """`aliases`: the further names of a tied tensor."""

    shape: tuple[int, ...]
    role: TensorRole
    aliases: tuple[str, ...] = ()


class TensorAccess(Protocol):
    def read(self, name: str) -> npt.NDArray[Any]:
        """A copy of a tensor. Floats are float32."""

    def write(self, name: str, values: Array) -> None: ...

    def round_to_dtype(self, name: str, values: Array) -> None:
        """Round the values in place to those that the tensor's type can represent."""


class LocalModel(TensorAccess, Protocol):
    @property
    def entries(self) -> Mapping[str, TensorEntry]: ...

    def fingerprint(self, name: str) -> bytes:
        """A digest of a frozen tensor that does not depend on how it is sharded; valid in the first process."""


class Divisible(LocalModel, Protocol):
    """The replica of a process group. All processes make the same calls in the same order."""

    def parts(self, share: Share, names: Mapping[str, str]) -> TensorAccess:
        """Access to this process's flat part of each tensor. `names` maps the names on the servers to the replica's."""
