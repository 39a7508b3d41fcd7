"""A rank whose holder has this process's host name and process id."""

import asyncio

import pytest

from paramserver.errors import RankTaken
from paramserver.worker.api.model import rank_holders


def claim(*, kept_here):
    """The lease ends after two attempts."""
    attempts = []

    async def attempt():
        attempts.append(None)
        if len(attempts) < 3:
            raise RankTaken("taken", holder_name=rank_holders.default_name(), lease_ends_ms=20_000)

    asyncio.run(rank_holders.claim_when_free(attempt, 30, lambda: kept_here))
    return len(attempts)


def test_a_restarted_container_waits_for_its_old_lease():
    assert claim(kept_here=False) == 3


def test_a_second_client_of_the_holding_process_does_not_wait():
    with pytest.raises(RankTaken, match="this process holds the rank"):
        claim(kept_here=True)
