"""Tests that client calls raise Forked in a child process, because gRPC does not survive a fork."""

from __future__ import annotations

import inspect
import json
import os
from collections.abc import Callable
from typing import Any

import pytest

import paramserver
from paramserver import errors
from paramserver.processes.ports import ReservedPorts
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.handover import Handover
from paramserver.worker.api.model.model import Model
from paramserver.worker.concurrency.futures import Future
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of, gradients, model_of

ALLOWED_IN_CHILD = {"close"}
"""Methods that do nothing in a child, because the resources belong to the parent."""


def in_child(calls: dict[str, Callable[[], Any]]) -> dict[str, str]:
    """Run each call in a forked child, and return its result or exception as text, by name."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            outcomes = {}
            for name, call in calls.items():
                try:
                    outcomes[name] = f"returned {call()!r}"
                except BaseException as error:
                    outcomes[name] = f"{type(error).__name__}: {error}"
            os.write(writing, json.dumps(outcomes).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        data = pipe.read()
    os.waitpid(child, 0)
    return dict(json.loads(data))


def public(kind: type) -> set[str]:
    return {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}


def test_every_call_in_a_forked_child_raises_forked() -> None:
    """Every public method except `close` raises in the child. The parent can still finish its open step."""
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        future = model.push_pull(gradients(0))
        future.result()
        opened = model.begin()
        calls: dict[str, Callable[[], Any]] = {
            "Client.model": lambda: model_of(client),
            "Client.leaders": client.leaders,
            "Client.unreachable": client.unreachable,
            "Client.models": client.models,
            "Client.describe": lambda: client.describe("m"),
            "Client.fragments": lambda: client.fragments("m"),
            "Client.rounds": lambda: client.rounds("m"),
            "Client.save": lambda: client.save("m", "m.npz"),
            "Client.load": lambda: client.load("m.npz"),
            "Client.grow": lambda: client.grow("m", {"t": 9}),
            "Client.divide": lambda: client.divide("m"),
            "Client.delete": lambda: client.delete("m"),
            "Client.lock": lambda: client.lock("l"),
            "Client.barrier": lambda: client.barrier("b", parties=1, step=0),
            "Model.save": lambda: model.save("m.npz"),
            "Model.pull": model.pull,
            "Model.pull_later": model.pull_later,
            "Model.push": lambda: model.push(gradients(1)),
            "Model.push_pull": lambda: model.push_pull(gradients(1)),
            "Model.accumulate": lambda: model.accumulate(gradients(1)),
            "Model.discard": model.discard,
            "Model.buffer": model.buffer,
            "Model.set_learning_rate": lambda: model.set_learning_rate(0.1),
            "Model.begin": model.begin,
            "Model.gather": lambda: model.gather(1, step=0),
            "Handover.put": lambda: opened.put("a", gradients(1)["a"]),
            "Handover.finish": lambda: opened.finish(partial=True),
            "Model.wait": model.wait,
            "Model.resume": model.resume,
            "Model.totals": model.totals,
            "Model.track": lambda: model.track(state={}),
            "Model.why": model.why,
            "Model.absent_ranks": model.absent_ranks,
            "Model.join": model.join,
            "Model.contribute": lambda: model.contribute(gradients(1)),
            "Model.leave": model.leave,
            "Model.round": lambda: model.round,
            "Model.step": lambda: model.step,
            "Model.rounds": lambda: next(model.rounds(9)),
            "Model.steps": lambda: next(model.steps(9)),
            "Model.stream": lambda: model.stream(paramserver.FileSource("events")),
            "Future.result": future.result,
            "Future.done": future.done,
            "Future.exception": future.exception,
            "Future.add_done_callback": lambda: future.add_done_callback(print),
        }
        for kind in (Client, Model, Future, Handover):
            missing = {f"{kind.__name__}.{name}" for name in public(kind) - ALLOWED_IN_CHILD} - set(calls)
            assert not missing, "add every new public method to this test"
        outcomes = in_child({**calls, "close": client.close, "model close": model.close})
        assert {name: text for name, text in outcomes.items() if not text.startswith("Forked: ")} == {
            "close": "returned None",
            "model close": "returned None",
        }
        assert all("connect() in the child" in outcomes[name] for name in calls)
        for name, gradient in gradients(1).items():
            opened.put(name, gradient)
        assert opened.finish().result().version == 2, "the parent must be unaffected"


def test_a_child_cannot_connect_while_a_client_of_its_parent_is_open() -> None:
    with client_of(FakeCluster()):
        outcome = in_child({"connect": lambda: client_of(FakeCluster())})["connect"]
    assert outcome.startswith("Forked: this process was forked while a client was open")
    assert '"spawn"' in outcome


def test_a_connect_that_times_out_after_a_fork_names_the_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.worker.concurrency.calls._processes", {os.getppid()})
    with ReservedPorts(1) as ports, pytest.raises(errors.Unavailable, match=r"forked after a connect\(\).*spawn"):
        paramserver.connect(f"{ports.host}:{ports.numbers[0]}", timeout=0.2)


def test_every_error_class_is_exported_and_documented() -> None:
    """Each class has a code, a `retryable` flag and a docstring, and formats its message as cause and hint."""
    error_classes = [
        error_class
        for _, error_class in inspect.getmembers(errors, inspect.isclass)
        if error_class.__module__ == "paramserver.errors"
    ]
    assert {error_class.__name__ for error_class in error_classes} == set(paramserver.errors.__all__)
    for error_class in error_classes:
        assert getattr(paramserver.errors, error_class.__name__) is error_class
        assert issubclass(error_class, paramserver.errors.ParameterServerError)
        assert error_class.code.isupper()
        assert isinstance(error_class.retryable, bool)
        assert error_class.__doc__
        assert f" {error_class.__name__} " in f" {(paramserver.errors.__doc__ or '').replace(chr(10), ' ')} "
        error = error_class("it broke", "mend it")
        assert (error.cause, error.hint, str(error)) == ("it broke", "mend it", "it broke; mend it")
