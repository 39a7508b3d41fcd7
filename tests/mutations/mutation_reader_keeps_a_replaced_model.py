"""A server does not confirm a model's name again, so `GetRows` returns the rows of the model that a change replaced."""

import pytest

from paramserver.server.reads.by_name.models import Names

NAME = "reader_keeps_a_replaced_model"
HAZARD = "15: a read by name returns the rows of a replaced model"
CAUGHT_BY = ["tests/simulation/api/test_api_reader.py::test_a_stream_follows_a_change_before_the_old_model_is_deleted"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Names, "confirmed_since", lambda _self, _model, since_s, _confirmed: since_s)
