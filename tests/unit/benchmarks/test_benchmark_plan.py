"""`plan` predicts the CPU time and the rates that the manual shows."""

from statistics import fmean

import pytest

from benchmarks import server_cpu
from benchmarks.clients.report import predicted_and_measured
from benchmarks.common.results import stored


@pytest.mark.parametrize("name", [name for name, one in server_cpu.WORKLOADS.items() if one.planned])
def test_the_prediction_is_within_a_factor_of_two_of_the_stored_measurement(name):
    measured_ms = fmean(stored("server_cpu")["workloads"][name]["current"]["cpu_ms"]) / server_cpu.SERVERS
    assert measured_ms / 2 < server_cpu.planned_cpu_ms(server_cpu.WORKLOADS[name]) < 2 * measured_ms


def test_the_predicted_rates_of_small_clients_are_within_a_factor_of_two_of_the_stored_measurements():
    pairs = predicted_and_measured()
    assert {point.workload for point, _ in pairs} == {"lookup", "rows", "dense"}
    assert {name: pair for name, pair in pairs.items() if not 0.5 < pair[0] / pair[1] < 2} == {}
