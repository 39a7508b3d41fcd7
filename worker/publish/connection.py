"""Bundles the parts of a client that publishers and subscribers use, so that the simulator can supply its own."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING

from paramserver.errors import ParameterServerError
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.pull.replicas import ReplicaChooser
from paramserver.worker.push.initial_values import RunInThread
from paramserver.worker.transport.network import Network

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client

HOLD_S = 0.5
"""How often a reader asks the servers to keep the version that it is reading. After each request, the servers keep the
version for two seconds.
"""


@dataclass(frozen=True, slots=True)
class PublishingContext:
    network: Network
    cluster: Cluster
    routes: Routes
    catalogue: Catalogue
    replicas: ReplicaChooser | None = None
    aside: RunInThread = run_in_thread


async def hold(to: PublishingContext, model: int) -> None:
    """Keep asking the servers not to delete this internal model while it is being read (P4 bounded-versions)."""
    while True:
        await asyncio.sleep(HOLD_S)
        with contextlib.suppress(ParameterServerError):
            await to.catalogue.hold(model)


def connection_of(client: Client) -> PublishingContext:
    return PublishingContext(client._network, client._cluster, client._routes, client._catalogue, client._replicas)


def calls_of(client: Client) -> Calls:
    """Return the object that runs coroutines on the client's event loop."""
    return client._calls
