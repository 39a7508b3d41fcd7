"""Keeps the previous release from starting on a data directory that it would misread (I18 no-silent-return).

That release skips the log entries that it does not know. Its peers reject it while they use a newer feature, but they
cannot if all of them have returned to that release.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Set

from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.storage.identity import NodeIdentity
from paramserver.server.features import COMMAND_FEATURES

CHECK_S = 1.0


async def seal_when_needed(identity: NodeIdentity, in_use: Callable[[], Set[str]]) -> None:
    """Seal the directory once this node's state uses a feature of this release."""
    while not identity.sealed:
        if not in_use().isdisjoint(COMMAND_FEATURES):
            with contextlib.suppress(StorageFailed):  # The log reports a full disk, and the next check tries again.
                await asyncio.to_thread(identity.seal)
        await asyncio.sleep(CHECK_S)
