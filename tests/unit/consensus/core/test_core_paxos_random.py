"""The random tests of membership changes, reads and everything at once, on Paxos."""

import pytest

from tests import protocols
from tests.unit.consensus.core import test_core_churn as churn
from tests.unit.consensus.core import test_core_everything as everything
from tests.unit.consensus.core import test_core_random_reads as reads


@pytest.fixture(autouse=True)
def _on_paxos(monkeypatch: pytest.MonkeyPatch) -> None:
    protocols.use("paxos", monkeypatch)


def first_and_long(values: range) -> list[object]:
    return [values[0], *(pytest.param(value, marks=pytest.mark.long) for value in values[1:])]


@pytest.mark.parametrize("block", first_and_long(range(10)))
def test_membership_changes(block: int) -> None:
    churn.test_members_that_come_and_go_break_no_promise(block)


@pytest.mark.parametrize("first", first_and_long(range(0, 40, 10)))
def test_everything_at_once(first: int) -> None:
    everything.test_everything_at_once_breaks_no_promise(first)


@pytest.mark.parametrize("first", first_and_long(range(0, 200, 20)))
def test_reads(first: int) -> None:
    reads.test_reads_never_go_back(first)
