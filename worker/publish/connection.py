"""Bundles the parts of a client that publishers and subscribers use, so that the simulator can supply its own."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.pull.replicas import ReplicaChooser
from paramserver.worker.push.initial_values import RunInThread
from paramserver.worker.transport.network import Network

if TYPE_CHECKING:
    from paramserver.worker.api.client import Client


@dataclass(frozen=True, slots=True)
class PublishingContext:
    network: Network
    cluster: Cluster
    routes: Routes
    catalogue: Catalogue
    replicas: ReplicaChooser | None = None
    aside: RunInThread = run_in_thread


def connection_of(client: Client) -> PublishingContext:
    return PublishingContext(client._network, client._cluster, client._routes, client._catalogue, client._replicas)
