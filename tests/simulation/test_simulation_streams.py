"""Positions and gradients that would overflow, under faults in every mode with ranks (`streams.py`)."""

from functools import partial

import pytest

from paramserver.model.spec import Mode
from tests.simulation.seeds import run_until
from tests.simulation.streams import MODES, run_stream


@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode.name)
@pytest.mark.rotating(1)
def test_positions_match_the_weights_and_no_overflow_is_applied(mode: Mode) -> None:
    run_until(partial(run_stream, mode=mode), ("overflow rejected", "batch repeated"))


@pytest.mark.parametrize("mode", [Mode.SSP, Mode.ASP], ids=lambda mode: mode.name)
@pytest.mark.rotating(1)
def test_positions_in_the_entries_of_their_pushes_match_the_weights(mode: Mode) -> None:
    run_until(partial(run_stream, mode=mode, one_block=True), ("push bundles", "pushes repeated"))


@pytest.mark.long
@pytest.mark.parametrize("mode", [Mode.SSP, Mode.ASP], ids=lambda mode: mode.name)
@pytest.mark.parametrize("seed", range(25))
def test_many_seeds_pass_with_bundles(seed: int, mode: Mode) -> None:
    run_stream(seed, mode, one_block=True).raise_if_failed()


@pytest.mark.long
@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode.name)
@pytest.mark.parametrize("seed", range(25))
def test_many_seeds_pass(seed: int, mode: Mode) -> None:
    run_stream(seed, mode).raise_if_failed()
