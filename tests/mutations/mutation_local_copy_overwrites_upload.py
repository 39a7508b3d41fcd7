"""The slots are filled in turn, even while an upload reads from one."""

import pytest

NAME = "local_copy_overwrites_upload"
HAZARD = "37: a local copy overwrites the slot that is being uploaded (J13)"
CAUGHT_BY = [
    (
        "tests/adapters/torch/test_torch_run_storage.py::"
        "test_a_copy_never_overwrites_the_slot_that_is_being_uploaded_or_the_only_complete_one"
    ),
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.store.slots import Slots

    following = Slots.next

    def in_turn(self):
        self.uploading = None
        return following(self)

    monkeypatch.setattr(Slots, "next", in_turn)
