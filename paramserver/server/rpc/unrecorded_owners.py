"""Finds out, on any node, whether a model without an ownership record is an internal model (`model/ownership.py`).

That depends on other models, which only the metadata group (group 0) knows. The checks of access tokens cannot wait, so
the first call for such a model starts a search and is told to retry. This module runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from paramserver.common.errors import Reason, Refusal
from paramserver.model.ownership import is_established, relatives
from paramserver.model.spec import ModelSpec

MODELS_MAX = 1024
"""The most results that a node keeps. It forgets the oldest one."""
RETRY_MS = 50


class UnrecordedOwners:
    """`find` returns the spec of the model with a name, or None.

    `all_record` returns whether every node records owners. An older leader records none, even for the first fragment of
    a new run, so until then a model without a record counts as internal, as it does on the older nodes.
    """

    def __init__(self, find: Callable[[str], Awaitable[ModelSpec | None]], all_record: Callable[[], bool]) -> None:
        self._find = find
        self._all_record = all_record
        self._searches: dict[int, asyncio.Task[bool | None]] = {}

    def established(self, model: int, spec: ModelSpec) -> bool:
        """Return whether the model with this id is internal. Raises a retryable `Refusal` until that is known."""
        if not self._all_record():
            return True
        search = self._searches.get(model)
        if search is None:
            if len(self._searches) >= MODELS_MAX:
                self._searches.pop(next(iter(self._searches))).cancel()
            self._searches[model] = asyncio.create_task(self._search(spec), name=f"the owner of model {model}")
        elif search.done():
            if search.result():
                return True
            del self._searches[model]  # A restore may still load the missing models.
            if search.result() is not None:
                return False
        raise Refusal(
            Reason.NOT_READY, f"this server is looking up the owner of {spec.name!r}", retry_after_ms=RETRY_MS
        )

    async def _search(self, spec: ModelSpec) -> bool | None:
        """Return None if the metadata group did not respond."""
        stored = {}
        for place, name in enumerate(relatives(spec)):
            try:
                found = await self._find(name)
            except Refusal:
                return None
            if found is not None:
                stored[name] = found
            elif place:  # The run lacks a fragment.
                return False
        return is_established(spec, stored)
