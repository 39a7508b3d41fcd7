"""Tests that retry jitter does not consume the training script's random numbers."""

import random

from paramserver.worker.transport.retry import Backoff, BackoffOptions


def test_a_retry_does_not_advance_the_global_generator():
    before = random.getstate()
    assert Backoff(BackoffOptions(first_ms=10, most_ms=100)).next_s() >= 0
    assert random.getstate() == before
