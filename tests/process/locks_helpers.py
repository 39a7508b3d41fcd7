"""A helper that waits for a child process to print some text."""

from __future__ import annotations


def await_output(cluster, child, text):
    cluster.wait_for(lambda: text in child.output(), f"{child.name} to print {text}")
