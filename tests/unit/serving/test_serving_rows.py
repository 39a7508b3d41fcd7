"""What a serving process does while its rows cannot be confirmed or read, with a mock of the model's handle."""

from __future__ import annotations

import asyncio
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.errors import DeadlineExceeded, FailedPrecondition, Unavailable
from paramserver.serving import replica
from paramserver.serving.follower import VersionFollower
from paramserver.serving.rows import RowAccess
from paramserver.worker.api.model.lookup import TableRows
from paramserver.worker.publish.table_following import RowsGone
from paramserver.worker.publish.table_readers import CachedTable
from paramserver.worker.types.consistency import ALLOW_STALE
from tests.process.tables_helpers import table
from tests.unit.server.observe.metrics_helpers import Clock
from tests.unit.serving.replicas_helpers import service_of, weights


class Tables(dict[str, None]):
    """The tables of a cluster in which `replicas` of three servers run. A call that cannot succeed times out."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(ids=None)
        self.clock, self.replicas = clock, 3
        self.before_lookup: Any = lambda timeout: None

    def lookup(self, keys: Any, *, consistency: Any = None, timeout: float = 30, **_: Any) -> Any:
        self.before_lookup(timeout)
        if self.replicas < (1 if consistency is ALLOW_STALE else 2):
            self.clock.now_s += timeout
            raise DeadlineExceeded("the lookup timed out", "", why="")
        return TableRows(keys, 0, confirmed=self.replicas >= 2)


def access(*, allow_stale: bool) -> tuple[RowAccess, Any, Clock]:
    clock = Clock()
    model: Any = SimpleNamespace(name="m", tables=Tables(clock))
    rows = RowAccess(allow_stale=allow_stale, timeout_s=30, clock=clock)
    rows.use(model, confirmed=True)
    return rows, model, clock


def test_only_the_first_request_waits_for_a_majority() -> None:
    rows, model, clock = access(allow_stale=False)
    model.tables.replicas, began_s = 1, clock.now_s
    for _ in range(10):
        with pytest.raises(Unavailable, match="--allow-stale"):
            rows.read(model, "ids", [1])
    assert clock.now_s - began_s < 5
    model.tables.replicas = 2
    rows.check()
    assert (rows.read(model, "ids", [1]), rows.outage) == ([1], "")


def test_stale_rows_are_served_and_their_staleness_grows_until_a_confirmation() -> None:
    rows, model, clock = access(allow_stale=True)
    model.tables.replicas = 1
    clock.now_s += 100
    rows.check()
    assert rows.read(model, "ids", [1]) == [1]
    assert rows.staleness_s >= 100
    model.tables.replicas = 0
    rows.check()
    with pytest.raises(Unavailable, match="no replica"):
        rows.read(model, "ids", [1])
    model.tables.replicas = 3
    rows.check()
    assert (rows.staleness_s, rows.outage) == (0, "")


def test_rows_that_were_never_confirmed_have_no_known_staleness() -> None:
    rows, model, _ = access(allow_stale=True)
    rows.use(SimpleNamespace(**vars(model)), confirmed=False)  # type: ignore[arg-type]
    assert rows.staleness_s == math.inf


def test_a_slow_lookup_on_healthy_servers_gets_the_full_timeout() -> None:
    rows, model, clock = access(allow_stale=False)

    def take_ten_seconds(timeout: float) -> None:
        if timeout < 10:
            clock.now_s += timeout
            model.tables.before_lookup = lambda timeout: None
            rows.check()
            model.tables.before_lookup = take_ten_seconds
            raise DeadlineExceeded("the lookup timed out", "", why="")

    model.tables.before_lookup = take_ten_seconds
    assert (rows.read(model, "ids", [1]), rows.outage) == ([1], "")


def with_cache(version: int, fetch: Any) -> Any:
    loaded = weights(version)
    loaded.tables["ids"] = CachedTable(table(), fetch, 0, 0)
    return loaded


def gone(_: Any) -> None:
    rows, model, _clock = access(allow_stale=False)

    def reject(timeout: float) -> None:
        raise FailedPrecondition("'ids' of model 'm' was reset by a change at step 3")

    model.tables.before_lookup = reject
    rows.read(model, "ids", [1])


def test_a_request_whose_rows_are_gone_is_served_by_the_next_version() -> None:
    asked = threading.Event()

    def make(loaded: Any) -> Any:
        def predict(_: Any) -> int:
            if loaded.version == 1:
                asked.set()
                raise RowsGone("the table was reset")
            return int(loaded.version)

        return predict

    service, replicas = service_of(make, with_cache(1, gone))
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as threads:
        patch.setattr(replica, "SUCCESSOR_S", 100)
        response = threads.submit(service._answer, b"[]", None)
        asked.wait()
        replicas.take(with_cache(2, gone))
        assert (response.result().status, b'"predictions": 2' in response.result().body) == (200, True)


def test_without_a_next_version_the_response_says_what_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "SUCCESSOR_S", 0)
    service, _ = service_of(lambda loaded: loaded.tables["ids"].lookup, with_cache(1, gone))
    response = service._answer(b"[1]", None)
    assert (response.status, b"was reset by a change" in response.body) == (503, True)


def test_a_process_is_not_ready_while_its_requests_fail() -> None:
    service, _ = service_of(lambda _: len, weights(1))
    service._follower = SimpleNamespace(outage="no majority", staleness_s=0.0, problem="")  # type: ignore[assignment]
    assert asyncio.run(service._ready()).status == 503


@pytest.mark.parametrize(("trained", "refresh_s", "pauses"), [(True, 0.2, [0.2]), (True, 3600, [1]), (False, 1, [])])
def test_only_versions_of_a_trained_model_are_paced(trained: bool, refresh_s: float, pauses: list[float]) -> None:
    """Every push of a trained model is a version. A long interval for the rows must not delay the dense weights."""

    def follow() -> Any:
        yield weights(2)
        raise Unavailable("the client was closed")

    waited: list[float] = []
    subscriber: Any = SimpleNamespace(follow=follow, _trained={"m": None} if trained else {}, _tables=SimpleNamespace())
    client: Any = SimpleNamespace(timeout=30)
    _, replicas = service_of(lambda _: len, weights(1))
    follower = VersionFollower("m", replicas, client, lambda: client, str, lambda *_: subscriber, refresh_s=refresh_s)
    follower._ended = SimpleNamespace(wait=waited.append, is_set=lambda: True)  # type: ignore[assignment]
    follower._receive(subscriber)
    assert waited == pauses
