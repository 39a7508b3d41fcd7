"""Holds the keyword arguments of `DistributedOptimizer`, which documents them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.worker.types.spec import Asynchronous


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    name: str
    servers: Any
    rank: Any
    ranks: int | None
    overlap: bool
    unused: str | None
    timeout: float | None
    process_group: Any
    store_frozen: bool
    exact_resume: bool
    model: Mapping[str, Any]
    """The arguments that are passed on to `Client.model`."""

    @property
    def asynchronous(self) -> bool:
        return isinstance(self.model.get("mode"), Asynchronous)

    @property
    def elastic(self) -> bool:
        return bool(getattr(self.model.get("mode"), "elastic", False))

    @property
    def joins(self) -> bool:
        """Whether a new worker may open a model that others have trained, so that it need not be a restart."""
        return self.elastic or self.rank == "any"
