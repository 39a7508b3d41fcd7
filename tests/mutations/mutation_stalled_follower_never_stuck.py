"""The time for which a follower has stored nothing starts again at every sample."""

import pytest

from paramserver.consensus.runtime.policies.followers import Followers

NAME = "stalled_follower_never_stuck"
HAZARD = "57: a server that stores nothing holds up training"
CAUGHT_BY = ["tests/unit/consensus/runtime/test_runtime_pacing.py::test_stuck_follower_is_left_behind"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    sample = Followers.sample

    def forgetting(self, elapsed_ms, now_ms):
        for history in self._histories.values():
            history.quiet_ms = 0
        return sample(self, elapsed_ms, now_ms)

    monkeypatch.setattr(Followers, "sample", forgetting)
