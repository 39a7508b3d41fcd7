"""Tests lock acquisition with slow lease renewals, against a mock metadata group."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from paramserver.errors import FailedPrecondition
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.locks import Claim
from paramserver.worker.transport.network import Method


class MockCatalogue:
    """The lock is free, and has a lease of 1 s. Each renewal advances the loop's clock by the next delay."""

    problem, _session = "", SimpleNamespace(secret=b"")

    def __init__(self, delays_s):
        self.delays_s, self.now_s, self.queue, self.tokens = iter(delays_s), 0.0, [], itertools.count(1)
        asyncio.get_running_loop().time = lambda: self.now_s

    async def _command(self, method, request):
        self.queue = [next(self.tokens)]
        return pb.AcquireLockResponse(token=self.queue[0])

    async def _call(self, method, request):
        if method is Method.RELEASE_LOCK:
            return self.queue.clear()
        self.now_s += (delay_s := next(self.delays_s))
        return pb.RenewLockResponse(place=1, lease_ms=1000) if delay_s < 1 else pb.RenewLockResponse()


@pytest.mark.parametrize("delay_s", [0.6, 1.5], ids=["blocks the queue", "expires"])
def test_a_waiter_that_could_never_hold_the_lock_leaves_the_queue(delay_s):
    """Every renewal takes more than half of the lease. The claim fails with a hint about --ttl and releases its
    place.
    """

    async def scenario():
        claim = Claim(catalogue := MockCatalogue([delay_s] * 100), "slow", 1000)
        with pytest.raises(FailedPrecondition, match=r"more than half of the lease.*--ttl"):
            await claim.granted()
        await claim.task
        assert catalogue.queue == []

    asyncio.run(scenario())


def test_a_few_slow_renewals_only_delay_the_lock():
    """Three slow renewals are followed by a fast one, and the lock is then granted."""

    async def scenario():
        claim = Claim(MockCatalogue([1.5, 0.6, 0.6, 0.1]), "slow", 1000)
        await claim.granted()
        assert claim.remaining_s() == pytest.approx(0.85)
        await claim.release()

    asyncio.run(scenario())
