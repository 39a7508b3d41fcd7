"""Helpers shared with test_process_upgrade.py."""

from __future__ import annotations

CALM = ("--election-timeout-ms", "1500", "--heartbeat-ms", "100", "--lease-ms", "60000")
"""With one of three servers away, a busy machine would have the other two elect again and again, and end leases."""
