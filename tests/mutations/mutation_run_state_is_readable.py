"""The servers treat all blocks of a run's version as weights."""

import pytest

from paramserver.server.security import readers

NAME = "run_state_is_readable"
HAZARD = "61: a reader's token fetches the optimizer and the random generators of a run (A2)"
CAUGHT_BY = ["tests/adapters/torch/test_torch_reader_tokens.py::test_a_reader_gets_only_the_weights_of_a_run"]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "private_blocks", lambda _spec: set())
