"""How long a stopping node waits for its leadership transfers."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.consensus.core.interface import Role
from paramserver.server.graceful_stop import hand_over
from tests.unit import skipping

TRANSFER_S = 1.5


@pytest.mark.parametrize(("patience", "waited_s"), [(1, 1.0), (3, TRANSFER_S)])
def test_leadership_transfer_gets_more_time_on_high_latency_links(patience: float, waited_s: float) -> None:
    """A transfer takes 1.5 s. The node normally stops waiting after 1 s, but waits for the transfer when its
    timeouts are tripled.
    """

    async def stop() -> None:
        loop = asyncio.get_running_loop()
        core = SimpleNamespace(role=Role.LEADER, configuration=SimpleNamespace(voters=(1, 2)), match={})
        group: Any = SimpleNamespace(
            replica=1,
            nodes={1: 1, 2: 2},
            status=lambda: SimpleNamespace(core=core),
            transfer=lambda _, done: loop.call_later(TRANSFER_S, done, None),
        )
        await hand_over({1: group}, {2}, {}, patience)
        assert loop.time() == pytest.approx(waited_s)

    skipping.run(stop())
