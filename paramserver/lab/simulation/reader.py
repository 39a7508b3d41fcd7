"""Sends linearizable and bounded-staleness reads to random replicas while a simulated worker trains.

A linearizable read must include every step that any rank had finished when the read began. A read with a staleness
limit of 100 ms must include every step that had finished 100 ms before the read began. Each read requests a codec. The
returned values must be bit-identical to the weights of the reference run (`reference.py`), rounded to that codec.

Some reads ask for the weights only if they are newer than a given version. A response of "nothing newer" must meet the
same freshness rules. A rejected read is normally not a violation, because a replica without a quorum must reject reads.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Any

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.reference import rounded
from paramserver.numerics.codecs import Codec, decode
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.cluster.discovery import Cluster as KnownCluster
from paramserver.worker.transport.network import Network

PAUSE_MS = (10, 150)
BOUNDS_MS = (10, 100, 500, 3000)
TIMEOUT_S = 2.0
BURST_SHARE, BURST_READS, BURST_GAP_S = 0.25, 16, 0.002
NEVER = frozenset({Reason.INVALID, Reason.GONE, Reason.STALE_EPOCH, Reason.WRONG_CLUSTER})
"""The rejection reasons that these reads must never get."""


class Reader:
    def __init__(
        self,
        course: Course,
        name: str,
        source: random.Random,
        *,
        network: Network,
        known: KnownCluster,
        model: Description,
        may_be_wrong: Callable[[int], bool],
    ) -> None:
        self._course = course
        self._name = name
        self._random = source
        self._network = network
        self._known = known
        self._model = model
        self._may_be_wrong = may_be_wrong
        self._reads = 0
        self._newest = 0
        """The highest version that was seen."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(between(self._random, PAUSE_MS) * MS / 1_000_000)
            bounded_ms = self._random.choice((0, 0, *BOUNDS_MS))
            shard = self._random.choice(self._model.shards)
            address = self._random.choice(self._known.addresses(shard.group))
            if self._random.random() < BURST_SHARE:
                await self._burst(address, shard.group)
            await self._read(address, shard.group, bounded_ms)

    async def _burst(self, address: str, group: int) -> None:
        """Begin linearizable reads without waiting for the earlier ones, so that they share confirmations."""
        reads = []
        try:
            for _ in range(BURST_READS):
                reads.append(asyncio.create_task(self._read(address, group, 0)))
                await asyncio.sleep(self._random.random() * BURST_GAP_S)
            await asyncio.gather(*reads)
        finally:
            for read in reads:
                read.cancel()

    async def _read(self, address: str, group: int, bounded_ms: int) -> None:
        counts = self._course.cluster.counts
        what = f"read bounded by {bounded_ms} ms" if bounded_ms else "linearizable read"
        kind = "bounded" if bounded_ms else "linearizable"
        request = pb.PullRequest(
            cluster=self._known.identity,
            group=group,
            model=self._model.model,
            generation=self._model.generation,
            placement_epoch=self._model.placement_epoch,
            min_version=0,
            linearizable=not bounded_ms,
            bounded_ms=bounded_ms,
            codec=int(tuple(Codec)[self._reads % 3]),  # type: ignore[arg-type]
            if_newer_than=self._newest if self._reads % 4 == 3 else None,
        )
        self._reads += 1
        least = self._course.steps_seen(self._course.cluster.scheduler.now_us - bounded_ms * MS)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                async with contextlib.aclosing(self._network.pull(address, request, TIMEOUT_S)) as frames:
                    async for frame in frames:
                        self._check(f"{what} of group {group} at {address}", request, frame, least)
        except TimeoutError:
            counts[f"{kind} reads without an answer"] += 1
        except Refusal as refusal:
            if refusal.reason in NEVER:
                raise Violated(f"{self._name}: {what} of group {group} at {address} was refused: {refusal}") from None
            counts[f"{kind} reads refused"] += 1
        else:
            counts[f"{kind} reads"] += 1

    def _check(self, what: str, request: Any, frame: BlockFrame, least: int) -> None:
        if frame.version < least:
            raise Violated(
                f"{self._name}: {what} gave version {frame.version} of block {frame.block}, but step {least} had ended"
            )
        if request.bounded_ms and frame.age_ms > request.bounded_ms:
            raise Violated(f"{self._name}: {what} gave block {frame.block}, {frame.age_ms} ms old")
        self._newest = max(self._newest, frame.version)
        newer = not request.HasField("if_newer_than") or frame.version > request.if_newer_than
        if newer == (frame.status is BlockStatus.NOT_NEWER):
            raise Violated(
                f"{self._name}: {what} gave block {frame.block}, version {frame.version}, ignoring if_newer_than"
            )
        if not newer:
            self._course.cluster.counts["reads of nothing newer"] += 1
            return
        training = self._course.training
        if not training.known(frame.version):
            return  # Other blocks have not reached this version, so the reference cannot compute it yet.
        place = training.layout.block_slice(frame.block)
        expected = rounded(Codec(request.codec), training.at(frame.version)[place])
        came = decode(frame.codec, frame.payload, expected.size)
        wrong = came.tobytes() != expected.tobytes() or frame.crc != crc32c(frame.payload)
        if wrong and not self._may_be_wrong(request.group):
            raise Violated(
                f"{self._name}: {what} gave block {frame.block}, version {frame.version}, with other bits than the "
                "reference run"
            )
