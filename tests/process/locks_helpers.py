"""Helpers shared with test_process_locks.py."""

from __future__ import annotations


def await_output(cluster, child, text):
    cluster.wait_for(lambda: text in child.output(), f"{child.name} to print {text}")
