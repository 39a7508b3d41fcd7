"""Tests how a subscriber pulls and follows complete versions, using mock servers (P1 whole-versions)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, ClassVar

import numpy as np
import pytest

from paramserver import aio
from paramserver.errors import DeadlineExceeded, NotFound, ProtocolError, Unavailable
from paramserver.model.spec import Mode, NonFinite
from paramserver.model.versions import PARTS
from paramserver.numerics.types import BLOCK_BYTES_MAX, Flat
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.publish import subscriber, version_reader
from paramserver.worker.publish.contents import NamedTensors, packed
from paramserver.worker.publish.staging import weights_spec
from paramserver.worker.publish.subscriber import Subscriber, Weights
from paramserver.worker.publish.version_reader import VersionReader
from paramserver.worker.transport.retry import TIMEOUT_S_MAX
from tests.unit.worker.publish.whole_delta import delta_of

VERSIONS = {version: packed({"w": np.full(9, version)}, None, NonFinite.REJECT) for version in (1, 2)}


class Servers:
    """A mock catalogue that lists each entry of VERSIONS as a full version."""

    def __init__(self) -> None:
        self.asked = 0

    async def published(self, *_: object) -> Any:
        self.asked += 1
        kept = tuple(
            PublishedVersion(1, version, built.named, built.layout, version, built.size, 0, 0)
            for version, built in VERSIONS.items()
        )
        return SimpleNamespace(spec=SimpleNamespace(mode=Mode.PUBLISHED), model=9, published=kept, newest=())

    async def describe(self, name: str) -> Any:
        raise NotFound(f"no fragment {name!r}")

    async def hold(self, number: int) -> Any:
        return SimpleNamespace(spec=weights_spec("w", VERSIONS[number].flat.size, BLOCK_BYTES_MAX), number=number)

    async def check_exists(self, _: object) -> None:
        raise AssertionError("the existence check must not be needed")


class Puller:
    problems: ClassVar[dict[int, str]] = {}
    takes_s = 0.0

    def __init__(self, *, model: Callable[[], Any], **_: object) -> None:
        self._number = model().number

    async def pull(self, _: object, flat: Flat) -> None:
        await asyncio.sleep(self.takes_s)
        flat[:] = VERSIONS[self._number].flat


async def fake_to_thread(function: Callable[[], Any]) -> Any:
    """Call the function and then yield to other tasks, as if it had run on a thread."""
    result = function()
    await asyncio.sleep(0)
    return result


@pytest.fixture
def connection(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(version_reader, "Puller", Puller)
    built = SimpleNamespace(
        network=None, cluster=None, routes=None, replicas=None, catalogue=Servers(), aside=fake_to_thread
    )
    monkeypatch.setattr(subscriber, "connection_of", lambda _: built)
    return built


@pytest.fixture
def client() -> Iterator[Any]:
    calls = Calls(30)
    yield SimpleNamespace(_calls=calls)
    calls.thread.stop()


def test_concurrent_pulls_each_get_their_own_version(connection: Any) -> None:
    """One reader pulls different versions concurrently. Each result has the requested version number and that
    version's weights.
    """

    async def both() -> list[Weights | None]:
        reader = VersionReader(connection, "w")
        return await asyncio.gather(*(reader.pull(version, 0, version_reader.NOTHING) for version in VERSIONS))

    for version, weights in zip(VERSIONS, asyncio.run(both()), strict=True):
        assert weights is not None
        assert (weights.version, set(weights["w"])) == (version, {version})


@pytest.mark.usefixtures("client_time")
def test_follow_finishes_a_download_that_exceeds_the_call_timeout(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The download takes three times the client's timeout. `follow` returns the version without starting over."""
    monkeypatch.setattr(Puller, "takes_s", 3 * client._calls.timeout_s)
    assert next(Subscriber(client, "w").follow()).version == 2
    assert connection.catalogue.asked == 1


def test_negative_min_version_accepts_any_version(connection: Any, client: Any) -> None:
    """Code such as `min_version=step - 4` must work in the first steps."""
    assert Subscriber(client, "w").pull(min_version=-4).version == 2


def test_follow_starts_with_the_newest_version_unless_just_pulled(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After `pull` returns the newest version, `follow` waits for a later one. After pulling an older version, it
    yields the newest again.
    """
    assert next(Subscriber(client, "w").follow(timeout=30)).version == 2
    reader = Subscriber(client, "w")
    assert reader.pull().version == 2
    with pytest.raises(DeadlineExceeded):
        next(reader.follow(timeout=0.1))
    monkeypatch.setitem(VERSIONS, 3, packed({"w": np.full(9, 3)}, None, NonFinite.REJECT))
    assert next(reader.follow(timeout=30)).version == 3
    assert reader.pull(version=1).version == 1
    assert next(reader.follow(timeout=30)).version == 3


def test_pull_accepts_the_maximum_timeout(connection: Any, client: Any) -> None:
    assert Subscriber(client, "w").pull(timeout=TIMEOUT_S_MAX).version == 2


def test_version_whose_part_failed_to_download_is_delivered_later(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pull of version 3 fails while reading a part. `follow` still yields version 3 afterwards."""
    monkeypatch.setitem(VERSIONS, 3, packed({PARTS: np.zeros((1, 16), np.uint8)}, None, NonFinite.REJECT))
    reader = Subscriber(client, "w")
    part = VERSIONS[2]

    async def exactly(*_: object) -> Weights:
        return Weights(NamedTensors(part.raw), 3, 1, part.named.hex(), ())

    async def broken(*_: object) -> Weights:
        raise Unavailable("a part")

    monkeypatch.setattr(VersionReader, "exactly", broken)
    with pytest.raises(Unavailable):
        reader.pull()
    monkeypatch.setattr(VersionReader, "exactly", exactly)
    assert next(reader.follow(timeout=10)).version == 3


def test_delta_with_a_wrong_digest_fails_the_pull(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pull raises ProtocolError instead of retrying, because a retry would read the same delta."""
    delta = delta_of(VERSIONS[1].flat, VERSIONS[1].flat)
    assert delta is not None
    monkeypatch.setitem(VERSIONS, 3, replace(VERSIONS[2], flat=delta[0], size=delta[1]))
    full, other = (
        PublishedVersion(1, version, VERSIONS[version].named, b"", version, VERSIONS[version].size, 0, 0)
        for version in (1, 2)
    )
    kept = (full, replace(other, weights=0, delta=3, delta_size=delta[1]))

    async def published(*_: object) -> Any:
        return SimpleNamespace(spec=SimpleNamespace(mode=Mode.PUBLISHED), model=9, published=kept, newest=())

    monkeypatch.setattr(connection.catalogue, "published", published)
    with pytest.raises(ProtocolError, match="the deltas of version 2 of 'w' do not match its digest"):
        Subscriber(client, "w").pull()


def test_polling_for_a_missing_model_backs_off(connection: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The model is missing for 20 polls. The interval starts at LOOK_S and grows, so the polls span over 15 s."""
    slept: list[float] = []
    original_published, sleep = connection.catalogue.published, asyncio.sleep

    async def published(*arguments: object) -> Any:
        if len(slept) < 20:
            raise NotFound("no model 'w'")
        return await original_published(*arguments)

    async def sleeping(seconds: float) -> None:
        slept.append(seconds)
        await sleep(0)

    monkeypatch.setattr(connection.catalogue, "published", published)
    monkeypatch.setattr(asyncio, "sleep", sleeping)
    weights = asyncio.run(VersionReader(connection, "w").pull(None, 0, version_reader.NOTHING))
    assert weights is not None
    assert slept[0] == version_reader.LOOK_S
    assert sum(slept[:20]) > 15


def test_polling_for_a_slow_training_step_backs_off(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No new step arrives for 30 s. The subscriber polls fewer than 60 times, the last time at the deadline."""
    now, poll_times = [0.0], []

    def sleep(seconds: float) -> None:
        now[0] += seconds

    def pull(**_: object) -> Callable[[], None]:
        return lambda: poll_times.append(now[0])

    monkeypatch.setattr(subscriber, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    reader = Subscriber(client, "w")
    opened = SimpleNamespace(model=SimpleNamespace(generation=1))
    handle, spec = SimpleNamespace(following=SimpleNamespace(reader=opened)), SimpleNamespace(tensors=["w"], tables=())
    reader._trained = {"w": SimpleNamespace(_reader=opened, _handle=handle, spec=spec, pull_later=pull)}
    with pytest.raises(DeadlineExceeded):
        reader._result(reader._step(None, 0, (1, 5), 30.0))
    assert poll_times[-1] == 30.0
    assert len(poll_times) < 60
    assert max(np.diff(poll_times[:4])) == pytest.approx(version_reader.LOOK_S)


def publish(monkeypatch: pytest.MonkeyPatch, version: int, **values: int) -> None:
    tensors = {name: np.full(9, value) for name, value in values.items()}
    monkeypatch.setitem(VERSIONS, version, packed(tensors, None, NonFinite.REJECT))


def test_cancelled_pull_does_not_count_as_delivered(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pulls of versions 4 and 5 are cancelled after their downloads finish. `follow` yields version 5 with the
    changes since version 3.
    """
    reader = aio.Subscriber(SimpleNamespace(_client=client), "w")  # type: ignore[arg-type]

    async def cancelled_at_the_end(future: Any) -> None:
        future.result()
        raise asyncio.CancelledError

    async def scenario() -> None:
        publish(monkeypatch, 3, a=0, b=0, c=0)
        assert (await reader.pull()).changed == ("a", "b", "c")
        for version, values in ((4, {"a": 1, "b": 1, "c": 0}), (5, {"a": 1, "b": 0, "c": 0})):
            publish(monkeypatch, version, **values)
            with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):  # noqa: PT012
                patch.setattr("paramserver.worker.publish.awaited.settled", cancelled_at_the_end)
                await reader.pull()
        weights = await anext(reader.follow(timeout=10))
        assert (weights.version, weights.changed) == (5, ("a",))

    asyncio.run(scenario())


def test_writing_into_weights_does_not_hide_a_change(
    connection: Any, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller overwrites its tensor with the next version's values. That version still lists the tensor as
    changed.
    """
    reader = Subscriber(client, "w")
    reader.pull()["w"][:] = 3
    publish(monkeypatch, 3, w=3)
    assert reader.pull().changed == ("w",)
