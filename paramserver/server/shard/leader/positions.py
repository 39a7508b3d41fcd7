"""Checks and encodes the position that an asynchronous push stores in its own log entry (Y7 one-entry-per-push)."""

from __future__ import annotations

from paramserver.common.errors import Reason, invalid
from paramserver.server.shard.machine.commands import encode
from paramserver.server.shard.machine.rank_values import KEYS_MAX, PutState
from paramserver.server.shard.machine.state import Shard
from paramserver.wire.frames import Hello
from paramserver.wire.records import POSITION_KEY
from paramserver.wire.runs import POSITION_BYTES_MAX


def check_position(shard: Shard, value: bytes) -> None:
    """Raise `Refusal` unless this shard can store the record of a position."""
    if shard.info.index_of(0) is None:
        raise invalid("position", "a push to the group of block 0", "another group")
    if len(value) > POSITION_BYTES_MAX:
        raise invalid("position", f"at most {POSITION_BYTES_MAX} bytes", f"{len(value)} bytes", reason=Reason.TOO_LARGE)
    if not shard.values.has_room_for(POSITION_KEY):
        raise invalid("position", f"at most {KEYS_MAX} kinds of state", "one more", reason=Reason.TOO_LARGE)


def position_command(hello: Hello, step: int, value: bytes) -> bytes:
    """Return the command that stores the record of a push's position."""
    command = PutState(
        model=hello.model,
        generation=hello.generation,
        rank=hello.rank,
        lease_epoch=hello.lease_epoch,
        step=step,
        key=POSITION_KEY,
        value=value,
    )
    return bytes(encode(command))
