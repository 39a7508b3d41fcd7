"""Uploading a model's initial values to a data group's leader (M3 initial-values-once)."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.model.spec import ModelSpec
from paramserver.server.shard.leader.window import SumWindow
from paramserver.server.shard.machine.commands import OpenShard
from paramserver.server.shard.options import LeaderOptions
from paramserver.wire.frames import PushKind
from tests.push_frames import PushFrame, as_run
from tests.unit.server.shard.kit import (
    ELEMENTS,
    EPOCH,
    MODEL,
    Log,
    Node,
    Rank,
    Replies,
    create_command,
    hello,
    initial_command,
    initial_values,
    model_spec,
    same_bits,
)


class Uploader:
    def __init__(self, node: Node, spec: ModelSpec, epoch: int = EPOCH) -> None:
        self.spec, self.replies, self.admitted = spec, Replies(), 0
        self.stream = node.leader.open_initialization(hello(initialization_epoch=epoch), self.replies)

    def send(self, block: int, /, **more: Any) -> None:
        payload = memoryview(initial_values(self.spec, block).tobytes())
        fields: dict[str, Any] = {"block": block, "kind": PushKind.INITIAL, "payload": payload, "crc": crc32c(payload)}
        self.stream.offer(as_run(PushFrame(**(fields | more))), self._admit)

    def _admit(self) -> None:
        self.admitted += 1


def created(**options: int) -> tuple[Node, ModelSpec]:
    spec = model_spec()
    log = Log()
    log.add(create_command(spec))
    node = Node(log, options=LeaderOptions(**options))
    node.lead()
    return node, spec


def test_values_are_stored_when_committed_and_applied() -> None:
    """Three blocks are acknowledged only after they are applied. The opened model has exactly those values."""
    node, spec = created()
    upload = Uploader(node, spec)
    assert upload.replies.opened
    for block in range(3):
        upload.send(block)
    assert upload.replies.frames == []
    node.settle()
    assert upload.replies.seen == [(block, 0, "STORED") for block in range(3)]
    node.log.add(OpenShard(model=MODEL, generation=1, epoch=EPOCH))
    assert node.apply()[0].ok
    for block in range(3):
        assert same_bits(node.weights(block), initial_values(spec, block))


def test_upload_waits_for_the_node_window_after_its_first_block() -> None:
    """The node's window is full. The first block is still admitted, and the second waits until memory is released."""
    node, spec = created()
    block_bytes = 4 * ELEMENTS
    node.leader.sum_window = sum_window = SumWindow(block_bytes)
    assert sum_window.take(block_bytes, always=False, later=lambda: None), "the window is now full"
    node.thread.at_once = False
    upload = Uploader(node, spec)
    upload.send(0)
    upload.send(1)
    assert upload.admitted == 1, "a stream may always have one block in flight"
    assert sum_window.bytes == 2 * block_bytes
    node.thread.run_all()
    assert sum_window.bytes == block_bytes, "an encoded block counts against the log instead"
    assert upload.admitted == 1
    for later in sum_window.give(block_bytes):
        later()
    node.thread.run_all()
    assert upload.admitted == 2
    node.settle()
    assert upload.replies.seen == [(0, 0, "STORED"), (1, 0, "STORED")]
    assert sum_window.bytes == 0


def test_busy_log_rejects_initial_values_with_a_retry_delay() -> None:
    """A block is uploaded while the log is busy. The upload fails with RESOURCE_EXHAUSTED and the configured retry
    delay.
    """
    node, spec = created()
    node.log.busy = True
    upload = Uploader(node, spec)
    upload.send(0)
    refusal = upload.replies.refusal
    assert refusal is not None
    assert (refusal.reason, refusal.code) == (Reason.BUSY, "RESOURCE_EXHAUSTED")
    assert refusal.retry_after_ms == LeaderOptions().retry_after_ms


def test_initialization_streams_are_limited() -> None:
    """With a limit of two streams, a third upload is rejected with a retry delay. Closing a stream makes room for
    another.
    """
    node, spec = created(streams_max=2)
    uploads = [Uploader(node, spec) for _ in range(2)]
    with pytest.raises(Refusal) as caught:
        Uploader(node, spec)
    assert (caught.value.reason, caught.value.code) == (Reason.BUSY, "RESOURCE_EXHAUSTED")
    assert caught.value.retry_after_ms == LeaderOptions().retry_after_ms
    uploads[0].stream.close()
    assert Uploader(node, spec).replies.opened


def test_blocks_in_flight_are_limited() -> None:
    """With a limit of one block in flight, the second block is admitted only after the first has committed."""
    node, spec = created(initial_blocks_in_flight=1)
    upload = Uploader(node, spec)
    upload.send(0)
    assert upload.admitted == 1
    upload.send(1)
    assert upload.admitted == 1
    node.settle()
    assert upload.admitted == 2


def test_open_model_rejects_initial_values() -> None:
    """Both an existing upload stream and a new one fail with ALREADY_OPEN."""
    node, spec = created()
    node.log.add(*(initial_command(spec, block) for block in range(3)))
    upload = Uploader(node, spec, epoch=EPOCH + 1)
    node.log.add(OpenShard(model=MODEL, generation=1, epoch=EPOCH))
    node.apply()
    upload.send(0)
    node.settle()
    assert upload.replies.refusal is not None
    assert upload.replies.refusal.reason is Reason.ALREADY_OPEN
    with pytest.raises(Refusal) as caught:
        Uploader(node, spec)
    assert caught.value.reason is Reason.ALREADY_OPEN


def test_upload_with_an_older_lease_is_rejected() -> None:
    """A block is already initialized under a newer lease epoch. An upload under the older epoch fails with
    STALE_LEASE.
    """
    node, spec = created()
    node.log.add(initial_command(spec, 0, epoch=EPOCH + 1))
    node.apply()
    upload = Uploader(node, spec)
    upload.send(0)
    node.settle()
    assert upload.replies.refusal is not None
    assert upload.replies.refusal.reason is Reason.STALE_LEASE


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"crc": 1}, Reason.CHECKSUM),
        ({"block": 3}, Reason.NOT_FOUND),
        ({"kind": PushKind.GRADIENT}, Reason.INVALID),
        ({"payload": b"1234"}, Reason.INVALID),
    ],
)
def test_bad_frames_end_the_stream(change: dict[str, Any], reason: Reason) -> None:
    """An upload sends a frame with an invalid field. The stream ends with the matching reason, and nothing is
    proposed.
    """
    node, spec = created()
    upload = Uploader(node, spec)
    upload.send(0, **change)
    assert upload.replies.refusal is not None
    assert upload.replies.refusal.reason is reason
    assert upload.admitted == 1
    assert node.log.pending == []


def test_values_must_be_finite() -> None:
    """The last initial value of a block is infinite. The NON_FINITE error names the tensor and the element."""
    node, spec = created()
    upload = Uploader(node, spec)
    values = initial_values(spec, 2)
    values[-1] = np.inf
    payload = memoryview(values.tobytes())
    upload.send(2, payload=payload, crc=crc32c(payload))
    assert upload.replies.refusal is not None
    assert upload.replies.refusal.reason is Reason.NON_FINITE
    assert "'bias' element 3" in upload.replies.refusal.message


def test_deposed_leader_ends_the_upload_and_drops_waiting_blocks() -> None:
    """The leader is deposed with one block in flight and one waiting. It releases the waiting block and ends the
    stream with NOT_LEADER.
    """
    node, spec = created(initial_blocks_in_flight=1)
    upload = Uploader(node, spec)
    upload.send(0)
    upload.send(1)
    node.leader.deposed(2)
    assert upload.admitted == 2
    assert upload.replies.refusal is not None
    assert upload.replies.refusal.reason is Reason.NOT_LEADER


def test_push_before_open_gets_a_retryable_error() -> None:
    node, spec = created()
    with pytest.raises(Refusal) as caught:
        Rank(node, spec)
    assert (caught.value.reason, caught.value.code, caught.value.retryable) == (Reason.NOT_OPEN, "UNAVAILABLE", True)


def test_upload_requires_an_initialization_epoch() -> None:
    node, spec = created()
    with pytest.raises(Refusal) as caught:
        Uploader(node, spec, epoch=0)
    assert caught.value.field == "hello.initialization_epoch"
