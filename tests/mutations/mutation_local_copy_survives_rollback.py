"""A restart does not compare the lineage of a local copy."""

import pytest

NAME = "local_copy_survives_rollback"
HAZARD = "7: a restart uses a local copy from before a rollback (J13)"
CAUGHT_BY = [
    (
        "tests/adapters/torch/test_torch_run_storage.py::"
        "test_a_local_copy_is_used_only_if_it_descends_from_the_durable_version"
    ),
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.store.local import LocalCopies

    find = LocalCopies.find

    def careless(self):
        self.origin["lineage"] = None
        return find(self)

    monkeypatch.setattr(LocalCopies, "find", careless)
