"""Training with codecs on real servers stays bit-identical to a NumPy reference when a leader is killed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.common.checksum import crc32c
from paramserver.lab.cluster import Cluster
from paramserver.lab.final import read_final
from paramserver.lab.simulation.reference import rounded
from paramserver.numerics.codecs import Codec, decode, floats
from paramserver.numerics.gradient_codecs import encode, received
from paramserver.numerics.types import GradientCodec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services
from tests.process.raw_client import Client
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ELEMENTS, STEPS, KILL_AT, RATE = 40_000, 8, 4, np.float32(0.25)
PUSH = (Codec.FP16, Codec.BF16)
"""Each rank's gradient codec. Weights and logged sums use bf16."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A shared cluster. Each test first restarts any server that an earlier test killed."""
    with Cluster(3, folder=tmp_path_factory.mktemp("cluster"), options=SMALL) as running:
        yield running


def gradient(rank: int, step: int, weights: np.ndarray) -> np.ndarray:
    noise = np.random.default_rng((rank, step)).standard_normal(ELEMENTS, dtype=np.float32)
    return weights * np.float32(0.5) + noise


@pytest.mark.timeout(120)
def test_16_bit_codecs_match_reference_despite_leader_kill(cluster: Cluster) -> None:
    """Two ranks push fp16 and bf16 through a leader kill. Each step, and each replica in each codec, matches NumPy."""
    initial = np.random.default_rng(7).standard_normal(ELEMENTS, dtype=np.float32)
    expected = initial
    cluster.start()
    cluster.await_leaders(range(4))
    addresses = list(cluster.addresses.values())
    with (
        paramserver.connect(addresses, timeout=PATIENT_S) as one,
        paramserver.connect(addresses, timeout=PATIENT_S) as other,
    ):
        ranks = [
            client.model(
                "m",
                {"w": (ELEMENTS,)},
                optimizer=paramserver.sgd(float(RATE)),
                ranks=2,
                rank=rank,
                initial={"w": initial},
                block_bytes=16384,
                codec=PUSH[rank],
                weights_codec="bf16",
                log_codec="bf16",
            )
            for rank, client in enumerate((one, other))
        ]
        weights = [rank.pull() for rank in ranks]
        killed = 0
        for step in range(STEPS):
            seen = rounded(Codec.BF16, expected)
            assert [got.flat.tobytes() for got in weights] == [seen.tobytes()] * 2, f"weights of step {step}"
            gradients = [gradient(number, step, got["w"]) for number, got in enumerate(weights)]
            futures = [rank.push_pull({"w": grad}) for rank, grad in zip(ranks, gradients, strict=True)]
            if step == KILL_AT:
                killed = cluster.leader_of(1)
                cluster.kill(killed)
            weights = [future.result() for future in futures]
            total = rounded(PUSH[0], gradients[0]) + rounded(PUSH[1], gradients[1])
            expected = expected - RATE * (rounded(Codec.BF16, total) / np.float32(2))
        cluster.start_server(killed)
        assert read_final(cluster, "m", STEPS).versions == {STEPS}  # Any replica may serve the reads below.
        reader = one.model("m")
        newest = reader.pull()
        assert (newest.version, newest.flat.tobytes()) == (STEPS, expected.tobytes())
        assert reader.pull(if_newer_than=STEPS) is None
        assert reader.pull(if_newer_than=STEPS - 1).flat.tobytes() == expected.tobytes()
    with Client(cluster, "reader") as raw:
        raw.open_session()
        model = raw.call("DescribeModel", pb.DescribeModelRequest(name="m"))
        for node in cluster.addresses:
            for codec in Codec:
                assert _pulled(cluster, raw, model, node, codec).tobytes() == rounded(codec, expected).tobytes()


def _pulled(cluster: Cluster, raw: Client, model: Any, node: int, codec: Codec) -> np.ndarray:
    """Pull the final version from one node, waiting until the node has it."""
    stub: Any = services.DataStub(raw.channel(cluster.addresses[node]))
    parts: dict[int, np.ndarray] = {}
    for shard in model.shards:
        request = pb.PullRequest(
            cluster=raw.cluster_id,
            group=shard.group,
            model=model.model,
            generation=model.generation,
            placement_epoch=model.placement_epoch,
            version=STEPS,
            codec=int(codec),
        )
        for frame in stub.Pull(request, timeout=PATIENT_S):
            assert (frame.header.codec, frame.header.crc) == (codec, crc32c(frame.payload))
            parts[frame.header.block] = decode(codec, frame.payload, len(frame.payload) // (4 if codec == 1 else 2))
    return np.concatenate([parts[block] for block in sorted(parts)])


@pytest.mark.timeout(120)
def test_error_feedback_codecs_resend_same_bytes_to_new_leader(cluster: Cluster) -> None:
    """Two ranks push int8 and top-k through a leader kill, and the weights match the reference (S12 encode-once).

    Encoding a gradient again for the new leader would wrongly add the residual of the first encoding.
    """
    zeros = np.zeros(ELEMENTS, np.float32)
    cluster.start()
    cluster.await_leaders(range(4))
    addresses = list(cluster.addresses.values())
    with (
        paramserver.connect(addresses, timeout=PATIENT_S) as one,
        paramserver.connect(addresses, timeout=PATIENT_S) as other,
    ):
        ranks = [
            client.model(
                "feedback",
                {"w": zeros},
                optimizer=paramserver.sgd(float(RATE)),
                ranks=2,
                rank=rank,
                initial={"w": zeros},
                codec=codec,
            )
            for rank, (client, codec) in enumerate(((one, "int8"), (other, "topk")))
        ]
        residuals, expected = [zeros, zeros], zeros
        for step in range(STEPS):
            gradients = [gradient(rank, step, expected) for rank in range(2)]
            futures = [ranks[0].push_pull({"w": gradients[0]})]
            if step == KILL_AT:  # Kill before rank 1 pushes, so that the step is still open.
                cluster.kill(cluster.leader_of(ranks[0].groups[0]))
            futures.append(ranks[1].push_pull({"w": gradients[1]}))
            weights = [future.result() for future in futures]
            wanted = [grad + missing for grad, missing in zip(gradients, residuals, strict=True)]
            sent = [
                floats(received(codec, encode(codec, values), ELEMENTS))
                for codec, values in zip(GradientCodec, wanted, strict=True)
            ]
            residuals = [total - some for total, some in zip(wanted, sent, strict=True)]
            expected = expected - RATE * ((sent[0] + sent[1]) / np.float32(2))
            assert [got.flat.tobytes() for got in weights] == [expected.tobytes()] * 2, f"after step {step}"
