"""Decides which version of the weights handles each request.

The working version is the version in use. A new version with the same tensor names, shapes and dtypes replaces it at
once. Any other new version is only a candidate until it has handled a request successfully. If the candidate fails on a
request, the working version handles that request.

Each response comes from a single version. A version that the predictor cannot load never replaces the working version.

If a change or a restore has taken the rows of the working version away, a request waits briefly for the next version.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from paramserver.errors import InvalidArgument
from paramserver.serving.predictors import Maker, Predict
from paramserver.worker.publish.subscriber import Weights
from paramserver.worker.publish.table_following import RowsGone
from paramserver.worker.publish.table_readers import CachedTable

log = logging.getLogger(__name__)

SUCCESSOR_S = 4.0
"""How long requests wait for a new version after the first of them has found that its rows are gone."""


@dataclass(frozen=True, slots=True)
class LoadedVersion:
    """A predictor for one version."""

    version: int
    epoch: int
    predict: Predict
    tensors: object = field(default=None, repr=False)
    """The tensor names, shapes and dtypes, and the table names, for comparison with another version."""
    caches: tuple[CachedTable, ...] = field(default=(), repr=False)
    """The caches of the embedding tables. All versions share them, and they stop working when the model is restored."""


class PredictorUnavailable(Exception):
    """The predictor could not be created from the first version. `__cause__` is the error of that attempt."""


class PredictorFailed(Exception):
    """The predictor of `replica` raised `error`."""

    def __init__(self, replica: LoadedVersion, error: BaseException) -> None:
        super().__init__(error)
        self.replica = replica
        self.error = error


class LoadedVersions:
    """Holds the working version and the candidate. One thread calls `take`, and any thread may call `predict`."""

    def __init__(self, name: str, make: Maker, first: Callable[[LoadedVersion | PredictorUnavailable], None]) -> None:
        """`first` is called with the first loaded version, or with the reason why it could not be loaded."""
        self.problem = ""
        """The reason why the newest version is not being served, or an empty string."""
        self.pulled = 0
        """The number of the newest version that was received."""
        self._name = name
        self._make = make
        self._first = first
        self._lock = threading.Condition()
        self._working: LoadedVersion | None = None
        self._candidate: LoadedVersion | None = None
        self._taken: tuple[int, int, str, int] | None = None
        self._loading = False
        self._caches: tuple[CachedTable, ...] = ()
        self._gone: tuple[tuple[CachedTable, ...], float] = ((), 0.0)
        """The caches whose rows were last found to be gone, and until when requests wait for their successors."""

    @property
    def serving(self) -> LoadedVersion | None:
        """The version that is expected to handle the next request."""
        with self._lock:
            return self._working if self._candidate is None or self.problem else self._candidate

    @property
    def current(self) -> bool:
        """Whether the newest version that was received is being served."""
        return self._working is not None and not self._loading and not self.problem

    @property
    def rows_lost(self) -> bool:
        """Whether the served version still reads embedding rows from a model that the servers have since replaced."""
        serving = self.serving
        return bool(self.problem and serving is not None and serving.caches and serving.caches != self._caches)

    def take(self, weights: Weights) -> None:
        """Load a version. The same version may arrive again after a reconnection."""
        if self._taken == (identity := (weights.epoch, weights.version, weights.digest, weights._edits)):
            return
        self._taken = identity
        with self._lock:
            self._loading, self._candidate, self.pulled = True, None, weights.version
            self._caches = caches = tuple(
                one for one in weights.tables._stored.values() if isinstance(one, CachedTable)
            )
        try:
            replica = LoadedVersion(weights.version, weights.epoch, self._make(weights), _tensors(weights), caches)
        except (Exception, SystemExit) as error:  # The receiving thread must survive any error in the user's code.
            self._report(weights.version, error)
            if self._working is None:
                unavailable = PredictorUnavailable(self.problem)
                unavailable.__cause__ = error
                self._first(unavailable)
            return
        finally:
            self._loading = False
        with self._lock:
            before, self.problem = self._working, ""
            if before is None or before.tensors == replica.tensors:
                self._working = replica
            else:
                self._candidate = replica
            self._lock.notify_all()
        if before is None:
            self._first(replica)

    def predict(self, parse: Callable[[], Any]) -> tuple[LoadedVersion, Any]:
        """Run the predictor, and return the version that was used and its predictions.

        `parse` returns the inputs. It is called once per attempt, because a predictor may modify them. Raises
        PredictorFailed and any error of `parse`.
        """
        try:
            return self._predict(parse)
        except PredictorFailed as failed:
            if not isinstance(failed.error, RowsGone) or not self._await_successor(failed.replica):
                raise
        return self._predict(parse)

    def _await_successor(self, replica: LoadedVersion) -> bool:
        """Wait until a version with other caches than those of `replica` is loaded, and return whether one is."""

        def is_loaded() -> bool:
            newest = self._candidate or self._working
            return newest is not None and newest.caches != replica.caches

        with self._lock:
            if self._gone[0] != replica.caches:
                self._gone = replica.caches, time.monotonic() + SUCCESSOR_S
            return self._lock.wait_for(is_loaded, self._gone[1] - time.monotonic())

    def _predict(self, parse: Callable[[], Any]) -> tuple[LoadedVersion, Any]:
        with self._lock:
            working, candidate = self._working, self._candidate
        assert working is not None
        if candidate is None:
            return working, _attempt(working, parse())
        try:
            predictions = _attempt(candidate, parse())
        except PredictorFailed as failed:
            predictions = _attempt(working, parse())  # If the working version fails too, the candidate is not blamed.
            with self._lock:
                if self._candidate is candidate and not self.problem:
                    self._report(candidate.version, failed.error)
            return working, predictions
        with self._lock:
            if self._candidate is candidate:
                self._working, self._candidate, self.problem = candidate, None, ""
        return candidate, predictions

    def _report(self, version: int, error: BaseException) -> None:
        self.problem = f"version {version} of {self._name!r} cannot be used: {type(error).__name__}: {error}"
        kept = "" if self._working is None else f"; still serving version {self._working.version}"
        # The message of an InvalidArgument names its cause and its fix, so it needs no traceback.
        log.error("%s%s", self.problem, kept, exc_info=None if isinstance(error, InvalidArgument) else error)


def _attempt(replica: LoadedVersion, inputs: Any) -> Any:
    try:
        return replica.predict(inputs)
    except (Exception, SystemExit) as error:  # SystemExit would make asyncio end the process
        raise PredictorFailed(replica, error) from error


def _tensors(weights: Weights) -> object:
    """Return the name, dtype and shape of each tensor without converting it, and the names of the tables."""
    tensors = [(name, dtype, shape) for name, (dtype, shape, _) in weights._contents.tensors.items()]
    return tensors, sorted(weights.tables)
