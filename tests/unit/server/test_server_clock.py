"""Tokens expire by the median of the nodes' clocks, so one wrong clock neither shortens nor extends them."""

from __future__ import annotations

import asyncio
import hashlib

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue.state import AccessToken, TokenRole
from paramserver.server.security.clock import ClusterClock
from paramserver.server.security.tokens import Tokens

NOW_S, DAY_S = 1_800_000_000, 86_400
TOKEN = AccessToken("3f2a9c01", hashlib.sha256(b"secret").digest(), TokenRole.WORKER, ends_s=NOW_S + 3600)
SHOWN = "Bearer pst_3f2a9c01_secret"


def tokens_at(local_s: float, **peers: float | None) -> Tokens:
    """On one of the nodes a, b and this one, which has read the clocks in `peers`."""
    wall = ClusterClock(lambda: local_s, lambda: 0.0)
    wall._peers, wall._offsets = lambda: ("a", "b"), peers
    tokens = Tokens(wall=wall)
    tokens.told([TOKEN])
    return tokens


def test_a_clock_that_is_ahead_does_not_expire_a_token() -> None:
    tokens = tokens_at(NOW_S + DAY_S, a=NOW_S, b=NOW_S)
    assert tokens.holder(SHOWN, "host").token == TOKEN.token
    (alarm,) = tokens.wall.alarms()
    assert "1 day, 0:00:00 ahead of the other nodes" in alarm
    assert not list(tokens_at(NOW_S, a=NOW_S + DAY_S, b=NOW_S).wall.alarms())


@pytest.mark.parametrize(
    "tokens",
    [tokens_at(NOW_S, a=NOW_S + DAY_S, b=NOW_S + DAY_S), tokens_at(NOW_S + DAY_S, a=None, b=None)],
    ids=["own clock is behind", "peers of an older version"],
)
def test_a_token_still_expires(tokens: Tokens) -> None:
    with pytest.raises(Refusal, match="has expired") as caught:
        tokens.holder(SHOWN, "host")
    assert caught.value.reason is Reason.UNTRUSTED


def test_a_server_that_knows_only_its_own_clock_lets_the_client_retry() -> None:
    with pytest.raises(Refusal, match="not yet compared its clock") as caught:
        tokens_at(NOW_S + DAY_S).holder(SHOWN, "host")
    assert caught.value.retryable


def test_a_running_call_follows_a_corrected_time() -> None:
    async def story() -> None:
        tokens = tokens_at(NOW_S + 3500)
        caller, loop = tokens.holder(SHOWN, "host"), asyncio.get_running_loop()
        async with asyncio.timeout(None) as until:
            with tokens.running(caller, until):
                await asyncio.sleep(0)
                assert (until.when() or 0) - loop.time() <= 100
                tokens.wall._offsets.update(a=NOW_S, b=NOW_S)
                tokens.told([TOKEN])
                assert (until.when() or 0) - loop.time() > 3000
        assert tokens.why_ended(caller).retryable

    asyncio.run(story())
