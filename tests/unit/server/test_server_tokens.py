"""Access tokens at a server: rate limits on wrong secrets, revocation and audit logging."""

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
    """After ten wrong secrets, a host is blocked for 60 s even with the correct one. Other hosts can still use the
    token.
    """
    now_s = [100.0]
    checker = tokens.Tokens(lambda: now_s[0])
    checker.told([KNOWN])
    assert checker.holder(GOOD, "a").token == KNOWN.token
    for number in range(tokens.GUESSES_MAX):
        with pytest.raises(Refusal, match="is unknown"):
            checker.holder(f"Bearer pst_3f2a9c01_{number}", "a")
    with pytest.raises(Refusal, match="a sent 10 wrong secrets for token 3f2a9c01; it may try again in 60 s") as caught:
        checker.holder(GOOD, "a")
    assert caught.value.reason is Reason.UNTRUSTED
    assert checker.holder(GOOD, "b").token == KNOWN.token
    now_s[0] += tokens.GUESSES_S
    assert checker.holder(GOOD, "a").token == KNOWN.token


def test_tokens_are_trusted_for_a_limited_time_during_a_partition() -> None:
    """A partitioned server cannot learn of revocations. New and running calls are allowed for only 60 s after the
    metadata group's last update.
    """

    async def scenario() -> None:
        now_s = [100.0]
        checker = tokens.Tokens(lambda: now_s[0], trust_s=60.0)
        checker.told([KNOWN])
        now_s[0] += 59.0
        caller = checker.holder(GOOD, "a")
        asyncio.get_running_loop().time = lambda: now_s[0]
        async with asyncio.timeout(None) as until:
            with checker.running(caller, until):
                await asyncio.sleep(0)
                assert until.when() == now_s[0] + 1
                checker.told([KNOWN])
                assert until.when() == now_s[0] + 60
        now_s[0] += 60.0
        with pytest.raises(Refusal, match="has not heard from group 0 for 60 s") as caught:
            checker.holder(GOOD, "a")
        assert caught.value.retryable, "another server may be up to date"

    asyncio.run(scenario())


def test_failed_attempt_tracking_is_limited() -> None:
    guesses = tokens.FailedAttempts(lambda: 0.0)
    for number in range(2 * tokens.GUESSERS_MAX):
        guesses.add(str(number), "3f2a9c01")
    assert len(guesses._wrong) <= tokens.GUESSERS_MAX


def test_administrative_call_with_a_node_certificate_is_audited(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A node certificate grants full access, so managing tokens with it is logged. Status and internal calls are
    not.
    """
    monkeypatch.setattr(gate, "is_node", bool)
    shown = {"x509_pem_cert": [b"a node's"], "x509_common_name": [b"ps-1"]}
    context = SimpleNamespace(auth_context=lambda: shown, peer=lambda: "ipv4:10.0.0.1:4711")
    checker = gate.Gate(tokens.Tokens(), secured=True, tell=print)
    with caplog.at_level(logging.INFO, gate.audit.name):
        for method in ("paramserver.v1.Admin/Tokens", "paramserver.v1.Admin/Status", "paramserver.v1.Internal/Order"):
            assert checker._admitted(f"/{method}", context) is None
    assert caplog.messages == ["certificate 'ps-1' (node) from 10.0.0.1 calls /paramserver.v1.Admin/Tokens"]


def test_admin_token_cannot_be_restricted_to_models() -> None:
    """An admin token with a model pattern is rejected, because it could create unrestricted tokens. A worker token
    accepts the same pattern.
    """
    nothing: Any = None
    service = TokensService(nothing, nothing, secured=True)
    new_token = pb.AccessToken(token="3f2a9c01", digest=bytes(32), role=TokenRole.ADMIN, models="run1*")
    with pytest.raises(Refusal, match="it can create unlimited tokens"):
        service._made(pb.TokensRequest(create=new_token), first=False)
    new_token.role = TokenRole.WORKER
    assert service._made(pb.TokensRequest(create=new_token), first=False).models == "run1*"


def test_expired_token_is_evicted_when_the_token_limit_is_reached() -> None:
    """Creating a token at the limit first revokes one expired token. The non-expiring token is kept."""
    known = {str(at): AccessToken(str(at), bytes(32), TokenRole.READER, ends_s=at) for at in range(TOKENS_MAX)}
    placement, commits = Placement(tokens=known), []

    class Leader:
        async def confirmed(self) -> None: ...

        async def commit(self, command: AccessToken | RevokeToken) -> None:
            nonlocal placement
            placement, answer = change(placement, command)
            commits.append((command.token, answer.ok))

        async def change_token(self, command: AccessToken | RevokeToken) -> tuple[int, ...]:
            await self.commit(command)
            return ()

    class Machine:
        @property
        def placement(self) -> Placement:
            return placement

    service = TokensService(cast(Any, Leader()), cast(Any, Machine()), secured=True)
    new_token = pb.AccessToken(token="new", digest=bytes(32), role=TokenRole.WORKER)
    asyncio.run(service.tokens(pb.TokensRequest(create=new_token)))
    assert commits == [("1", True), ("new", True)], "token 0 does not expire"


def test_revocation_ends_other_calls_while_one_is_timing_out() -> None:
    """Two calls share a token, and one has already timed out. Revoking the token still sets a deadline on the other."""

    async def scenario() -> None:
        checker = tokens.Tokens()
        checker.told([KNOWN])
        caller = checker.holder(GOOD, "a")
        async with asyncio.timeout(None) as other, asyncio.timeout(0) as ending:
            with checker.running(caller, ending), checker.running(caller, other):
                with pytest.raises(asyncio.CancelledError):
                    await asyncio.Event().wait()
                checker.told([])
                assert other.when() is not None

    asyncio.run(scenario())
