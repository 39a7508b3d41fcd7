"""Connects the processes of a group to the servers, and assigns each process its share of a model's blocks.

A share is the set of blocks that one process pushes and pulls. The first process always has a client. Any other process
connects only when it is assigned a share. If a process cannot reach the servers, its share is divided among the other
processes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import astuple
from typing import Any

from paramserver.errors import ParameterServerError
from paramserver.model.layout import Layout
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import spec_from_proto, spec_to_proto, view_from_proto
from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.cluster.catalogue import Description, ShardLocation
from paramserver.worker.group import WorkerGroup
from paramserver.worker.transport.retry import DefaultTimeout

log = logging.getLogger("paramserver")

CONNECT_S = 10.0


class Connections:
    """Holds this process's client, and remembers which processes of the group can reach the servers."""

    def __init__(self, group: WorkerGroup, servers: object) -> None:
        """Broadcast the servers' addresses from the first process to the others.

        In the first process, `servers` is the group's client. The other processes use `servers` only if it is a
        `Client` that the script passed, and otherwise create their own client.
        """
        self.group = group
        self._client, self._owned = servers if isinstance(servers, Client) else None, False
        self._addresses, self._cluster, seconds, default = group.decide(lambda: _settings(self.client))
        self.timeout_s = DefaultTimeout(seconds) if default else seconds
        self._reachable = {0: True}

    @property
    def client(self) -> Client:
        assert self._client is not None, "only a process with a share is connected"
        return self._client

    def divide(self, model: Callable[[], Description]) -> tuple[Share, Description]:
        """Return this process's share, and a description of the model that lists only the shards in that share.

        All processes must call this method, but only the first process calls the function `model`.
        """
        found = self.group.decide(lambda: _plain(model()))
        spec, shards = spec_from_proto(pb.ModelSpec.FromString(found.pop("spec"))), found.pop("shards")
        count = min(len(shards), self.group.size)
        # Spread the shares evenly over the processes, because a group may span several machines.
        wanted = [at * self.group.size // count for at in range(count)]
        if new := [index for index in wanted if index not in self._reachable]:
            connected = self.group.collect(lambda: self.group.index in new and self._connect())
            self._reachable |= {index: connected[index] for index in new}
        owners = [index for index in wanted if self._reachable[index]]
        share = Share(Layout(spec), [ShardLocation(*one) for one in shards], owners, self.group.index)
        view = view_from_proto(pb.View())
        return share, Description(spec=spec, shards=share.shards, view=view, ranks=(), **found)

    def _connect(self) -> bool:
        try:
            if self._client is None:
                self._client, self._owned = connect(self._addresses, timeout=CONNECT_S), True
                self._client.timeout = self.timeout_s
            if self._client.cluster == self._cluster:
                return True
            problem = "it is connected to a different cluster"
        except ParameterServerError as error:
            problem = error.cause
        message = "process %d of the group cannot use the servers, so the other processes take over its share: %s"
        log.warning(message, self.group.index, problem)
        return False

    def close(self) -> None:
        if self._owned:
            self.client.close()


def _settings(client: Client) -> tuple[list[str], str, float, bool]:
    default = isinstance(client._calls.timeout_s, DefaultTimeout)
    return list(client.nodes.values()), client.cluster, client.timeout, default


def _plain(model: Description) -> dict[str, Any]:
    return {
        "spec": spec_to_proto(model.spec).SerializeToString(),
        "shards": [astuple(shard) for shard in model.shards],
        **{name: getattr(model, name) for name in ("model", "generation", "placement_epoch", "open")},
    }
