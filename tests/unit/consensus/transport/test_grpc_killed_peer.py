"""A peer's death is detected through its closed control connection (C2 closed-connection)."""

import asyncio
import os
import signal
import sys
from pathlib import Path

from paramserver.consensus.core.interface import Heartbeat
from paramserver.consensus.transport.interface import Channel, Envelope
from tests.unit.consensus.transport.network import Endpoint, MockIdentity, addresses, endpoints, until

ROOT = Path(__file__).resolve().parents[4]


def test_killed_peer_is_detected_without_keepalive_timeout() -> None:
    """A real peer process gets SIGKILL. The transport reports the closed connection before any keepalive expires."""

    async def main() -> None:
        members = addresses(2)
        one = Endpoint(MockIdentity(1, activated=True), members)
        await one.start()
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.unit.consensus.transport.lonely_peer", "2", *members.values(), cwd=ROOT
        )
        try:
            await until(lambda: one.inbox.connections == [(2, False)], seconds=20)
            os.kill(process.pid, signal.SIGKILL)
            await until(lambda: one.inbox.connections[-1] == (2, True), seconds=5)
            assert one.transport.dropped["connection_silent"] == 0, "detected only by the keepalive timeout"
        finally:
            if process.returncode is None:
                try:
                    process.kill()
                except ProcessLookupError:
                    pass
            await process.wait()
            await one.stop()

    asyncio.run(main())


def test_disconnect_is_reported_again_after_late_heartbeat() -> None:
    """A dead peer's two control connections close separately, and its last heartbeat arrives in between. The second
    close is reported too, so the peer does not appear alive.
    """

    async def main() -> None:
        async with endpoints(2) as (one, two):
            two.transport._listener.close()
            await until(lambda: one.inbox.connections == [(2, False), (2, True)])
            heartbeat = Heartbeat(sender=2, to=1, term=1, incarnation=1, commit=0, round=7)
            two.transport.send(1, Channel.CONTROL, [Envelope(1, heartbeat)])
            await until(lambda: one.inbox.rounds() == [7])
            await two.abort()
            await until(lambda: one.inbox.connections == [(2, False), (2, True), (2, True)], seconds=5)

    asyncio.run(main())
