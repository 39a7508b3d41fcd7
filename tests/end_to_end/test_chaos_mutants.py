"""Chaos runs detect known bugs that are injected into real servers."""

from __future__ import annotations

import pytest

from tests.mutations.servers import BROKEN, Broken, found, run

ATTEMPTS = 6
"""On a busy machine, a fault can miss the moment that exposes the bug. Every attempt uses the same seed, because
other seeds may never expose it.
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize("broken", BROKEN, ids=lambda broken: broken.mutation)
@pytest.mark.rotating(1)
def test_chaos_run_detects_injected_bug(broken: Broken) -> None:
    """The servers run with one mutation. Within six attempts, a chaos run must fail with the expected problem."""
    problems: list[str] = []
    for _ in range(ATTEMPTS):
        result = run(broken)
        if found(broken, result):
            assert not result.passed
            return
        problems += result.problems
    pytest.fail("\n".join(["nothing was found", *problems]))
