"""A contribution is multiplied by its weight twice, and the sum divided by the weights once."""

import pytest

from paramserver.numerics.codecs import Values
from paramserver.numerics.sum_tree import weighted
from paramserver.server.shard.leader import dense_sum

NAME = "weight_counted_twice"
HAZARD = "38: a round's mean does not use the member weights that the metadata group decided (E5)"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_rounds.py::test_round_applies_the_weighted_mean",
    "tests/simulation/test_simulation_rounds.py::test_rounds_continue_as_members_join_and_leave",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def twice(values: Values, weight: int) -> Values:
        return weighted(weighted(values, weight), weight)

    monkeypatch.setattr(dense_sum, "weighted", twice)
