"""A process with one transport endpoint, for tests to kill. Its arguments are `NODE ADDRESS...`."""

import asyncio
import sys

from tests.unit.consensus.transport.network import Endpoint, MockIdentity


async def main(node: int, members: dict[int, str]) -> None:
    end = Endpoint(MockIdentity(node, activated=True), members)
    await end.start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), dict(enumerate(sys.argv[2:], start=1))))
