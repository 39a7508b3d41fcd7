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
AUTHORIZATION = "Bearer pst_3f2a9c01_secret"


def tokens_at(local_s: float, **peers: float) -> Tokens:
    """Return the tokens of a node whose clock shows `local_s`. `peers` has the times that nodes a and b reported."""
    wall = ClusterClock(lambda: local_s, lambda: 0.0)
    wall._peers, wall._offsets = lambda: ("a", "b"), peers
    tokens = Tokens(wall=wall)
    tokens.told([TOKEN])
    return tokens


def test_a_clock_that_is_ahead_does_not_expire_a_token() -> None:
    tokens = tokens_at(NOW_S + DAY_S, a=NOW_S, b=NOW_S)
    assert tokens.holder(AUTHORIZATION, "host").token == TOKEN.token
    (alarm,) = tokens.wall.alarms()
    assert "1 day, 0:00:00 ahead of the other nodes" in alarm
    assert not list(tokens_at(NOW_S, a=NOW_S + DAY_S, b=NOW_S).wall.alarms())


def test_token_expires_with_a_slow_local_clock() -> None:
    tokens = tokens_at(NOW_S, a=NOW_S + DAY_S, b=NOW_S + DAY_S)
    with pytest.raises(Refusal, match="has expired") as caught:
        tokens.holder(AUTHORIZATION, "host")
    assert caught.value.reason is Reason.UNTRUSTED


def test_expiry_is_retryable_before_clocks_have_been_compared() -> None:
    with pytest.raises(Refusal, match="not yet compared its clock") as caught:
        tokens_at(NOW_S + DAY_S).holder(AUTHORIZATION, "host")
    assert caught.value.retryable


def test_running_calls_deadline_follows_a_clock_correction() -> None:
    """A fast local clock leaves a token 100 s. Once the peers' clocks are known, the call's deadline is extended."""

    async def scenario() -> None:
        tokens = tokens_at(NOW_S + 3500)
        caller, loop = tokens.holder(AUTHORIZATION, "host"), asyncio.get_running_loop()
        async with asyncio.timeout(None) as until:
            with tokens.running(caller, until):
                await asyncio.sleep(0)
                assert (until.when() or 0) - loop.time() <= 100
                tokens.wall._offsets.update(a=NOW_S, b=NOW_S)
                tokens.told([TOKEN])
                assert (until.when() or 0) - loop.time() > 3000
        assert tokens.why_ended(caller).retryable

    asyncio.run(scenario())
