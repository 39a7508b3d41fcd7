"""Helpers that push and pull single blocks through the raw client, for tests of read consistency."""

from __future__ import annotations

from typing import Any

import grpc
import numpy as np
import pytest

from paramserver.lab.cluster import Cluster
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services
from tests.process.raw_client import BLOCK_ELEMENTS, TIMEOUT_S, Client, block_of, detail, spec

BLOCKS = 3


def numbers(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(BLOCKS * BLOCK_ELEMENTS, dtype=np.float32)


def opened(client: Client, name: str = "reads") -> pb.ModelDescription:
    """Create and initialize a model with one rank and one block per group."""
    model = client.create(spec(name, blocks=BLOCKS, ranks=1))
    return client.initialise(model, numbers(0))


def step(client: Client, model: pb.ModelDescription, claim: Any, group: int, number: int) -> None:
    """Push one step of this group's block and wait for the acknowledgement."""
    block = next(shard.first_block for shard in model.shards if shard.group == group)

    def send(again: bool) -> None:
        stream = client.ranked(model, group, 0, claim)
        try:
            stream.push(block, number, block_of(numbers(number), block))
            header = stream.receive().header
        finally:
            stream.cancel()
        assert header.status == pb.APPLIED or (again and header.status == pb.DUPLICATE)
        assert header.version == number + 1

    client.following_leaders(send)


class Reader:
    """Pulls one group's block at one node, with any consistency."""

    def __init__(self, cluster: Cluster, client: Client, model: pb.ModelDescription, group: int) -> None:
        self._cluster, self._client, self._model, self._group = cluster, client, model, group

    def pull(self, node: int, *, timeout_s: float = TIMEOUT_S, **options: Any) -> pb.BlockHeader:
        stub: Any = services.DataStub(self._client.channel(self._cluster.addresses[node]))
        request = pb.PullRequest(
            cluster=self._client.cluster_id,
            group=self._group,
            model=self._model.model,
            generation=self._model.generation,
            placement_epoch=self._model.placement_epoch,
            min_version=0,
            **options,
        )
        (frame,) = stub.Pull(request, timeout=timeout_s)
        return frame.header

    def refusal(self, node: int, **options: Any) -> tuple[grpc.StatusCode, str, pb.ErrorDetail]:
        with pytest.raises(grpc.RpcError) as caught:
            self.pull(node, **options)
        error: Any = caught.value
        return error.code(), error.details(), detail(error)

    def until_linearizable(self, node: int) -> pb.BlockHeader:
        """Retry a linearizable read until it succeeds. Only UNAVAILABLE errors may occur before that."""

        def confirmed() -> pb.BlockHeader | None:
            try:
                return self.pull(node, linearizable=True)
            except grpc.RpcError as error:
                call: Any = error
                assert call.code() is grpc.StatusCode.UNAVAILABLE, call.details()
                return None

        return self._cluster.wait_for(confirmed, f"a linearizable read at node {node}")
