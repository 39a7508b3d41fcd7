"""The event loop applies quick entries although the apply thread still has jobs."""

import pytest

from paramserver.consensus.runtime.group.handle import GroupHandle

NAME = "loop_passes_apply_thread"
HAZARD = "9: entries are applied out of order, or while the state is being captured"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_applying.py::test_the_loop_applies_nothing_during_another_job_of_the_thread",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    apply_committed = GroupHandle.apply_committed

    def without_looking(self: GroupHandle, loop_bytes: int) -> int:
        with monkeypatch.context() as patch:
            patch.setattr(type(self._services.threads), "idle", lambda threads, thread: True)
            return apply_committed(self, loop_bytes)

    monkeypatch.setattr(GroupHandle, "apply_committed", without_looking)
