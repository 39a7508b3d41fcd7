"""Defines the interface for a source of weights, and the source that serves a fixed export file."""

from __future__ import annotations

from typing import Protocol

from paramserver.serving.replica import LoadedVersions
from paramserver.worker.publish.weights import Weights


class Source(Protocol):
    """Passes versions to `LoadedVersions`. See `VersionFollower` for the meaning of the properties."""

    def start(self) -> None: ...

    def end(self) -> None: ...

    @property
    def staleness_s(self) -> float: ...

    @property
    def problem(self) -> str: ...

    @property
    def outage(self) -> str: ...

    @property
    def lag(self) -> float: ...


class FileSource:
    """The weights of an export file, which are never stale."""

    staleness_s = 0.0
    problem = ""
    outage = ""
    lag = 0.0

    def __init__(self, weights: Weights, replicas: LoadedVersions) -> None:
        self._weights = weights
        self._replicas = replicas

    def start(self) -> None:
        self._replicas.take(self._weights)

    def end(self) -> None:
        pass
