"""A restart does not check which job has stored the newest durable version."""

import pytest

NAME = "local_copy_of_another_branch"
HAZARD = "7: a restart uses a local copy although another job has continued the run (J13)"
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
        self.origin["base"] = None
        return find(self)

    monkeypatch.setattr(LocalCopies, "find", careless)
