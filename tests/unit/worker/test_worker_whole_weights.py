"""What reaches arrays of the caller's is of one version, or they were not touched."""

from __future__ import annotations

import _thread
import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver.numerics.optimizers import sgd
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.worker import errors
from paramserver.worker.api.client import Client, connect
from paramserver.worker.api.model import Model
from paramserver.worker.pull import destination
from paramserver.worker.types.tensors import Tensors
from tests.unit.worker.fake import FakeCluster, FakeNetwork
from tests.unit.worker.helpers import SHAPES, client_of, gradients, model_of, until


class Stuck(FakeNetwork):
    """While `stuck` is set one block comes, which sets `began`, and then nothing more."""

    stuck = False
    began = threading.Event()

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame, None]:
        async for frame in super().pull(address, request, timeout_s):
            if Stuck.stuck and Stuck.began.is_set():
                await asyncio.Event().wait()
            yield frame
            if Stuck.stuck:
                Stuck.began.set()


@pytest.fixture(params=["on the loop", "on a thread"])
def client(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    if request.param == "on a thread":
        monkeypatch.setattr("paramserver.worker.api.model_pull.BRIEF_ELEMENTS", 0)
    monkeypatch.setattr(Stuck, "stuck", False)
    monkeypatch.setattr(Stuck, "began", threading.Event())
    cluster = FakeCluster()
    network: Any = partial(Stuck, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=20.0) as made:
        yield made


def own_arrays(dtype: Any = np.float32) -> dict[str, np.ndarray]:
    return {name: np.full(shape, -7, dtype) for name, shape in SHAPES.items()}


def bits(arrays: Any) -> dict[str, bytes]:
    return {name: array.tobytes() for name, array in arrays.items()}


@pytest.mark.parametrize("kind", ["Tensors", "arrays"])
@pytest.mark.parametrize("want", [{}, {"min_version": 0}, {"version": 1}], ids=["newest", "min_version", "version"])
@pytest.mark.usefixtures("client_time")
def test_a_pull_that_ran_out_of_time_has_touched_nothing(client: Client, kind: str, want: dict[str, int]) -> None:
    model = model_of(client)
    out: Any = model.pull() if kind == "Tensors" else own_arrays()
    before = bits(out)
    model.push(gradients(0)).result()
    Stuck.stuck = True
    with pytest.raises(errors.DeadlineExceeded):
        model.pull(out=out, timeout=0.3, **want)
    assert Stuck.began.is_set(), "some of it had come"
    assert bits(out) == before
    if isinstance(out, Tensors):
        assert (out.version, set(out.versions)) == (0, {0})
    Stuck.stuck = False
    found = model.pull(out=out, **want)
    assert found.version == 1
    assert bits(out) == bits(found) != before


@pytest.mark.usefixtures("interruptible")
def test_ctrl_c_in_a_pull_has_touched_nothing(client: Client) -> None:
    model = model_of(client)
    weights = model.pull()
    before = bits(weights)
    model.push(gradients(0)).result()
    Stuck.stuck = True
    interrupting = threading.Thread(target=lambda: (Stuck.began.wait(20), _thread.interrupt_main()))
    interrupting.start()
    with pytest.raises(KeyboardInterrupt):
        model.pull(out=weights)
    interrupting.join()
    assert bits(weights) == before
    assert weights.version == 0


@pytest.mark.usefixtures("interruptible")
def test_ctrl_c_while_it_is_copied_waits_for_the_rest(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.worker.api.model_pull.BRIEF_ELEMENTS", 0)
    floats, copying = destination.floats, threading.Event()

    def slowly(values: Any, out: Any) -> Any:
        if not copying.is_set():
            copying.set()
            _thread.interrupt_main()
            threading.Event().wait(0.7)  # longer than the main thread takes to notice
        return floats(values, out)

    model = model_of(client)
    weights = model.pull()
    model.push(gradients(0)).result()
    expected = bits(model.pull())
    monkeypatch.setattr(destination, "floats", slowly)
    with pytest.raises(KeyboardInterrupt):
        model.pull(out=weights)
    assert bits(weights) == expected
    assert weights.version == 1


@pytest.mark.parametrize("kind", ["Tensors", "arrays"])
@pytest.mark.usefixtures("client_time")
def test_a_step_that_ran_out_of_time_has_touched_nothing(kind: str) -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        out: Any = model.pull() if kind == "Tensors" else own_arrays(np.float64)
        before = bits(out)
        cluster.swallow_replies = 1
        with pytest.raises(errors.DeadlineExceeded):
            model.push_pull(gradients(0), out=out, timeout=0.4).result()
        assert len(cluster.applied) == 5, "the other blocks were answered"
        assert bits(out) == before
        for group in (1, 2, 3):
            cluster.elect(group, 1 + group % 3)  # whose streams answer again
        after = model.wait()
        assert after.version == 1
        assert bits(out) != before
        for name in SHAPES:
            assert np.array_equal(out[name], after[name])


@pytest.mark.usefixtures("client_time")
def test_a_deadline_leaves_no_one_who_writes_later() -> None:
    """What comes when nobody waits is kept, and copied for who waits next."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        out = model.pull()
        before = bits(out)
        cluster.hold = True
        with pytest.raises(errors.DeadlineExceeded):
            model.push_pull(gradients(0), out=out, timeout=0.2).result()
        with cluster.lock:
            cluster.hold = False
            number, fake = next(iter(cluster.models.items()))
            for block, contributions in list(fake.sums.items()):
                cluster.apply(fake, block, contributions)
                stream = next(
                    one for one in cluster.streams if one.hello and one.hello.group == fake.group_of(block) and number
                )
                cluster._answer(stream, fake, contributions[0], BlockStatus.APPLIED)
            fake.sums.clear()
        until(lambda: model.step == 1)
        assert bits(out) == before
        assert model.wait() is out
        assert out.version == 1
        assert bits(out) != before


def test_a_step_by_pieces_fills_its_out_at_the_end() -> None:
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        out = model.pull()
        expected = {name: out[name] - np.float32(0.5) for name in SHAPES}
        step = model.begin(out=out)
        for name, gradient in gradients(0).items():
            step.put(name, gradient)
        assert step.finish().result() is out
        assert all(np.array_equal(out[name], expected[name]) for name in SHAPES)


class Ahead(FakeNetwork):
    """Training goes on between one piece of a pull and the next."""

    train: Callable[[], None] | None = None

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame, None]:
        async for frame in super().pull(address, request, timeout_s):
            yield frame
        if Ahead.train is not None:
            Ahead.train()


@pytest.mark.parametrize("steps", [3, 1000])
def test_blocks_that_were_left_behind_are_read_again(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pull ends, too, where steps never do: then its label says how far apart they are."""
    cluster = FakeCluster()
    network: Any = partial(Ahead, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=20.0) as client:
        model: Model = client.model("demo", SHAPES, optimizer=sgd(0.5), initial=own_arrays(), block_bytes=4096)
        left = [steps]

        def train() -> None:
            with cluster.lock:
                fake = next(iter(cluster.models.values()))
                for _ in range(2):
                    if left[0]:
                        left[0] -= 1
                        for block in fake.versions:
                            cluster.apply(fake, block, {})

        monkeypatch.setattr(Ahead, "train", staticmethod(train))
        found = model.pull(min_version=0)
        assert found.version == min(found.versions)
        if not left[0]:
            assert max(found.versions) - min(found.versions) <= 1


def test_numpy_that_raises_at_every_rounding_tears_nothing(client: Client) -> None:
    tiny = {name: np.full(shape, 1e-30, np.float32) for name, shape in SHAPES.items()}
    model, out = client.model("tiny", SHAPES, optimizer=sgd(0.5), initial=tiny), own_arrays(np.float16)
    with np.errstate(all="raise"):
        model.pull(out=out)
    assert not any(array.any() for array in out.values())
