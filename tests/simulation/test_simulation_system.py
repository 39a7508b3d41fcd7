"""Simulations of the complete system under faults: bootstrap, the metadata group, services and real clients."""

from tests.simulation.seeds import run_until
from tests.simulation.system_seeds import run_system_seed


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_system_seed(3).trace_hash == run_system_seed(3).trace_hash


def test_reads_meet_their_freshness_guarantees() -> None:
    run_until(run_system_seed, "reads of nothing newer", "linearizable reads", "bounded reads")


def test_a_client_of_another_cluster_is_never_served() -> None:
    """Clients of another cluster, or of an earlier incarnation, send requests. The run fails if one is served."""
    run_until(run_system_seed, "outsider refused")
