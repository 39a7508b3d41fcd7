"""How a subscriber reads, whatever its caller does meanwhile (P1 whole-versions)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, ClassVar

import numpy as np
import pytest

from paramserver import aio
from paramserver.model.spec import Mode, NonFinite
from paramserver.model.versions import PARTS
from paramserver.numerics.types import BLOCK_BYTES_MAX, Flat
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.errors import DeadlineExceeded, NotFound, ProtocolError, Unavailable
from paramserver.worker.publish import subscriber
from paramserver.worker.publish.contents import NamedTensors, packed
from paramserver.worker.publish.deltas import delta_of
from paramserver.worker.publish.staging import weights_spec
from paramserver.worker.publish.subscriber import Subscriber, VersionReader, Weights
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

VERSIONS = {version: packed({"w": np.full(9, version)}, None, NonFinite.REJECT) for version in (1, 2)}


class Servers:
    """A catalogue with two whole versions, each under its number."""

    def __init__(self) -> None:
        self.asked = 0

    async def published(self, *_: object) -> Any:
        self.asked += 1
        kept = tuple(
            PublishedVersion(1, version, made.named, made.layout, version, made.size, 0, 0)
            for version, made in VERSIONS.items()
        )
        return SimpleNamespace(spec=SimpleNamespace(mode=Mode.PUBLISHED), model=9, published=kept, newest=())

    async def describe(self, name: str) -> Any:
        raise NotFound(f"no fragment {name!r}")

    async def hold(self, number: int) -> Any:
        return SimpleNamespace(spec=weights_spec("w", VERSIONS[number].flat.size, BLOCK_BYTES_MAX), number=number)

    async def check_exists(self, _: object) -> None:
        raise AssertionError("it exists")


class Puller:
    problems: ClassVar[dict[int, str]] = {}
    takes_s = 0.0

    def __init__(self, *, model: Callable[[], Any], **_: object) -> None:
        self._number = model().number

    async def pull(self, _: object, flat: Flat) -> None:
        await asyncio.sleep(self.takes_s)
        flat[:] = VERSIONS[self._number].flat


async def aside(function: Callable[[], Any]) -> Any:
    """Others have a turn after each function, as when it runs on a thread."""
    found = function()
    await asyncio.sleep(0)
    return found


@pytest.fixture
def connection(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(subscriber, "Puller", Puller)
    made = SimpleNamespace(network=None, cluster=None, routes=None, replicas=None, catalogue=Servers(), aside=aside)
    monkeypatch.setattr(subscriber, "connection_of", lambda _: made)
    return made


@pytest.fixture
def client() -> Iterator[Any]:
    calls = Calls(30)
    yield SimpleNamespace(_calls=calls)
    calls.thread.stop()


def test_two_pulls_at_a_time_get_a_version_each(connection: Any) -> None:
    async def both() -> list[Weights | None]:
        reader = VersionReader(connection, "w")
        return await asyncio.gather(*(reader.pull(version, 0, subscriber.NOTHING) for version in VERSIONS))

    for version, weights in zip(VERSIONS, asyncio.run(both()), strict=True):
        assert weights is not None
        assert (weights.version, set(weights["w"])) == (version, {version})


@pytest.mark.usefixtures("client_time")
def test_following_reads_to_the_end_what_takes_longer_than_a_call(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Puller, "takes_s", 3 * client._calls.timeout_s)
    assert next(Subscriber(client, "w").follow()).version == 2
    assert connection.catalogue.asked == 1


def test_the_first_steps_of_a_training_wait_for_any_version(connection: Any, client: Any) -> None:
    """`min_version=step - 4`."""
    assert Subscriber(client, "w").pull(min_version=-4).version == 2


def test_following_begins_with_the_newest_unless_it_was_pulled(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who loads what `pull` gave, and then follows, does not load the same again."""
    assert next(Subscriber(client, "w").follow(timeout=30)).version == 2
    reader = Subscriber(client, "w")
    assert reader.pull().version == 2
    with pytest.raises(DeadlineExceeded):
        next(reader.follow(timeout=0.1))
    monkeypatch.setitem(VERSIONS, 3, packed({"w": np.full(9, 3)}, None, NonFinite.REJECT))
    assert next(reader.follow(timeout=30)).version == 3
    assert reader.pull(version=1).version == 1
    assert next(reader.follow(timeout=30)).version == 3


def test_a_call_may_be_given_a_whole_day(connection: Any, client: Any) -> None:
    assert Subscriber(client, "w").pull(timeout=TIMEOUT_S_MAX).version == 2


def test_a_version_whose_parts_could_not_be_read_is_not_taken_for_read(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(VERSIONS, 3, packed({PARTS: np.zeros((1, 16), np.uint8)}, None, NonFinite.REJECT))
    reader = Subscriber(client, "w")
    found = VERSIONS[2]

    async def exactly(*_: object) -> Weights:
        return Weights(NamedTensors(found.raw), 3, 1, found.named.hex(), ())

    async def broken(*_: object) -> Weights:
        raise Unavailable("a part")

    monkeypatch.setattr(VersionReader, "exactly", broken)
    with pytest.raises(Unavailable):
        reader.pull()
    monkeypatch.setattr(VersionReader, "exactly", exactly)
    assert next(reader.follow(timeout=10)).version == 3


def test_deltas_that_do_not_lead_to_a_version_end_the_pull(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading them again would give the same."""
    delta = delta_of(VERSIONS[1].flat, VERSIONS[1].flat)
    assert delta is not None
    monkeypatch.setitem(VERSIONS, 3, replace(VERSIONS[2], flat=delta[0], size=delta[1]))
    whole, other = (
        PublishedVersion(1, version, VERSIONS[version].named, b"", version, VERSIONS[version].size, 0, 0)
        for version in (1, 2)
    )
    kept = (whole, replace(other, weights=0, delta=3, delta_size=delta[1]))

    async def published(*_: object) -> Any:
        return SimpleNamespace(spec=SimpleNamespace(mode=Mode.PUBLISHED), model=9, published=kept, newest=())

    monkeypatch.setattr(connection.catalogue, "published", published)
    with pytest.raises(ProtocolError, match="the deltas of version 2 of 'w' do not match its digest"):
        Subscriber(client, "w").pull()


def test_who_waits_for_a_name_looks_for_it_less_and_less(connection: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    there, sleep = connection.catalogue.published, asyncio.sleep

    async def published(*arguments: object) -> Any:
        if len(slept) < 20:
            raise NotFound("no model 'w'")
        return await there(*arguments)

    async def sleeping(seconds: float) -> None:
        slept.append(seconds)
        await sleep(0)

    monkeypatch.setattr(connection.catalogue, "published", published)
    monkeypatch.setattr(asyncio, "sleep", sleeping)
    weights = asyncio.run(VersionReader(connection, "w").pull(None, 0, subscriber.NOTHING))
    assert weights is not None
    assert slept[0] == subscriber.LOOK_S
    assert sum(slept[:20]) > 15


def test_who_waits_for_a_long_step_looks_for_it_less_and_less(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, looked = [0.0], []

    def sleep(seconds: float) -> None:
        now[0] += seconds

    def pull(**_: object) -> Callable[[], None]:
        return lambda: looked.append(now[0])

    monkeypatch.setattr(subscriber, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    reader = Subscriber(client, "w")
    engine = SimpleNamespace(model=SimpleNamespace(generation=1))
    reader._trained = {"w": SimpleNamespace(_engine=engine, spec=SimpleNamespace(tensors=["w"]), pull_later=pull)}
    with pytest.raises(DeadlineExceeded):
        reader._result(reader._step(None, 0, (1, 5), 30.0))
    assert looked[-1] == 30.0
    assert len(looked) < 60
    assert max(np.diff(looked[:4])) == pytest.approx(subscriber.LOOK_S)


def publish(monkeypatch: pytest.MonkeyPatch, version: int, **values: int) -> None:
    tensors = {name: np.full(9, value) for name, value in values.items()}
    monkeypatch.setitem(VERSIONS, version, packed(tensors, None, NonFinite.REJECT))


def test_a_version_that_was_read_but_not_received_does_not_count(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller is cancelled after the client's thread has finished reading."""
    reader = aio.Subscriber(SimpleNamespace(_client=client), "w")  # type: ignore[arg-type]

    async def cancelled_at_the_end(future: Any) -> None:
        future.result()
        raise asyncio.CancelledError

    async def story() -> None:
        publish(monkeypatch, 3, a=0, b=0, c=0)
        assert (await reader.pull()).changed == ("a", "b", "c")
        for version, values in ((4, {"a": 1, "b": 1, "c": 0}), (5, {"a": 1, "b": 0, "c": 0})):
            publish(monkeypatch, version, **values)
            with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):  # noqa: PT012
                patch.setattr("paramserver.worker.publish.awaited.settled", cancelled_at_the_end)
                await reader.pull()
        weights = await anext(reader.follow(timeout=10))
        assert (weights.version, weights.changed) == (5, ("a",))

    asyncio.run(story())


def test_writing_into_weights_does_not_hide_a_change(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Subscriber(client, "w")
    reader.pull()["w"][:] = 3
    publish(monkeypatch, 3, w=3)
    assert reader.pull().changed == ("w",)
