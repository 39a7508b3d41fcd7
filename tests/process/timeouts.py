"""Server timeouts for tests that stop servers on a busy machine."""

from __future__ import annotations

CALM = ("--election-timeout-ms", "1500", "--heartbeat-ms", "100", "--lease-ms", "60000")
"""Long timeouts that prevent repeated elections and expired leases while one of three servers is down."""
