"""Randomly misbehaving ranks, at a leader whose log is sometimes full or busy or loses entries."""

from __future__ import annotations

import random

import numpy as np
import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, NonFinite
from paramserver.numerics.codecs import Codec, encode
from paramserver.server.shard.leader.streams import StreamState
from paramserver.server.shard.leader.window import SumWindow
from paramserver.server.shard.options import LeaderOptions
from paramserver.wire.frames import PushKind
from tests.push_frames import PushFrame
from tests.unit.server.shard.kit import Log, Node, Rank, model_spec, opening_commands

BLOCK = 4096
EXPECTED_REASONS = {
    Reason.SUPERSEDED,
    Reason.OUT_OF_ORDER,
    Reason.INVALID,
    Reason.NOT_LEADER,
    Reason.NOT_FOUND,
    Reason.FAR_AHEAD,
    Reason.DISK_FULL,
    Reason.NON_FINITE,
    Reason.CHECKSUM,
    Reason.BUSY,
}


class RandomScenario:
    def __init__(self, seed: int) -> None:
        self.source = source = random.Random(seed)
        self.ranks, self.blocks = source.choice((1, 2, 3)), source.choice((1, 3, 5))
        log_codec, non_finite = source.choice(tuple(Codec)), source.choice(tuple(NonFinite))
        self.spec: ModelSpec = model_spec(
            ranks=self.ranks, blocks=self.blocks, log_codec=log_codec, non_finite=non_finite
        )
        self.log = Log()
        self.log.add(*opening_commands(self.spec))
        self.node = Node(self.log, options=LeaderOptions(window_blocks=source.choice((1, 2, 16)), streams_max=8))
        self.sum_window = self.node.leader.sum_window = SumWindow(source.choice((1, BLOCK, 3 * BLOCK, 1 << 30)))
        self.node.lead()
        self.node.thread.at_once = source.random() < 0.5
        self.streams: list[Rank] = []
        self.refused: set[Reason] = set()
        self.term = 1

    def open(self) -> None:
        view = self.source.choice((1, 1, 1, 1, 2))
        codec = self.source.choice(tuple(Codec))
        try:
            rank = Rank(self.node, self.spec, self.source.randrange(self.ranks), view=view, weights_codec=codec)
        except Refusal as refusal:
            self.refused.add(refusal.reason)
        else:
            self.streams.append(rank)

    def push(self) -> None:
        rank = self.source.choice(self.streams)
        if rank.stream.state is not StreamState.ENDED:
            rank.send(self._frame())

    def _frame(self) -> PushFrame:
        source = self.source
        block = source.choice((self.blocks, 2**31)) if source.random() < 0.1 else source.randrange(self.blocks)
        known = block < self.blocks
        version = self.node.versions()[block] if known else 0
        step = max(0, version + source.choice((0, 0, 0, 0, 0, 0, 1, 1, -1, 2)))
        kind = source.choice((*(PushKind.GRADIENT,) * 6, PushKind.SKIP, PushKind.EMPTY, PushKind.INITIAL))
        codec = source.choice(tuple(Codec))
        payload = b""
        if kind is PushKind.GRADIENT:
            number = source.choice((1.0, 1.0, 1.0, 0.0, 1e-40, 6e4, 3e38, -3e38))
            values = np.full(Layout(self.spec).block_elements(block) if known else 1, number, np.float32)
            if source.random() < 0.05:
                values[0] = source.choice((np.nan, np.inf))
            payload = bytes(encode(codec, values))[: -2 if source.random() < 0.03 else None]
        crc = crc32c(payload) if source.random() > 0.03 else 7
        return PushFrame(block=block, step=step, kind=kind, codec=codec, crc=crc, payload=payload)

    def close(self, rank: Rank) -> None:
        rank.queue.clear()
        rank.stream.close()
        if rank.replies.refusal is not None:
            self.refused.add(rank.replies.refusal.reason)

    def random_event(self) -> None:
        chance = self.source.random()
        if chance < 0.12 or not self.streams:
            self.open()
        elif chance < 0.70:
            self.push()
        elif chance < 0.76:
            self.close(self.streams.pop(self.source.randrange(len(self.streams))))
        elif chance < 0.84:
            self.node.thread.run_all()
        elif chance < 0.92:
            self.log.commit()
            self.node.apply()
        elif chance < 0.94:
            self.log.busy = not self.log.busy
        elif chance < 0.95:
            self.log.full = not self.log.full
        elif chance < 0.98:
            self.node.leader.handing_over(self.source.choice((0, 2)))
        else:
            self.node.leader.deposed(self.term + 1)
            if self.source.random() < 0.5:
                self.log.lose()
            self.term += 2
            self.node.lead(self.term)

    def end(self) -> None:
        self.log.busy = self.log.full = False
        self.node.leader.handing_over(0)
        for rank in self.streams:
            self.close(rank)
        for _ in range(2):
            self.node.thread.run_all()
            self.node.settle()

    def train_on(self) -> None:
        self.node.thread.at_once = True
        ranks = [Rank(self.node, self.spec, rank) for rank in range(self.ranks)]
        for _ in range(2):
            versions = self.node.versions()
            lowest = min(versions)
            for rank in ranks:
                for block in [block for block, version in enumerate(versions) if version == lowest]:
                    ones = np.ones(Layout(self.spec).block_elements(block), np.float32)
                    rank.push(lowest, block, values=ones)
            self.node.settle()
            assert min(self.node.versions()) == lowest + 1, [rank.replies.refusal for rank in ranks]


@pytest.mark.parametrize("first", range(0, 200, 50))
def test_leader_recovers_from_random_invalid_pushes_and_faults(first: int) -> None:
    """After 80 random events per seed, only expected errors have occurred and no window memory has leaked. New ranks
    can continue training.
    """
    reasons: set[Reason] = set()
    for seed in range(first, first + 50):
        scenario = RandomScenario(seed)
        for _ in range(80):
            scenario.random_event()
        scenario.end()
        assert scenario.sum_window.bytes == 0, f"seed {seed}"
        assert scenario.node.alarms == [], f"seed {seed}"
        scenario.train_on()
        assert scenario.sum_window.bytes == 0, f"seed {seed}"
        reasons |= scenario.refused
    assert reasons <= EXPECTED_REASONS
    assert len(reasons) > 5, "the scenarios must trigger a variety of errors"
