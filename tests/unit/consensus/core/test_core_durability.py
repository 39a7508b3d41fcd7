"""The core handles disk completions that arrive late or out of order (bug: completions_strand)."""

from paramserver.consensus.core.interface import AppendResponse
from tests.unit.consensus.core.harness import entry, follower, only


def test_completion_covers_all_earlier_batches() -> None:
    """One sync may cover several batches. The second batch's completion acknowledges both, and the first batch's
    late completion changes nothing.
    """
    host = follower(1, term=1)
    host.append(entry(1, 2), after=(1, 1))
    host.append(entry(1, 3), after=(1, 2))
    first, second = host.writing
    host.disk.write(first)
    host.disk.write(second)
    host.core.persisted(second.persist_number)
    assert only(AppendResponse, host.drain()).match_index == 3
    host.core.persisted(first.persist_number)
    assert host.drain() == []
    assert host.core.status().flushed_index == 3
