"""Runs the random tests of membership changes, reads and combined faults on Paxos."""

import pytest

from tests import protocols
from tests.unit.consensus.core import random_combined, random_membership, random_reads


@pytest.fixture(autouse=True)
def _on_paxos(monkeypatch: pytest.MonkeyPatch) -> None:
    protocols.use("paxos", monkeypatch)


def first_and_long(values: range) -> list[object]:
    """Return `values` as parameters, with all but the first marked `long`."""
    return [values[0], *(pytest.param(value, marks=pytest.mark.long) for value in values[1:])]


@pytest.mark.parametrize("block", first_and_long(range(10)))
def test_random_membership_changes_preserve_paxos_safety(block: int) -> None:
    for seed in range(block * 20, block * 20 + 20):
        random_membership.run_seed(seed)


@pytest.mark.parametrize("first", first_and_long(range(0, 40, 10)))
def test_combined_random_faults_preserve_paxos_safety(first: int) -> None:
    for seed in range(first, first + 10):
        random_combined.run_seed(seed)


@pytest.mark.parametrize("first", first_and_long(range(0, 200, 20)))
def test_paxos_reads_are_never_stale_under_random_faults(first: int) -> None:
    for seed in range(first, first + 20):
        random_reads.run_seed(seed)
