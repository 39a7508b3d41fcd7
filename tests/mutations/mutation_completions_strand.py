"""Write completions count only in strict sequence, so one skipped completion blocks all later ones."""

import pytest

from paramserver.consensus.core.replica.durability import Durability

NAME = "completions_strand"
HAZARD = "29: out-of-order write completions stall progress"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_durability.py::test_completion_covers_all_earlier_batches",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    mark_durable = Durability.mark_durable

    def in_order_only(self: Durability, number: int) -> bool:
        return number == self.durable + 1 and mark_durable(self, number)

    monkeypatch.setattr(Durability, "mark_durable", in_order_only)
