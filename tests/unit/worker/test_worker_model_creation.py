"""Tests model creation with slow, failing and concurrent initializers."""

from __future__ import annotations

import threading
from collections import UserDict
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from paramserver import errors
from paramserver.numerics.optimizers import sgd
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model
from paramserver.worker.push import initial_values
from paramserver.worker.transport.network import Method
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of, gradients, model_of, until


def open_model(client: Client, size: int, initial: Any = None, **options: Any) -> Model:
    return client.model("m", {"w": (size,)}, optimizer=sgd(0.5), initial=initial, **options)


def ones(size: int) -> dict[str, np.ndarray]:
    return {"w": np.ones(size, np.float32)}


def fails() -> dict[str, np.ndarray]:
    raise MemoryError("the checkpoint did not fit")


# --- slow initializers


def test_slow_initializer_runs_once_and_blocks_no_other_model() -> None:
    """While the initializer blocks, the client renews its lease and trains another model."""
    cluster = FakeCluster()
    cluster.lease_ms = 100
    calls, release = [], threading.Event()

    def slow() -> dict[str, np.ndarray]:
        calls.append(threading.current_thread())
        assert release.wait(30)
        return ones(3)

    with client_of(cluster, timeout=30) as client, ThreadPoolExecutor(1) as threads:
        other = model_of(client)
        before = cluster.initial_renewals
        opening = threads.submit(open_model, client, 3, slow)
        until(lambda: calls)
        until(lambda: cluster.initial_renewals >= before + 3, 30)
        assert other.push_pull(gradients(0)).result().version == 1, "other models must keep training"
        release.set()
        assert opening.result().pull()["w"].tolist() == [1, 1, 1]
        assert len(calls) == 1


def test_initializer_runs_once_even_if_the_lease_is_lost() -> None:
    """The lease epoch changes while the initializer runs. The client uploads the values without computing them
    again.
    """
    cluster, calls = FakeCluster(), []

    def loses_lease() -> dict[str, np.ndarray]:
        calls.append(1)
        with cluster.lock:
            cluster.models[1].init_epoch += 1  # The lease expired, and another client held it briefly.
        return ones(3)

    with client_of(cluster) as client:
        assert open_model(client, 3, loses_lease).pull()["w"].tolist() == [1, 1, 1]
        assert calls == [1]


def test_system_exit_in_an_initializer_leaves_the_client_usable() -> None:
    """An initializer raises SystemExit, which reaches the caller as RuntimeError. The same client can then create
    the model.
    """

    def leaves() -> Any:
        raise SystemExit(3)

    with client_of(FakeCluster()) as client:
        with pytest.raises(RuntimeError, match="SystemExit: 3"):
            open_model(client, 3, leaves)
        assert open_model(client, 3, ones(3)).step == 0


# --- failed attempts


@pytest.mark.parametrize(
    "wrong",
    [{"w": np.zeros(4, np.float32)}, {"w": np.zeros(3, int)}, {"w": np.zeros(3, "U1")}, {}, {"w": [1.0]}],
    ids=["shape", "dtype", "text", "missing", "list"],
)
def test_invalid_initial_values_are_rejected_before_creation(wrong: Any) -> None:
    """Invalid values or frozen names create no model. Once the model exists, the initial values are ignored."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        with pytest.raises(errors.InvalidArgument, match="initial"):
            open_model(client, 3, wrong)
        with pytest.raises(errors.InvalidArgument, match="unknown one"):
            open_model(client, 3, ones(3), rank=0, frozen=["x"])
        assert cluster.created == 0
        created = open_model(client, 3, ones(3))
        assert open_model(client, 3, wrong).spec == created.spec, "an existing model ignores initial values"


def test_name_can_be_reused_after_a_failed_initialization() -> None:
    """The first initializer raises. A second attempt with another shape replaces the model under a new ID."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        with pytest.raises(MemoryError, match="did not fit"):
            open_model(client, 3, fails)
        assert open_model(client, 4, ones(4)).pull()["w"].tolist() == [1, 1, 1, 1]
        assert list(cluster.models) == [2], "the replacement has a new ID"
        with pytest.raises(errors.SpecMismatch):
            open_model(client, 3, ones(3))


def test_model_is_not_replaced_while_its_initialization_lease_is_held() -> None:
    """A client with a different spec gets SpecMismatch until the first client's lease expires."""
    cluster = FakeCluster()
    with client_of(cluster) as one, client_of(cluster) as other:
        with pytest.raises(MemoryError):
            open_model(one, 3, fails)
        with pytest.raises(errors.SpecMismatch, match="another is sending its initial values") as raised:
            open_model(other, 4, ones(4))
        assert raised.value.found is not None
        assert list(cluster.models) == [1]
        cluster.models[1].init_session = 0  # The first client died, and its lease expired.
        assert open_model(other, 4, ones(4)).spec.parameters == 4


def test_waiting_client_gets_spec_mismatch_when_the_model_is_replaced() -> None:
    """One client waits for the values of a 3-element model. Another creates it with 4 elements, so the wait fails."""
    cluster = FakeCluster()
    with client_of(cluster) as client, client_of(cluster) as other, ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(open_model, other, 3)
        until(lambda: cluster.models)
        open_model(client, 4, ones(4))
        with pytest.raises(errors.SpecMismatch, match="another spec") as raised:
            waiting.result(20)
        assert raised.value.found is not None
        assert raised.value.found.parameters == 4


@pytest.mark.parametrize("replaced", [True, False])
def test_waiting_client_tells_a_replacement_from_a_deletion(replaced: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The waiting client looks for the model after its deletion, and before any replacement exists."""
    monkeypatch.setattr(initial_values, "REPLACEMENT_S", 60 if replaced else 0.05)
    cluster = FakeCluster()
    with client_of(cluster) as client, client_of(cluster, timeout=60) as other, ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(open_model, other, 3)
        until(lambda: any(method is Method.DESCRIBE_MODEL for _, method in cluster.calls))
        with cluster.lock:
            cluster.models.clear()
            cluster.calls.clear()
        until(lambda: waiting.done() or sum(method is Method.DESCRIBE_MODEL for _, method in cluster.calls) > 1)
        if replaced:
            open_model(client, 4, ones(4))
        with pytest.raises(errors.SpecMismatch if replaced else errors.NotFound):
            waiting.result(60)


def test_late_initial_values_do_not_overwrite_a_replacement_model() -> None:
    """A slow initializer loses its lease, and another client recreates the model. The first client gets
    SpecMismatch.
    """
    cluster = FakeCluster()
    began, release = threading.Event(), threading.Event()

    def late() -> dict[str, np.ndarray]:
        began.set()
        assert release.wait(30)
        return {"w": np.full(3, 7, np.float32)}

    with client_of(cluster) as client, client_of(cluster) as other, ThreadPoolExecutor(1) as threads:
        first = threads.submit(open_model, client, 3, late, timeout=30)
        assert began.wait(20)
        with cluster.lock:
            cluster.models[1].init_session = 0  # The first client stalled until its lease expired.
        open_model(other, 4, ones(4))
        release.set()
        with pytest.raises(errors.SpecMismatch):
            first.result(20)
        assert open_model(other, 4).pull()["w"].tolist() == [1, 1, 1, 1]


def test_threads_of_one_client_claim_initialization_only_once() -> None:
    """Three calls open one name from two threads. Those with the first spec succeed, and the other gets
    SpecMismatch.
    """
    cluster = FakeCluster()
    began, release = threading.Event(), threading.Event()

    def slow() -> dict[str, np.ndarray]:
        began.set()
        assert release.wait(30)
        return ones(3)

    with client_of(cluster, timeout=30) as client, ThreadPoolExecutor(2) as threads:
        first = threads.submit(open_model, client, 3, slow)
        assert began.wait(20)
        second = threads.submit(open_model, client, 4, ones(4))
        third = threads.submit(open_model, client, 3, ones(3))
        release.set()
        assert first.result(20).step == third.result(20).step == 0
        with pytest.raises(errors.SpecMismatch):
            second.result(20)
        claims = [method for _, method in cluster.calls if method is Method.CLAIM_INITIALIZATION]
        assert len(claims) == 1


# --- callbacks


def test_slow_callback_does_not_block_the_next_step() -> None:
    """The first step's callback blocks. The second step completes anyway, and its callback eventually runs."""
    cluster, release, called = FakeCluster(), threading.Event(), []
    with client_of(cluster) as client:
        model = model_of(client)
        with cluster.lock:  # If the step finished first, the callback would block this thread.
            first = model.push_pull(gradients(0))
            first.add_done_callback(lambda _: release.wait(30))
        first.result()
        second = model.push_pull(gradients(1))
        second.add_done_callback(lambda _: called.append(1))
        assert second.result(20).version == 2
        release.set()
        until(lambda: called)


@pytest.mark.parametrize("trainable", [False, True])
def test_meta_tensor_is_rejected_as_an_initial_value(trainable: bool) -> None:
    """A mock tensor on PyTorch's meta device raises an error that explains that it has no values."""

    class Meta:
        shape, is_meta, requires_grad = (3,), True, trainable

        def __dlpack__(self, **_: Any) -> Any:
            raise BufferError("Cannot pack tensors on meta")

        def __dlpack_device__(self) -> Any:
            raise ValueError("Unknown device type meta for Dlpack")

    with client_of(FakeCluster()) as client, pytest.raises(errors.InvalidArgument, match="meta device has no values"):
        open_model(client, 3, {"w": Meta()})


def test_lazily_loaded_initial_values_are_read_once() -> None:
    """The initial values come from a mapping that counts accesses. Validation and upload share one read."""
    reads = []

    class Files(UserDict[str, np.ndarray]):
        def __getitem__(self, name: str) -> np.ndarray:
            reads.append(name)
            return super().__getitem__(name)

    with client_of(FakeCluster()) as client:
        open_model(client, 4, Files(ones(4)))
    assert reads == ["w"]
