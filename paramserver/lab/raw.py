"""Pulls blocks from a specific node through the generated gRPC stubs.

The public client always chooses the node itself, but the demos and chaos runs must check each replica separately.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import grpc
import numpy as np
import numpy.typing as npt

from paramserver.admin.status import CHANNEL_OPTIONS
from paramserver.common.checksum import crc32c
from paramserver.net import tls
from paramserver.net.channels import open_channel
from paramserver.net.identity import ClusterIdentity, Metadata
from paramserver.processes.patience import Patience
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services

DESCRIBE_S = 30.0
ASK_S = 2.0
PAUSE_S = 0.05
OPTIONS = (*CHANNEL_OPTIONS, ("grpc.max_reconnect_backoff_ms", 200))


class Failed(Exception):
    """A call failed. `code` is the name of the gRPC status code."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(f"{code}: {text}")
        self.code = code


class Nodes:
    """Caches a gRPC channel for each node. The caller may update `addresses`."""

    def __init__(self, addresses: Mapping[int, str]) -> None:
        self.addresses = dict(addresses)
        self._channels: dict[str, grpc.Channel] = {}

    def channel(self, node: int) -> grpc.Channel:
        address = self.addresses[node]
        if address not in self._channels:
            self._channels[address] = open_channel(address, OPTIONS, tls.certificates(tls.from_environment()))
        return self._channels[address]

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()
        self._channels.clear()


class Model:
    """A model's description from the metadata group (group 0). Call `describe` again after its placement changes."""

    def __init__(self, nodes: Nodes, name: str) -> None:
        self.nodes = nodes
        self.name = name
        self.cluster = b""
        self.named: Metadata = ()
        self.described: Any = None
        self.describe()

    def describe(self) -> None:
        patience = Patience(DESCRIBE_S)
        said = "no node was asked"
        while not patience.over:
            for node in tuple(self.nodes.addresses):
                stub: Any = services.CatalogueStub(self.nodes.channel(node))
                try:
                    if not self.named:
                        found = stub.DescribeCluster(pb.DescribeClusterRequest(), timeout=ASK_S)
                        self.cluster, self.named = found.cluster, ClusterIdentity(found.cluster).metadata()
                    request = pb.DescribeModelRequest(name=self.name)
                    self.described = stub.DescribeModel(request, timeout=ASK_S, metadata=self.named)
                except grpc.RpcError as error:
                    said = str(_failed(error))
                else:
                    return
            time.sleep(PAUSE_S)
        raise Failed("DEADLINE_EXCEEDED", f"no node described model {self.name!r} within {DESCRIBE_S:g} s: {said}")

    @property
    def groups(self) -> tuple[int, ...]:
        return tuple(shard.group for shard in self.described.shards if shard.blocks)

    def pull(self, node: int, group: int, timeout_s: float, **how: Any) -> dict[int, tuple[int, npt.NDArray[Any]]]:
        """Return block -> (version, weights) from one node's replica of a group. Raises Failed."""
        described = self.described
        request = pb.PullRequest(
            cluster=self.cluster,
            group=group,
            model=described.model,
            generation=described.generation,
            placement_epoch=described.placement_epoch,
            **how,
        )
        stub: Any = services.DataStub(self.nodes.channel(node))
        found = {}
        try:
            for frame in stub.Pull(request, timeout=timeout_s, metadata=self.named):
                payload = bytes(frame.payload)
                if crc32c(payload) != frame.header.crc:
                    raise Failed("DATA_LOSS", f"block {frame.header.block} of node {node}: its checksum does not match")
                found[frame.header.block] = (int(frame.header.version), np.frombuffer(payload, "<f4"))
        except grpc.RpcError as error:
            raise _failed(error) from None
        return found


def _failed(error: grpc.RpcError) -> Failed:
    if isinstance(error, grpc.Call):
        return Failed(error.code().name, error.details() or "")
    return Failed("UNKNOWN", str(error))
