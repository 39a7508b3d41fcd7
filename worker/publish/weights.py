"""Defines `Weights`, the version of the weights that a subscriber returns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from paramserver.worker.publish.contents import Array, NamedTensors
from paramserver.worker.publish.table_readers import TableReaders


class Weights(Mapping[str, Array]):
    """One complete version, as a mapping from tensor names to NumPy arrays.

    NumPy has no bfloat16 or float8 type, so these tensors are converted to float32, which represents them exactly.
    Use `torch()` to get the published types without a copy.

    Attributes:
        version: The version number that the publisher chose, or the step of a model that is trained on the servers.
        epoch: Increases after a rollback, and when tensor names, shapes or types change. Versions are ordered by
            `(epoch, version)`.
        digest: The xxh3-128 hash of the version, in hexadecimal. For a version in parts, the hash of the parts' hashes.
        changed: The names of the tensors that differ from the last version that this subscriber returned. Calls that
            failed, timed out or were cancelled do not count. In the first version, all tensors have changed.
        tables: The embedding tables of a model that is trained on the servers, or of its export, by name. `changed`,
            `safetensors` and `torch()` cover only the dense tensors. So does `digest`, except in an export.
    """

    _card = ""
    """The card of the model that these weights come from, if it has one (M7 model-card)."""

    def __init__(
        self, contents: NamedTensors, version: int, epoch: int, named: str, changed: tuple[str, ...] = ()
    ) -> None:
        self.version = version
        self.epoch = epoch
        self.digest = named
        self.changed = changed
        self.tables = TableReaders()
        self._contents = contents
        self._edits = 0
        """The number of edits of rows that the tables are known to include."""

    def __getitem__(self, name: str) -> Array:
        return self._contents[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._contents)

    def __len__(self) -> int:
        return len(self._contents)

    def __repr__(self) -> str:
        return f"Weights(version={self.version}, epoch={self.epoch}, {len(self)} tensors)"

    @property
    def safetensors(self) -> memoryview:
        """The whole version as the bytes of a safetensors file."""
        return self._contents.raw.data

    def torch(self) -> dict[str, Any]:
        """Return the tensors as PyTorch tensors in their published types.

        Returns:
            A state dict of CPU tensors that share memory with this object.

        Raises:
            ImportError: PyTorch is not installed.
        """
        return self._contents.torch()
