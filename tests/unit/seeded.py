"""Hypothesis settings that generate the same examples in every run and tolerate slow machines."""

from hypothesis import HealthCheck, settings

SEEDED = settings(derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
