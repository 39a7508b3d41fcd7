"""A worker encodes a block again for a new leader, with the residual of its first encoding."""

import pytest

from paramserver.worker.push.shard_push import ShardPush

NAME = "resend_adds_residual_again"
HAZARD = "31: a failover changes a compressed gradient (S12)"
CAUGHT_BY = [
    "tests/process/test_process_codecs.py::test_error_feedback_codecs_resend_same_bytes_to_new_leader",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    run_from = ShardPush.run_from

    def encoding_again(self, cursor, bytes_max):
        source = self._contributions
        for block in self.blocks.numbers if not cursor else ():
            if source._encoded.pop(block, None) and source._feedback is not None:
                source._feedback._left_out[source.layout.block_slice(block)] = source._feedback._sent[block]
        return run_from(self, cursor, bytes_max)

    monkeypatch.setattr(ShardPush, "run_from", encoding_again)
