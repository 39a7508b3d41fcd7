"""Tests `paramserver.replay`, which recomputes weights from a model's list of rounds (E7 listed-rounds).

tests/process/test_process_rounds.py checks that the result is bit-identical to the servers' weights.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors

ZEROS = {"w": np.zeros(2000, np.float32)}
SPEC = paramserver.Spec(ZEROS, paramserver.sgd(1.0), mode=paramserver.rounds(), block_bytes=4096)


def listed(number: int, weights: dict[int, int], blocks: Any = None) -> dict[str, Any]:
    """Return one entry of `model rounds --json`. `weights` maps each member to its weight in the mean."""
    members = [{"member": member, "weight": weight, "size_bytes": 1} for member, weight in weights.items()]
    return {"round": number, "view": 2 + number, "members": members, "late": [], "blocks": blocks}


def delta(base: paramserver.Tensors, member: int) -> dict[str, np.ndarray]:
    base["w"] += 100  # Local steps in place must not change the replayed weights.
    return {"w": np.full(2000, -member - base.version, np.float32)}


def test_each_block_averages_the_members_listed_for_it() -> None:
    """Round 0 lists different members for the two blocks. Each block gets its own weighted mean, and the initial
    values are not modified.
    """
    rounds = [
        listed(0, {1: 1, 4: 2}, [[0, 1]]),
        listed(0, {1: 1}, [[1, 1]]),
        listed(0, {4: 1}, []),
        listed(1, {2: 5}),
    ]
    weights = paramserver.replay(SPEC, ZEROS, rounds, delta)
    assert weights["w"][[0, 1023, 1024, 1999]].tolist() == [6, 6, 4, 4]
    assert weights.version == 2
    assert not ZEROS["w"].any()


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        ({"rounds": [listed(3, {0: 1})]}, "round 3 in place of round 0; replay needs all rounds"),
        ({"rounds": [listed(0, {0: 1}), listed(2, {0: 1})]}, "round 2 in place of round 1"),
        ({"rounds": [{"round": 0}]}, "expected what `paramserver model rounds --json` prints"),
        ({"rounds": "rounds"}, "expected what `paramserver model rounds --json` prints"),
        ({"rounds": [listed(0, {})]}, "expected what `paramserver model rounds --json` prints"),
        ({"rounds": [listed(0, {0: -1})]}, "expected what `paramserver model rounds --json` prints"),
        ({"rounds": [listed(0, {0: 1}, [[0, 5]])]}, "where the model has 2; expected the list of this model"),
        ({"rounds": [listed(0, {0: 1}), listed(0, {0: 1})]}, "round 0 is listed twice"),
        ({"rounds": [listed(0, {0: 1}, [[0, 2]]), listed(0, {0: 1}, [[1, 1]])]}, "round 0 is listed twice"),
        ({"codec": "int8"}, "codec 'int8'; expected 'fp32', 'bf16' or 'fp16'"),
        ({"spec": paramserver.Spec(ZEROS, paramserver.sgd(1.0))}, "a model that is trained in steps"),
        ({"contribution": lambda *_: {"w": np.zeros(3, np.float32)}}, r"tensor 'w': expected shape \(2000,\)"),
    ],
)
def test_invalid_replay_input_is_rejected(change: dict[str, Any], pattern: str) -> None:
    settings = {"spec": SPEC, "initial": ZEROS, "rounds": [listed(0, {0: 1})], "contribution": delta, **change}
    with pytest.raises(errors.InvalidArgument, match=pattern):
        paramserver.replay(**settings)


def test_an_excluded_member_keeps_its_place_in_the_sum() -> None:
    """Member 0 has weight 0, so the servers compute (0 + 3) + (2^30 - 2^30). If replay dropped it from the summation
    tree, rounding would lose the 3.
    """
    values = {1: 3.0, 2: 2.0**30, 3: -(2.0**30)}
    rounds = [listed(0, {0: 0, 1: 1, 2: 1, 3: 1})]
    weights = paramserver.replay(SPEC, ZEROS, rounds, lambda _, member: {"w": ZEROS["w"] + values[member]})
    assert weights["w"][0] == -1
