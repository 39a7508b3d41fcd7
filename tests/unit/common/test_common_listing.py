"""Error messages stay short regardless of how many items they list."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from paramserver.common.errors import Problem, Refusal, refuse_problems
from paramserver.common.listing import LISTED_MAX, listed
from paramserver.errors import InvalidArgument
from paramserver.numerics.optimizers import sgd
from paramserver.worker.types.spec import Spec
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of

NAMES = [f"encoder.block{number}.attention.kernel" for number in range(400)]
SHAPES = dict.fromkeys(NAMES, (4,))


def test_short_list_is_shown_in_full() -> None:
    assert listed(["one", "two", 3]) == "one; two; 3"
    assert listed([]) == ""
    assert listed(range(LISTED_MAX), ", ") == "0, 1, 2, 3, 4, 5, 6, 7, 8, 9"


def test_long_list_shows_ten_items_and_counts_the_rest() -> None:
    assert listed(range(400), ", ") == "0, 1, 2, 3, 4, 5, 6, 7, 8, 9, and 390 more"


def test_long_item_keeps_its_beginning_and_end() -> None:
    text = listed([f"tensor {'n' * 100_000}: expected floats"])
    assert len(text) == 400
    assert text.startswith("tensor nnn")
    assert text.endswith(": expected floats")


def test_error_with_many_problems_counts_the_omitted_ones() -> None:
    with pytest.raises(Refusal, match=r"and \d+ more$"):
        refuse_problems(Problem(f"tensor {name!r}", "floats", "int64") for name in NAMES)


@pytest.mark.parametrize(
    "call",
    [
        lambda model: Spec({name.replace(".", "/"): (4,) for name in NAMES}, sgd(0.1)),
        lambda model: Spec(dict.fromkeys(NAMES, (0,)), sgd(0.1)),
        lambda model: model.push_pull({name: np.zeros(5, np.float32) for name in NAMES}),
        lambda model: model.push_pull({name: np.zeros(4, int) for name in NAMES}),
        lambda model: model.push_pull({name: np.zeros(5, np.float32) for name in NAMES}, partial=True),
        lambda model: model.push_pull({f"other.{name}": np.zeros(4, np.float32) for name in NAMES}, partial=True),
        lambda model: model.pull([f"other.{name}" for name in NAMES]),
        lambda model: model.pull(out={}),
        lambda model: model.pull(out={f"other.{name}": np.zeros(4, np.float32) for name in NAMES}),
        lambda model: model.begin().finish(),
    ],
)
def test_error_about_400_tensors_stays_short(call: Callable[[Any], Any]) -> None:
    """A call is invalid for all 400 tensors. The error names the first tensor, counts the omitted ones and has fewer
    than 4,000 characters.
    """
    with client_of(FakeCluster()) as client:
        initial = {name: np.zeros(4, np.float32) for name in NAMES}
        model = client.model("many", SHAPES, optimizer=sgd(0.1), rank=0, initial=initial)
        with pytest.raises(InvalidArgument, match=r"and \d+ more") as raised:
            call(model)
        assert len(str(raised.value)) < 4000
        assert "block0" in str(raised.value)


def test_error_truncates_a_huge_argument() -> None:
    with pytest.raises(InvalidArgument, match=r"tensor 'w': shape .*expected a tuple of whole numbers") as raised:
        Spec({"w": [[0.5] * 1000] * 1000}, sgd(0.1))  # type: ignore[dict-item]
    assert len(str(raised.value)) < 9000
