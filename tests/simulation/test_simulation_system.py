"""Simulations of the complete system under faults: bootstrap, the metadata group, services and real clients."""

from tests.simulation.system_seeds import run_system_seed


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_system_seed(3).trace_hash == run_system_seed(3).trace_hash


def test_reads_meet_their_freshness_guarantees() -> None:
    """A seed passes that includes conditional, linearizable and bounded-staleness reads."""
    report = run_system_seed(4)
    report.raise_if_failed()
    assert report.counts["reads of nothing newer"] > 0
    assert report.counts["linearizable reads"] > 0
    assert report.counts["bounded reads"] > 0


def test_a_client_of_another_cluster_is_never_served() -> None:
    """Clients of another cluster, or of an earlier incarnation, send requests. The run fails if one is served."""
    report = run_system_seed(2)
    report.raise_if_failed()
    assert report.counts["outsider refused"] > 0
