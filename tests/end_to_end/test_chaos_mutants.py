"""The tester is tested: real clusters whose servers have a known bug, and the run of faults that must find it."""

from __future__ import annotations

import pytest

from tests.mutations.servers import BROKEN, Broken, found, run

pytestmark = pytest.mark.slow

ATTEMPTS = 6
"""On a busy machine a fault may miss the moment in which the bug shows. The seed stays: others draw faults in which it
never shows."""


@pytest.mark.timeout(400)
@pytest.mark.parametrize("broken", BROKEN, ids=lambda broken: broken.mutation)
def test_a_broken_server_is_caught(broken: Broken) -> None:
    problems: list[str] = []
    for _ in range(ATTEMPTS):
        result = run(broken)
        if found(broken, result):
            assert not result.passed
            return
        problems += result.problems
    pytest.fail("\n".join(["nothing was found", *problems]))
