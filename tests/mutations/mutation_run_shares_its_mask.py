"""Each block of a run reads the mask of absent tensors from its first bit, so the wrong tensors stay unchanged."""

import pytest

from paramserver.server.shard.machine import runs

NAME = "run_shares_its_mask"
HAZARD = "37: a run omits other tensors than its blocks would (S29, S30)"
TESTS = "tests/unit/server/shard/machine/test_shard_runs.py"
CAUGHT_BY = [f"{TESTS}::test_runs_give_the_state_and_results_of_their_blocks_applied_one_by_one"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "split_absent", lambda layout, blocks, joined: [joined] * len(blocks))
