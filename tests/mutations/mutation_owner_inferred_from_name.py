"""A token covers every model whose name looks like that of one of its internal models."""

import pytest

from paramserver.model.ownership import possible_owners
from paramserver.server.security import tokens

NAME = "owner_inferred_from_name"
HAZARD = "61: a token for llama-3 covers another job's llama-3.1 (M6)"
CAUGHT_BY = ["tests/unit/server/test_server_scope.py::test_token_covers_only_its_model_and_derived_internal_models"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "owners", lambda spec, _: possible_owners(spec.name))
