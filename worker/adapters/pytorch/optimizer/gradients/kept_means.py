"""Keeps the mean gradients that a restarted rank needs after the companion model has overwritten them.

The companion holds its last two means. That is enough while gradients accumulate, because each mean includes the
earlier ones. But a script may use a mean and then discard it, for example to skip a batch. Rank 0 copies such a mean
into a model of its own before it is overwritten, and deletes the copy once a later step's state is durable.
"""

from __future__ import annotations

import logging
from typing import Any

from paramserver.errors import FailedPrecondition, NotFound, ResourceExhausted
from paramserver.model.spec import NonFinite
from paramserver.numerics.optimizers import Replace
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model

log = logging.getLogger("paramserver")

KEPT_MAX = 8
TOO_MANY = f"discard at most {KEPT_MAX + 1} backward passes per step, or use paramserver.torch.Run"


class KeptMeans:
    def __init__(self, client: Client, timeout: float | None) -> None:
        self._client, self._timeout = client, timeout
        self.needed: set[int] = set()
        """The companion's versions that the script has discarded or changed since the last durable state."""
        self._kept: dict[int, str] = {}
        self._warned = self._undeletable = False

    def keep(self, companion: Model, version: int) -> None:
        if companion.rank or version not in self.needed or version in self._kept:
            return
        name, values = f"{companion.name}-{version}", companion.pull(version=version, timeout=self._timeout)
        options: dict[str, Any] = {"optimizer": Replace(), "param_groups": [Replace()], "non_finite": NonFinite.ALLOW}
        try:
            if self._undeletable:
                raise FailedPrecondition("this worker may not delete its copies", "use an admin token, or Run")
            if len(self._kept) == KEPT_MAX:
                raise ResourceExhausted(TOO_MANY)
            self._client.model(name, companion.spec.tensors, initial=values, timeout=self._timeout, **options).close()
            self._kept[version] = name
        except (FailedPrecondition, ResourceExhausted) as error:
            if not self._warned:
                log.warning("a discarded mean gradient is not kept, so a restart in this step would fail: %s", error)
            self._warned = True

    def read(self, companion: Model, version: int, out: Any) -> bool:
        name = f"{companion.name}-{version}"
        if all(one.name != name for one in self._client.models(timeout=self._timeout)):
            return False
        with self._client.model(name, timeout=self._timeout) as kept:
            for tensor, values in kept.pull(timeout=self._timeout).items():
                out[tensor][...] = values
        if not companion.rank:
            self._kept[version] = name
        return True

    def release(self, position: int) -> None:
        """Note that no restart will need the versions up to `position`."""
        self.needed = {version for version in self.needed if version > position}
        for version in [one for one in self._kept if one <= position]:
            try:
                self._client.delete(self._kept.pop(version), timeout=self._timeout)
            except (NotFound, FailedPrecondition) as error:
                self._undeletable |= isinstance(error, FailedPrecondition)  # More copies would fill the servers.
