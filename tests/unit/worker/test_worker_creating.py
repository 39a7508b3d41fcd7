"""From a name to a model with values: functions that take their time, attempts that failed, and who comes after."""

from __future__ import annotations

import threading
from collections import UserDict
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from paramserver.numerics.optimizers import sgd
from paramserver.worker import errors
from paramserver.worker.api.client import Client
from paramserver.worker.api.model import Model
from paramserver.worker.transport.network import Method
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of, gradients, model_of, until


def opened(client: Client, size: int, initial: Any = None, **options: Any) -> Model:
    return client.model("m", {"w": (size,)}, optimizer=sgd(0.5), initial=initial, **options)


def ones(size: int) -> dict[str, np.ndarray]:
    return {"w": np.ones(size, np.float32)}


def fails() -> dict[str, np.ndarray]:
    raise MemoryError("the checkpoint did not fit")


# --- functions that take their time


def test_a_function_that_takes_long_is_called_once_and_holds_nobody_up() -> None:
    cluster = FakeCluster()
    cluster.lease_ms = 100
    calls, may_end = [], threading.Event()

    def slow() -> dict[str, np.ndarray]:
        calls.append(threading.current_thread())
        assert may_end.wait(30)
        return ones(3)

    with client_of(cluster, timeout=30) as client, ThreadPoolExecutor(1) as threads:
        other = model_of(client)
        before = cluster.initial_renewals
        opening = threads.submit(opened, client, 3, slow)
        until(lambda: calls)
        until(lambda: cluster.initial_renewals >= before + 3, 30)
        assert other.push_pull(gradients(0)).result().version == 1, "other models go on meanwhile"
        may_end.set()
        assert opening.result().pull()["w"].tolist() == [1, 1, 1]
        assert len(calls) == 1


def test_values_are_made_once_though_the_lease_was_lost() -> None:
    cluster, calls = FakeCluster(), []

    def stands_still() -> dict[str, np.ndarray]:
        calls.append(1)
        with cluster.lock:
            cluster.models[1].init_epoch += 1  # it ended, and somebody else had it for a moment
        return ones(3)

    with client_of(cluster) as client:
        assert opened(client, 3, stands_still).pull()["w"].tolist() == [1, 1, 1]
        assert calls == [1]


def test_what_ends_a_thread_does_not_end_the_client() -> None:
    def leaves() -> Any:
        raise SystemExit(3)

    with client_of(FakeCluster()) as client:
        with pytest.raises(RuntimeError, match="SystemExit: 3"):
            opened(client, 3, leaves)
        assert opened(client, 3, ones(3)).step == 0


# --- attempts that failed


@pytest.mark.parametrize(
    "wrong",
    [{"w": np.zeros(4, np.float32)}, {"w": np.zeros(3, int)}, {"w": np.zeros(3, "U1")}, {}, {"w": [1.0]}, [1.0]],
    ids=["shape", "dtype", "text", "missing", "list", "no mapping"],
)
def test_what_can_be_judged_is_judged_before_anything_is_created(wrong: Any) -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        with pytest.raises(errors.InvalidArgument, match="initial"):
            opened(client, 3, wrong)
        with pytest.raises(errors.InvalidArgument, match="unknown one"):
            opened(client, 3, ones(3), rank=0, frozen=["x"])
        assert cluster.created == 0
        made = opened(client, 3, ones(3))
        assert opened(client, 3, wrong).spec == made.spec, "of a model that is there they are not looked at"


def test_the_name_of_an_attempt_that_failed_is_free() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        with pytest.raises(MemoryError, match="did not fit"):
            opened(client, 3, fails)
        assert opened(client, 4, ones(4)).pull()["w"].tolist() == [1, 1, 1, 1]
        assert list(cluster.models) == [2], "under an id of its own"
        with pytest.raises(errors.SpecMismatch):
            opened(client, 3, ones(3))


def test_who_is_giving_values_is_not_interrupted() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as one, client_of(cluster) as other:
        with pytest.raises(MemoryError):
            opened(one, 3, fails)
        with pytest.raises(errors.SpecMismatch, match="another is sending its initial values") as raised:
            opened(other, 4, ones(4))
        assert raised.value.found is not None
        assert list(cluster.models) == [1]
        cluster.models[1].init_session = 0  # it has died, and its lease ended
        assert opened(other, 4, ones(4)).spec.parameters == 4


def test_a_rank_that_waits_for_values_is_told_that_the_spec_is_another() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client, client_of(cluster) as other, ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(opened, other, 3)
        until(lambda: cluster.models)
        opened(client, 4, ones(4))
        with pytest.raises(errors.SpecMismatch, match="another spec") as raised:
            waiting.result(20)
        assert raised.value.found is not None
        assert raised.value.found.parameters == 4


def test_late_values_of_the_first_attempt_never_reach_the_second() -> None:
    cluster = FakeCluster()
    began, may_end = threading.Event(), threading.Event()

    def late() -> dict[str, np.ndarray]:
        began.set()
        assert may_end.wait(30)
        return {"w": np.full(3, 7, np.float32)}

    with client_of(cluster) as client, client_of(cluster) as other, ThreadPoolExecutor(1) as threads:
        first = threads.submit(opened, client, 3, late, timeout=30)
        assert began.wait(20)
        with cluster.lock:
            cluster.models[1].init_session = 0  # it stood still for longer than its lease
        opened(other, 4, ones(4))
        may_end.set()
        with pytest.raises(errors.SpecMismatch):
            first.result(20)
        assert opened(other, 4).pull()["w"].tolist() == [1, 1, 1, 1]


def test_two_threads_of_a_client_do_not_take_the_lease_from_each_other() -> None:
    cluster = FakeCluster()
    began, may_end = threading.Event(), threading.Event()

    def slow() -> dict[str, np.ndarray]:
        began.set()
        assert may_end.wait(30)
        return ones(3)

    with client_of(cluster, timeout=30) as client, ThreadPoolExecutor(2) as threads:
        first = threads.submit(opened, client, 3, slow)
        assert began.wait(20)
        second = threads.submit(opened, client, 4, ones(4))
        third = threads.submit(opened, client, 3, ones(3))
        may_end.set()
        assert first.result(20).step == third.result(20).step == 0
        with pytest.raises(errors.SpecMismatch):
            second.result(20)
        claims = [method for _, method in cluster.calls if method is Method.CLAIM_INITIALIZATION]
        assert len(claims) == 1


# --- callbacks


def test_a_callback_that_takes_long_holds_up_nothing_but_the_next_one() -> None:
    cluster, may_end, called = FakeCluster(), threading.Event(), []
    with client_of(cluster) as client:
        model = model_of(client)
        with cluster.lock:  # were the step done already, the callback would hold up this thread
            first = model.push_pull(gradients(0))
            first.add_done_callback(lambda _: may_end.wait(30))
        first.result()
        second = model.push_pull(gradients(1))
        second.add_done_callback(lambda _: called.append(1))
        assert second.result(20).version == 2
        may_end.set()
        until(lambda: called)


@pytest.mark.parametrize("trainable", [False, True])
def test_a_tensor_on_the_meta_device_is_told_that_it_has_no_values(trainable: bool) -> None:
    class Meta:
        shape, is_meta, requires_grad = (3,), True, trainable

        def __dlpack__(self, **_: Any) -> Any:
            raise BufferError("Cannot pack tensors on meta")

        def __dlpack_device__(self) -> Any:
            raise ValueError("Unknown device type meta for Dlpack")

    with client_of(FakeCluster()) as client, pytest.raises(errors.InvalidArgument, match="meta device has no values"):
        opened(client, 3, {"w": Meta()})


def test_values_that_come_from_files_are_read_once() -> None:
    reads = []

    class Files(UserDict[str, np.ndarray]):
        def __getitem__(self, name: str) -> np.ndarray:
            reads.append(name)
            return super().__getitem__(name)

    with client_of(FakeCluster()) as client:
        opened(client, 4, Files(ones(4)))
    assert reads == ["w"]
