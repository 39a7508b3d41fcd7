"""What tests with generated examples run under: the same examples each time, however slow the machine is."""

from hypothesis import HealthCheck, settings

SEEDED = settings(derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
