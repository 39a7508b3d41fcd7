"""Tests that the caller's output arrays are either updated completely or left untouched."""

from __future__ import annotations

import _thread
import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver import errors
from paramserver.numerics.optimizers import sgd
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.api.model.model import Model
from paramserver.worker.concurrency import jobs
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.pull import destination
from paramserver.worker.types.tensors import Tensors
from tests.unit.worker.fake import FakeCluster, FakeNetwork
from tests.unit.worker.helpers import SHAPES, client_of, gradients, model_of, until


class Stuck(FakeNetwork):
    """While `stuck` is true, delivers one block, sets `began` and then hangs."""

    stuck = False
    began = threading.Event()

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        async for frame in super().pull(address, request, timeout_s):
            if Stuck.stuck and Stuck.began.is_set():
                await asyncio.Event().wait()
            yield frame
            if Stuck.stuck:
                Stuck.began.set()


@pytest.fixture(params=["on the loop", "on a thread"])
def client(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    if request.param == "on a thread":
        monkeypatch.setattr("paramserver.worker.api.model.pull.BRIEF_ELEMENTS", 0)
    monkeypatch.setattr(Stuck, "stuck", False)
    monkeypatch.setattr(Stuck, "began", threading.Event())
    cluster = FakeCluster()
    network: Any = partial(Stuck, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=20.0) as connected:
        yield connected


def own_arrays(dtype: Any = np.float32) -> dict[str, np.ndarray]:
    return {name: np.full(shape, -7, dtype) for name, shape in SHAPES.items()}


def bits(arrays: Any) -> dict[str, bytes]:
    return {name: array.tobytes() for name, array in arrays.items()}


@pytest.mark.parametrize("kind", ["Tensors", "arrays"])
@pytest.mark.parametrize("want", [{}, {"min_version": 0}, {"version": 1}], ids=["newest", "min_version", "version"])
@pytest.mark.usefixtures("client_time")
def test_timed_out_pull_leaves_out_untouched(client: Client, kind: str, want: dict[str, int]) -> None:
    """The pull hangs after its first block. `out` keeps its old values, and a later pull fills it."""
    model = model_of(client)
    out: Any = model.pull() if kind == "Tensors" else own_arrays()
    before = bits(out)
    model.push(gradients(0)).result()
    Stuck.stuck = True
    with pytest.raises(errors.DeadlineExceeded):
        model.pull(out=out, timeout=0.3, **want)
    assert Stuck.began.is_set(), "one block must have arrived"
    assert bits(out) == before
    if isinstance(out, Tensors):
        assert (out.version, set(out.versions)) == (0, {0})
    Stuck.stuck = False
    weights = model.pull(out=out, **want)
    assert weights.version == 1
    assert bits(out) == bits(weights) != before


@pytest.mark.usefixtures("interruptible")
def test_ctrl_c_during_a_download_leaves_out_untouched(client: Client) -> None:
    """Ctrl-C arrives after the first block of version 1. `out` still holds version 0."""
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
def test_ctrl_c_during_the_final_copy_waits_for_it_to_finish(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C arrives while weights are copied into `out`. KeyboardInterrupt is raised only after `out` holds the
    complete new version.
    """
    monkeypatch.setattr("paramserver.worker.api.model.pull.BRIEF_ELEMENTS", 0)
    floats, copying = destination.floats, threading.Event()
    block, waiting = jobs.Job.block, threading.Event()

    def await_outcome(*args: Any) -> Any:
        waiting.set()
        return block(*args)

    def slowly(values: Any, out: Any) -> Any:
        if not copying.is_set():
            copying.set()
            assert waiting.wait(60)  # On a busy machine, the copy can begin before the caller waits for it.
            _thread.interrupt_main()
            threading.Event().wait(0.7)  # longer than the main thread takes to notice
        return floats(values, out)

    model = model_of(client)
    weights = model.pull()
    model.push(gradients(0)).result()
    expected = bits(model.pull())
    monkeypatch.setattr(destination, "floats", slowly)
    monkeypatch.setattr(jobs.Job, "block", await_outcome)
    with pytest.raises(KeyboardInterrupt):
        model.pull(out=weights)
    assert bits(weights) == expected
    assert weights.version == 1


def test_ctrl_c_during_the_submission_stops_the_call(monkeypatch):
    """The caller never receives the task, so nothing else could keep the call from writing to its buffers."""
    thread = LoopThread("interrupted")
    call_soon, began, ended = thread.call_soon, threading.Event(), threading.Event()

    async def call():
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            ended.set()

    def interrupted(function):
        monkeypatch.undo()
        call_soon(function)
        assert began.wait(60)
        raise KeyboardInterrupt

    monkeypatch.setattr(thread, "call_soon", interrupted)
    try:
        with pytest.raises(KeyboardInterrupt):
            thread.submit(call())
        assert ended.is_set()
    finally:
        thread.stop()


@pytest.mark.parametrize("kind", ["Tensors", "arrays"])
@pytest.mark.usefixtures("client_time")
def test_timed_out_step_leaves_out_untouched(kind: str) -> None:
    """One block's response is lost. `out` keeps its old values until `wait` completes the step."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        out: Any = model.pull() if kind == "Tensors" else own_arrays(np.float64)
        before = bits(out)
        cluster.swallow_replies = 1
        with pytest.raises(errors.DeadlineExceeded):
            model.push_pull(gradients(0), out=out, timeout=0.4).result()
        assert len(cluster.applied) == 5, "all blocks must have been applied"
        assert bits(out) == before
        for group in (1, 2, 3):
            cluster.elect(group, 1 + group % 3)  # The new leaders respond to the resent block.
        after = model.wait()
        assert after.version == 1
        assert bits(out) != before
        for name in SHAPES:
            assert np.array_equal(out[name], after[name])


@pytest.mark.usefixtures("client_time")
def test_responses_after_a_timeout_do_not_modify_out() -> None:
    """The responses arrive after the call has timed out. They are buffered and copied into `out` only by `wait`."""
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
                    candidate
                    for candidate in cluster.streams
                    if candidate.hello and candidate.hello.group == fake.group_of(block) and number
                )
                cluster._answer(stream, fake, contributions[0], BlockStatus.APPLIED)
            fake.sums.clear()
        until(lambda: model.step == 1)
        assert bits(out) == before
        assert model.wait() is out
        assert out.version == 1
        assert bits(out) != before


def test_streamed_step_fills_out_when_it_finishes() -> None:
    """A step begins with `out=` and receives its gradients one tensor at a time. It returns that same object with
    the updated weights.
    """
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
    """Advances training between the pieces of a pull."""

    train: Callable[[], None] | None = None

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        async for frame in super().pull(address, request, timeout_s):
            yield frame
        if Ahead.train is not None:
            Ahead.train()


@pytest.mark.parametrize("steps", [3, 1000])
def test_pull_rereads_blocks_that_training_has_overtaken(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """If training stops, the blocks end up at most one version apart. If it continues, the pull still returns and
    reports its lowest version.
    """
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
        weights = model.pull(min_version=0)
        assert weights.version == min(weights.versions)
        if not left[0]:
            assert max(weights.versions) - min(weights.versions) <= 1


def test_strict_numpy_error_state_does_not_interrupt_the_copy(client: Client) -> None:
    """Weights underflow in float16 under `np.errstate(all="raise")`. The pull still fills every output array."""
    tiny = {name: np.full(shape, 1e-30, np.float32) for name, shape in SHAPES.items()}
    model, out = client.model("tiny", SHAPES, optimizer=sgd(0.5), initial=tiny), own_arrays(np.float16)
    with np.errstate(all="raise"):
        model.pull(out=out)
    assert not any(array.any() for array in out.values())
