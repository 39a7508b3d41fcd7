"""Applies the commands that create and revoke access tokens.

The servers receive and store only a digest of each token's secret. Every change increases the version number
`Placement.directory`, which makes the leader send the new list to every node. This code is deterministic and reads no
clock. Each node checks a token's expiry itself.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.common.errors import Reason
from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import AccessToken

TOKENS_MAX = 1024
ID_CHARACTERS_MAX = 32
DIGEST_BYTES = 32
PATTERN_CHARACTERS_MAX = 200


@dataclass(frozen=True, slots=True)
class RevokeToken:
    token: str


def change(placement: Placement, command: AccessToken | RevokeToken) -> tuple[Placement, CommandResult]:
    """Create or revoke a token. Both commands are idempotent."""
    known = placement.tokens.get(command.token)
    if isinstance(command, RevokeToken):
        left = {token: one for token, one in placement.tokens.items() if token != command.token}
        return (placement if known is None else _with(placement, left)), CommandResult(ok=True)
    if known is not None and known.digest == command.digest:
        return placement, CommandResult(ok=True)
    if known is not None:
        return placement, refusal(Reason.ALREADY_EXISTS, f"there is a token {command.token}")
    if len(placement.tokens) >= TOKENS_MAX:
        return placement, refusal(Reason.TOO_LARGE, f"the cluster has {TOKENS_MAX} tokens, its bound")
    short = 0 < len(command.token) <= ID_CHARACTERS_MAX and len(command.models) <= PATTERN_CHARACTERS_MAX
    if not short or len(command.digest) != DIGEST_BYTES:
        return placement, refusal(Reason.INVALID, "a token has an id, a digest of 32 bytes, and a pattern of names")
    return _with(placement, {**placement.tokens, command.token: command}), CommandResult(ok=True)


def _with(placement: Placement, tokens: dict[str, AccessToken]) -> Placement:
    return replace(placement, tokens=tokens, directory=placement.directory + 1)
