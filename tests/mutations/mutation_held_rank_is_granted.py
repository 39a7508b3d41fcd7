"""The metadata group grants a rank although another worker holds its lease."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.machine import CatalogueMachine

NAME = "held_rank_is_granted"
HAZARD = "33: two workers hold one rank"
CAUGHT_BY = [
    "tests/bad_input/test_server_requests.py::test_claim_of_held_rank_is_rejected",
    "tests/simulation/api/test_api_stream_resizing.py::test_a_resize_waits_for_old_workers_and_fences_frozen_ones",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    claim = CatalogueMachine._claim_rank

    def evicting(self, command, session):
        model = self.models.get(command.model)
        if model is not None:
            self._put(replace(model, leases=tuple(replace(lease, held=False) for lease in model.leases)))
        return claim(self, command, session)

    monkeypatch.setattr(CatalogueMachine, "_claim_rank", evicting)
