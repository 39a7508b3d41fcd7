"""A run counts as a duplicate if its first block is one, so a new leader's longer run loses its other blocks."""

import pytest

from paramserver.server.shard.machine import machine

NAME = "run_deduplicated_as_a_whole"
HAZARD = "31: a run that overlaps an applied one is not applied (S30)"
TESTS = "tests/unit/server/shard/machine/test_shard_runs.py"
CAUGHT_BY = [f"{TESTS}::test_a_run_that_overlaps_an_applied_one_updates_only_its_other_blocks"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    update = machine.ShardMachine._update

    def by_first_block(self, run):
        shard = self.shards[run.model]
        if shard.block_versions[shard.info.index_of(run.block)].version > run.step:
            run = machine.split_run(shard.info, run)[0]
        return update(self, run)

    monkeypatch.setattr(machine.ShardMachine, "_update", by_first_block)
