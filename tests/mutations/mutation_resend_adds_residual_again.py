"""A worker encodes a block again for a new leader, with the residual of its first encoding."""

import pytest

from paramserver.worker.push.group_step import GroupStep

NAME = "resend_adds_residual_again"
HAZARD = "31: a failover changes a compressed gradient (S12)"
CAUGHT_BY = [
    "tests/process/test_process_codecs.py::test_error_feedback_codecs_resend_same_bytes_to_new_leader",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    rewind = GroupStep.rewind

    def encoding_again(self):
        if self._feedback is not None:
            for block, residual in self._feedback._sent.items():
                self._feedback._left_out[self._layout.block_slice(block)] = residual
        self._encoded.clear()
        rewind(self)

    monkeypatch.setattr(GroupStep, "rewind", encoding_again)
