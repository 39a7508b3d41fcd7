"""Asks a cluster for this server's number, at the addresses of `--join-cluster`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.net import hosts
from paramserver.server.catalogue.bootstrap import token_digest
from paramserver.server.config import NodeConfig
from paramserver.server.rpc.unary_client import UnaryClient
from paramserver.server.start_errors import CannotStart
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method

JOIN_TIMEOUT_S = 4.0


async def _no_problem(_address: str) -> str:
    return ""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """`expand` resolves names that have several hosts, and may block. `tls_problem` explains a failed connection."""

    expand: Callable[[Sequence[str]], list[str]] = hosts.expanded
    tls_problem: Callable[[str], Awaitable[str]] = _no_problem


class Application:
    """The request of the server with the data directory `uuid`. Repeating it never uses a second number."""

    def __init__(self, config: NodeConfig, uuid: bytes, unary: UnaryClient, surroundings: Surroundings) -> None:
        self._config = config
        self._unary = unary
        self._surroundings = surroundings
        self._request = pb.JoinRequest(
            address=config.address, node_uuid=uuid, token_digest=token_digest(config.token), protocol=config.protocol
        )
        self._obstacles: dict[str, str] = {}
        self._rejecting: set[str] = set()

    async def addresses(self) -> list[str]:
        found = await asyncio.to_thread(self._surroundings.expand, self._config.join_cluster)
        return [address for address in found if address != self._config.address]

    @property
    def obstacles(self) -> str:
        """Why no server assigned a number in the last round."""
        found = [f"{address}: {text}" for address, text in sorted(self._obstacles.items())]
        return listed(found) or "--join-cluster names no other server"

    async def submit(self) -> pb.JoinResponse | None:
        """Ask each server once, and then the servers that they name. Return the assignment, or None.

        Raises `CannotStart` if the only servers that belong to a cluster reject this one. A single rejection is not
        enough, because another cluster may have taken over one of the addresses.
        """
        self._obstacles, self._rejecting = {}, set()
        asked, is_welcome = set[str](), False
        addresses = await self.addresses()
        while addresses:
            asked.update(addresses)
            named: list[str] = []
            calls = [asyncio.create_task(self._ask(address)) for address in addresses]
            try:
                for call in asyncio.as_completed(calls):
                    if (response := await call) is not None:
                        if response.node:
                            return response
                        is_welcome = True
                        named += response.others
            finally:
                for task in calls:
                    task.cancel()
            addresses = sorted(set(named) - asked - {self._config.address})
        if self._rejecting and not is_welcome:
            raise CannotStart(f"cannot join the cluster: {self._obstacles[min(self._rejecting)]}")
        return None

    async def _ask(self, address: str) -> pb.JoinResponse | None:
        try:
            response = await self._unary.call(
                address, Method.JOIN.path, self._request, pb.JoinResponse, JOIN_TIMEOUT_S, any_cluster=True
            )
        except Refusal as refusal:
            self._obstacles[address] = await self._explain(address, refusal)
            return None
        self._obstacles[address] = "it does not lead the metadata group"
        return response

    async def _explain(self, address: str, refusal: Refusal) -> str:
        if refusal.code == "UNIMPLEMENTED":
            return "it runs an older version, which does not support --join-cluster"
        if refusal.reason in (Reason.WRONG_CLUSTER, Reason.FORBIDDEN):
            self._rejecting.add(address)
            return f"{refusal.message} (reported by {address})"
        if "failed to connect" in refusal.message and (problem := await self._surroundings.tls_problem(address)):
            self._rejecting.add(address)
            return problem
        return refusal.message.rpartition("last error: ")[2]
