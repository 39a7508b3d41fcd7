"""`plan` uses the rate that the manual shows."""

from benchmarks.common.results import stored
from benchmarks.push_pull.report import bytes_per_cpu_s
from paramserver.admin.sizing import SERVER_BYTES_PER_S


def test_the_rate_of_plan_is_the_measured_one():
    assert round(bytes_per_cpu_s(stored("exchange_rate")), -8) == SERVER_BYTES_PER_S
