"""Defines how DiLoCo accesses the replica, which is a worker's local copy of the network, in any framework."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

import numpy.typing as npt

from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.types.tensors import Array


class TensorRole(Enum):
    TRAINED = auto()
    FROZEN = auto()
    BUFFER = auto()


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """The description of one tensor. `aliases` holds the other names of a tied tensor."""

    shape: tuple[int, ...]
    role: TensorRole
    aliases: tuple[str, ...] = ()


class TensorAccess(Protocol):
    def read(self, name: str) -> npt.NDArray[Any]:
        """Return a copy of a tensor, with floats converted to float32."""

    def write(self, name: str, values: Array) -> None: ...

    def round_to_dtype(self, name: str, values: Array) -> None:
        """Round `values` in place to the precision of the named tensor's dtype."""


class LocalModel(TensorAccess, Protocol):
    @property
    def entries(self) -> Mapping[str, TensorEntry]: ...

    def fingerprint(self, name: str) -> bytes:
        """Return a digest of a tensor. The digest does not depend on how the tensor is sharded.

        In a process group, the result is valid only in the first process.
        """


class Divisible(LocalModel, Protocol):
    """A replica that is shared by a process group. All processes must make the same calls in the same order."""

    def parts(self, share: Share, names: Mapping[str, str]) -> TensorAccess:
        """Return an accessor that reads and writes only this process's part of each tensor, as a flat array.

        `names` maps the tensor names on the servers to the names in the replica.
        """
