"""A client's calls while the cluster is closed (I7 closed-until-opened)."""

import asyncio

import pytest

from paramserver.common.errors import CLOSED_CAUSE, Reason, Refusal
from paramserver.errors import DeadlineExceeded, FailedPrecondition
from paramserver.worker.cluster import closed
from paramserver.worker.cluster.closed import ClosedReports
from paramserver.worker.cluster.recovery import RecoveryWatch
from paramserver.worker.concurrency.within import within
from paramserver.worker.transport.network import Method
from paramserver.worker.transport.retry import Budget, DefaultLimit, DefaultTimeout
from tests.unit import skipping
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of, model_of, until

CLOSED = Refusal(Reason.CLOSED, CLOSED_CAUSE)
UNTRUSTED = Refusal(Reason.UNTRUSTED, "unknown access token")


class ClosedCluster(FakeCluster):
    """Rejects one call with each of `refusals`, and serves the later ones."""

    def __init__(self, refusals):
        super().__init__()
        self.refusals = list(refusals)

    def call(self, address, method, request):
        if self.refusals and method not in (Method.DESCRIBE_CLUSTER, Method.OPEN_SESSION, Method.STATUS):
            raise self.refusals.pop(0)
        return super().call(address, method, request)


@pytest.mark.parametrize(("timeout", "runs"), [(DefaultTimeout(30), False), (DefaultLimit(30), False), (30, True)])
def test_only_an_explicit_timeout_runs_while_the_cluster_is_closed(timeout, runs):
    now_s = 0.0
    reports = ClosedReports(lambda: now_s)
    budget = Budget(timeout, "the call", lambda: now_s)
    budget.recovery = RecoveryWatch(tuple, lambda: now_s, reports)
    now_s = 1000.0
    reports.note()
    assert (budget.expired, budget.is_fixed) == (runs, runs)
    assert CLOSED_CAUSE in budget.exceeded().cause
    now_s = 1030.0
    assert budget.expired
    assert CLOSED_CAUSE not in budget.exceeded().cause


def test_a_call_outlasts_its_default_limit_and_logs_once_per_minute(caplog):
    async def main():
        clock = asyncio.get_running_loop().time
        reports = ClosedReports(clock)
        budget = Budget(DefaultLimit(10), "the call", clock)
        budget.recovery = RecoveryWatch(lambda: (None, (), ()), clock, reports)

        async def work():
            for _ in range(100):
                reports.note()
                await asyncio.sleep(1)

        await within(budget, work(), str)
        with pytest.raises(DeadlineExceeded):
            await within(budget, asyncio.sleep(20), str)

    skipping.run(main())
    assert caplog.messages == [f"waiting: {CLOSED_CAUSE}"] * 2


def test_an_explicit_timeout_names_the_cause():
    cluster = ClosedCluster([CLOSED] * 10_000)

    def error_after_a_response():
        with pytest.raises(DeadlineExceeded) as raised:
            model_of(client, timeout=0.1)
        return raised.value if raised.value.why else None

    with client_of(cluster) as client:
        error = until(error_after_a_response)
    assert (error.cause.count(CLOSED_CAUSE), "restore or open" in error.hint) == (1, True)
    assert not cluster.models


def test_a_waiting_worker_survives_the_restore_of_the_tokens(monkeypatch):
    """The servers briefly know only some of the tokens. Without a recent closure, an unknown token is final."""
    monkeypatch.setattr(closed, "CURRENT_S", 600)
    with client_of(ClosedCluster([CLOSED, UNTRUSTED, CLOSED])) as client:
        assert model_of(client).step == 0
    with client_of(ClosedCluster([UNTRUSTED])) as client, pytest.raises(FailedPrecondition, match="unknown access"):
        model_of(client)
