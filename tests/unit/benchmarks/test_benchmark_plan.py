"""`plan` predicts the CPU time and the rates that the manual shows."""

from statistics import median

import pytest

from benchmarks.clients.report import predicted_and_measured
from benchmarks.common.results import stored
from benchmarks.steps.points import Point
from paramserver.admin import sizing

SERVERS = 3


@pytest.mark.parametrize("name", ["dense:2:1024", "dense:2:16384", "dense:8:16384", "dense:2:65536"])
def test_the_predicted_cpu_time_of_a_step_is_cautious_but_near_the_stored_measurement(name):
    """`plan` assumes AdamW on a 2 GHz Xeon. The benchmark uses the cheaper SGD with momentum, on a newer core."""
    point = Point.parse(name)
    measured_ms = median(turn["servers_cpu_ms"] for turn in stored("steps")["points"][name]["ours"]) / SERVERS
    plan = sizing.estimate(sizing.Workload(parameters=point.values, ranks=point.workers), SERVERS, SERVERS)
    assert 0.75 * measured_ms < 1e3 * plan.cpu_seconds < 4 * measured_ms


def test_the_predicted_rates_of_small_clients_are_within_a_factor_of_two_of_the_stored_measurements():
    pairs = predicted_and_measured()
    assert {point.workload for point in pairs} == {"lookup", "rows", "dense"}
    assert {name: pair for name, pair in pairs.items() if not 0.5 < pair[0] / pair[1] < 2} == {}
