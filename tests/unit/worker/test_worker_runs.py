"""Tests how a step is cut into runs, and what a stream sends after each reply."""

from unittest.mock import Mock

import numpy as np
import pytest

import paramserver
from paramserver.common.checksum import crc32c
from paramserver.errors import ProtocolError
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.wire.frames import BlockStatus, PushKind
from paramserver.wire.runs import RUN_BLOCKS_MAX, RUN_BYTES_MAX, BlockReply, Reply
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.conversation import Conversation
from tests.unit.worker.pushes import acknowledge, runs_of, shard_push

BLOCK = 1024


def layout_of(blocks):
    return Layout(ModelSpec("m", (TensorSpec("w", (blocks * BLOCK,)),), paramserver.sgd(1.0), 1, block_bytes=4 * BLOCK))


def push_of(blocks, **options):
    return shard_push(layout_of(blocks), np.ones(blocks * BLOCK, np.float32), **options)


def cuts(push, bytes_max=RUN_BYTES_MAX):
    return [(run.block, len(run.blocks)) for run in runs_of(push, bytes_max)]


def greeted(push, **greeting):
    conversation = Conversation(Mock(push=push), Mock())
    assert conversation.frames_after(None, RUN_BYTES_MAX) is None, "nothing is sent before the leader's first reply"
    conversation.received(Reply(status=BlockStatus.STREAM_OPEN, **greeting))
    return conversation


def test_a_run_ends_at_the_limits_of_bytes_and_blocks():
    assert cuts(push_of(5), 8 * BLOCK) == [(0, 2), (2, 2), (4, 1)]
    assert cuts(push_of(2), 1) == [(0, 1), (1, 1)]
    assert cuts(push_of(RUN_BLOCKS_MAX + 1)) == [(0, RUN_BLOCKS_MAX), (RUN_BLOCKS_MAX, 1)]


def test_a_run_follows_the_stride_and_omits_acknowledged_blocks():
    push = push_of(12, dense=range(1, 12, 3))
    assert cuts(push) == [(1, 4)]
    acknowledge(push, 4)
    assert cuts(push) == [(1, 1), (7, 2)]


def test_a_run_never_waits_for_a_block_that_is_not_ready():
    push = push_of(4, ready=(ready := {0, 1, 3}))
    assert cuts(push) == [(0, 2)]
    ready.add(2)
    assert push.run_from(2, RUN_BYTES_MAX)[1:] == ([2, 3], 4)


def test_a_stream_repeats_its_release_and_blocks_after_a_resend():
    layout = layout_of(2)
    control = StepControl(layout, hold=True)
    conversation, sent = greeted(shard_push(layout, np.ones(2 * BLOCK, np.float32), control=control), runs=True), None

    def kinds():
        nonlocal sent
        found = []
        while (frames := conversation.frames_after(sent, RUN_BYTES_MAX)) is not None:
            sent, found = frames, [*found, *(run.blocks[0].kind for run in frames.runs)]
        return found

    assert kinds() == [PushKind.GRADIENT]
    control.submit()
    assert kinds() == [PushKind.RELEASE]
    conversation.received(Reply(status=BlockStatus.RESEND))
    assert kinds() == [PushKind.REWIND, PushKind.RELEASE, PushKind.GRADIENT]


@pytest.mark.parametrize("bundles", [True, False])
def test_a_leader_of_the_previous_release_gets_single_blocks(bundles):
    """A position is sent with the last block of a bundle. If the leader accepts no bundles, it is stored first."""
    push = push_of(3)
    push.is_one_entry, push.position, push.store_position = True, b"position", Mock()
    conversation = greeted(push, bundles=bundles)
    if not bundles:
        assert conversation.frames_after(None, RUN_BYTES_MAX) is None
        push.store_position.assert_called_once()
        push.position = b""
    runs = conversation.frames_after(None, RUN_BYTES_MAX).runs
    assert [(run.block, len(run.blocks), run.bundled) for run in runs] == [
        (0, 1, bundles),
        (1, 1, bundles),
        (2, 1, False),
    ]
    assert [run.position for run in runs] == [b"", b"", push.position]


def test_weights_arrive_in_place_and_count_only_with_their_checksum():
    """A second reply for an acknowledged block must not touch the weights."""
    weights, new = np.zeros(2 * BLOCK, np.float32), np.full(BLOCK, 7, np.float32).tobytes()
    push = push_of(2, weights=weights)
    conversation = greeted(push, runs=True)

    def receive(data):
        reply = Reply(status=BlockStatus.APPLIED, block=1, version=1, blocks=[BlockReply(crc=crc32c(new))])
        (buffer,) = conversation.make_room(reply, [len(data)])
        buffer[:] = data
        in_place = weights[BLOCK:].tobytes() == data
        conversation.received(reply)
        return in_place

    with pytest.raises(ChecksumMismatch):
        receive(b"\1" * len(new))
    assert push.unacknowledged == {0, 1}
    assert receive(new)
    assert not receive(b"\1" * len(new))
    assert (push.unacknowledged, weights[BLOCK:].tobytes()) == ({0}, new)


@pytest.mark.parametrize(("block", "count"), [(2, 1), (4, 2)])
def test_a_reply_outside_the_shard_is_an_error(block, count):
    with pytest.raises(ProtocolError, match="not in its group"):
        push_of(6, dense=range(1, 6, 3)).handle(
            Reply(status=BlockStatus.APPLIED, block=block, version=1, blocks=[BlockReply()] * count)
        )
