"""Tests that the large workload of a chaos run notices wrong weights and rows."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest

from paramserver.lab.chaos.large import Expected, train
from paramserver.lab.chaos.lines import Lines, LineTail


@pytest.mark.parametrize("wrong", ["", "weights", "rows"])
def test_one_wrong_bit_is_recorded(tmp_path: Path, wrong: str) -> None:
    """A restarted worker runs step 5 against a mock, which flips one bit of its last value."""
    right, client = Expected(1, 1), MagicMock()
    returned = {"weights": np.tile(right.weights(6), (right.shape[0], 1)), "rows": right.window(6)[1]}
    if wrong:
        returned[wrong].view(np.uint32)[-1, -1] ^= 1
    model = client.model.return_value
    model.step, model.pull.return_value = 5, {"w": returned["weights"]}
    model.tables["rows"].lookup.return_value = returned["rows"]
    model.push_pull.side_effect = [MagicMock(), EOFError]
    with pytest.raises(EOFError):
        train(client, "large", Expected(1, 1), Lines(tmp_path / "record"))
    found = [line["what"] for line in LineTail(tmp_path / "record").read() if line["event"] == "differs"]
    assert found == [f"the large model has wrong {wrong} after step 5"] * bool(wrong)
