"""The newest weights, held ready by a thread of their own.

Invariants: a request is answered from one version, that of the replica it found; a version takes over when all of it is
ready; while the servers are away, or a version cannot be used, the one before goes on. Must not know: HTTP.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from dataclasses import dataclass

from paramserver.serving.predictors import Maker, Predict
from paramserver.worker.client import Client
from paramserver.worker.errors import Closed, ParameterServerError
from paramserver.worker.publish.subscriber import Subscriber, Weights

log = logging.getLogger(__name__)

AGAIN_S = 1.0
"""After the servers refused to tell of newer versions."""


@dataclass(frozen=True, slots=True)
class Replica:
    version: int
    epoch: int
    predict: Predict


class CannotUse(Exception):
    """What answers requests could not be made from the first version."""


class Newest:
    def __init__(self, client: Client, name: str, make: Maker, told: Callable[[Replica | CannotUse], None]) -> None:
        """`told`: called on another thread with each replica that takes over, or with what kept the first from it."""
        self.replica: Replica | None = None
        self._name = name
        self._make = make
        self._told = told
        self._subscriber = Subscriber(client, name)
        self._pulled = 0
        """The version that was read last."""
        self._ended = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._follow, name="newest weights", daemon=True).start()

    def end(self) -> None:
        self._ended.set()

    @property
    def lag(self) -> float:
        """How many versions lie between the one that answers and the newest; NaN if the servers do not say."""
        try:
            behind = self._subscriber.lag
        except ParameterServerError:
            return math.nan
        replica = self.replica
        if replica is None or replica.version == self._pulled:
            return behind
        return behind + max(1, self._pulled - replica.version)

    def _follow(self) -> None:
        while not self._ended.is_set():
            try:
                for weights in self._subscriber.follow():
                    self._take(weights)
            except ParameterServerError as error:
                if self._ended.is_set() or isinstance(error, Closed):
                    return
                log.warning("no newer versions of %s for now: %s", self._name, error)
                self._ended.wait(AGAIN_S)

    def _take(self, weights: Weights) -> None:
        self._pulled = weights.version
        try:
            predict = self._make(weights)
        except (Exception, SystemExit) as error:  # nobody would follow any more
            log.exception("version %d of %s cannot be used", weights.version, self._name)
            if self.replica is None:
                cause = f"version {weights.version} of {self._name!r} cannot be used: {type(error).__name__}: {error}"
                self._told(CannotUse(cause))
            return
        self.replica = Replica(weights.version, weights.epoch, predict)
        self._told(self.replica)
