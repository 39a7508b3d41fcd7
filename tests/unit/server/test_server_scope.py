"""A token for a name covers the library's internal models of that name, and no unrelated names."""

import pytest

from paramserver.model.spec import Mode
from paramserver.server.security.tokens import covers


@pytest.mark.parametrize(
    ("name", "mode", "covered"),
    [
        ("run1", Mode.FIXED, True),
        ("run1.0", None, True),
        ("run1.12", Mode.ROUNDS, True),
        ("run1.buffers", Mode.FIXED, True),
        ("run1.lightning", Mode.FIXED, True),
        ("run1@7-delta", Mode.PUBLISHED, True),
        ("run1@part3", Mode.PUBLISHED, True),
        ("run1@part3@7+", Mode.PUBLISHED, True),
        ("run10", Mode.FIXED, False),
        ("run10.0", Mode.ROUNDS, False),
        ("run1.final", Mode.FIXED, False),
        ("run1.01", Mode.ROUNDS, False),
        ("run1.1", Mode.FIXED, False),
        ("run1.1", Mode.PUBLISHED, False),
        ("run1.1@7", Mode.PUBLISHED, False),
        ("run1.1.0", Mode.ROUNDS, False),
        ("run1.1.buffers", Mode.FIXED, False),
        ("run1@other@7", Mode.PUBLISHED, False),
    ],
)
def test_token_covers_only_its_model_and_derived_internal_models(name: str, mode: Mode | None, covered: bool) -> None:
    assert covers("run1", name, mode) is covered
