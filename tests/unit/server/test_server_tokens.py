"""Who guesses a token's secret is soon not listened to, and its owner elsewhere is; what administers leaves a line."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from types import SimpleNamespace
from typing import Any, cast

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.state import AccessToken, TokenRole
from paramserver.server.catalogue.tokens.records import TOKENS_MAX, RevokeToken, change
from paramserver.server.rpc.tokens import TokensService
from paramserver.server.security import gate, tokens
from paramserver.v1 import paramserver_pb2 as pb

KNOWN = AccessToken("3f2a9c01", hashlib.sha256(b"secret").digest(), TokenRole.WORKER)
GOOD = "Bearer pst_3f2a9c01_secret"


def test_guesses_are_limited_by_host_and_token() -> None:
    now_s = [100.0]
    held = tokens.Tokens(lambda: now_s[0])
    held.told([KNOWN])
    assert held.holder(GOOD, "a").token == KNOWN.token
    for number in range(tokens.GUESSES_MAX):
        with pytest.raises(Refusal, match="is unknown"):
            held.holder(f"Bearer pst_3f2a9c01_{number}", "a")
    with pytest.raises(Refusal, match="a sent 10 wrong secrets for token 3f2a9c01; it may try again in 60 s") as why:
        held.holder(GOOD, "a")
    assert why.value.reason is Reason.UNTRUSTED
    assert held.holder(GOOD, "b").token == KNOWN.token
    now_s[0] += tokens.GUESSES_S
    assert held.holder(GOOD, "a").token == KNOWN.token


def test_tokens_hold_for_a_time_without_word_from_group_0() -> None:
    """Who revokes one cannot tell a server that is cut off. Calls that run end, too."""

    async def story() -> None:
        now_s = [100.0]
        held = tokens.Tokens(lambda: now_s[0], trust_s=60.0)
        held.told([KNOWN])
        now_s[0] += 59.0
        caller = held.holder(GOOD, "a")
        async with asyncio.timeout(None) as until:
            with held.running(caller, until):
                await asyncio.sleep(0)
                left_s = (until.when() or 0.0) - asyncio.get_running_loop().time()
                assert 0 < left_s <= 1
                held.told([KNOWN])
                assert (until.when() or 0.0) - asyncio.get_running_loop().time() > 30
        now_s[0] += 60.0
        with pytest.raises(Refusal, match="has not heard from group 0 for 60 s") as why:
            held.holder(GOOD, "a")
        assert why.value.retryable, "another server may know"
        held.told([KNOWN], repeats=False)
        now_s[0] += 1e6
        assert held.holder(GOOD, "a").token == KNOWN.token, "the leader is of a version that does not repeat itself"

    asyncio.run(story())


def test_what_is_counted_is_bounded() -> None:
    guesses = tokens.FailedAttempts(lambda: 0.0)
    for number in range(2 * tokens.GUESSERS_MAX):
        guesses.add(str(number), "3f2a9c01")
    assert len(guesses._wrong) <= tokens.GUESSERS_MAX


def test_a_node_s_certificate_leaves_a_line_where_it_administers(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Whoever has it may do everything, and nodes among themselves are no news."""
    monkeypatch.setattr(gate, "is_node", bool)
    shown = {"x509_pem_cert": [b"a node's"], "x509_common_name": [b"ps-1"]}
    context = SimpleNamespace(auth_context=lambda: shown, peer=lambda: "ipv4:10.0.0.1:4711")
    held = gate.Gate(tokens.Tokens(), secured=True, tell=print)
    with caplog.at_level(logging.INFO, gate.audit.name):
        for method in ("paramserver.v1.Admin/Tokens", "paramserver.v1.Admin/Status", "paramserver.v1.Internal/Order"):
            assert held._admitted(f"/{method}", context) is None
    assert caplog.messages == ["certificate 'ps-1' (node) from 10.0.0.1 calls /paramserver.v1.Admin/Tokens"]


def test_an_admin_s_token_is_for_all_models() -> None:
    nothing: Any = None
    service = TokensService(nothing, nothing, secured=True)
    made = pb.AccessToken(token="3f2a9c01", digest=bytes(32), role=TokenRole.ADMIN, models="run1*")
    with pytest.raises(Refusal, match="it can create unlimited tokens"):
        service._made(pb.TokensRequest(create=made), first=False)
    made.role = TokenRole.WORKER
    assert service._made(pb.TokensRequest(create=made), first=False).models == "run1*"


def test_tokens_that_have_ended_take_no_room_from_new_ones() -> None:
    known = {str(at): AccessToken(str(at), bytes(32), TokenRole.READER, ends_s=at) for at in range(TOKENS_MAX)}
    placement, told = Placement(tokens=known), []

    class Leader:
        async def confirmed(self) -> None: ...

        async def commit(self, command: AccessToken | RevokeToken) -> None:
            nonlocal placement
            placement, answer = change(placement, command)
            told.append((command.token, answer.ok))

        async def change_token(self, command: AccessToken | RevokeToken) -> tuple[int, ...]:
            await self.commit(command)
            return ()

    class Machine:
        @property
        def placement(self) -> Placement:
            return placement

    service = TokensService(cast(Any, Leader()), cast(Any, Machine()), secured=True)
    made = pb.AccessToken(token="new", digest=bytes(32), role=TokenRole.WORKER)
    asyncio.run(service.tokens(pb.TokensRequest(create=made)))
    assert told == [("1", True), ("new", True)], "token 0 does not end"


def test_a_call_that_is_ending_keeps_no_other_under_a_revoked_token() -> None:
    async def story() -> None:
        held = tokens.Tokens()
        held.told([KNOWN])
        caller = held.holder(GOOD, "a")
        async with asyncio.timeout(None) as other, asyncio.timeout(0) as ending:
            with held.running(caller, ending), held.running(caller, other):
                with pytest.raises(asyncio.CancelledError):
                    await asyncio.Event().wait()
                held.told([])
                assert other.when() is not None

    asyncio.run(story())
