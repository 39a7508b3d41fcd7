"""Ctrl-C at any point of a push or of the wait for it leaves the step intact (S34 interrupted-steps)."""

from __future__ import annotations

import itertools
import linecache
import select
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.push import rank_streams
from paramserver.worker.transport import push_lane
from tests.process.hooks import outside_timeout_checks, with_own_exception_state
from tests.process.small import SMALL
from tests.process.timeouts import CALM
from tests.unit.worker.helpers import until

VALUES = 2000
"""Two blocks, which are sent as one run."""
ONES = {"w": np.full(VALUES, -1, np.float32)}
ROWS = {"t": (np.arange(3), np.full((3, 1), -1, np.float32))}
RATE = paramserver.sgd(1.0)
MODELS = {
    "clipped": {"param_groups": [{"params": ["w"]}], "max_grad_norm": 1e9},
    "asynchronous": {"mode": paramserver.ssp(0), "tables": {"t": paramserver.table(1, RATE, max_rows=9, init_scale=0)}},
}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "1"))) as running:
        yield running


class Interrupt:
    """Raises KeyboardInterrupt at one point of the package's code on this thread.

    The points are either the lines, or the places where Python runs signal handlers: when a function begins, and when a
    built-in function returns. The bookkeeping of `with` and `try` is skipped. Only Python 3.14 can interrupt it (R15).
    """

    def __init__(self, points, number):
        self._points, self._left, self.where = points, number, None

    def __enter__(self):
        self._before = sys.gettrace()
        (sys.settrace if self._points == "lines" else sys.setprofile)(outside_timeout_checks(self._event))
        return self

    def __exit__(self, kind, *_):
        sys.setprofile(None)
        sys.settrace(self._before)
        return kind is KeyboardInterrupt

    def _event(self, frame, event, function):
        if not frame.f_globals.get("__name__", "").startswith("paramserver"):
            return None
        if event == "c_return" and function.__name__ == "__enter__":
            return None
        if event in (("line",) if self._points == "lines" else ("call", "c_return")):
            line = linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip()
            if event != "line" or not line.startswith(("with ", "try:")):
                self._left -= 1
                if self._left == -1:
                    self.where = frame.f_code.co_name
                    raise KeyboardInterrupt
        return self._event


@pytest.mark.parametrize("points", ["calls", "lines"])
def test_the_timeout_check_is_not_interrupted(points):
    """The check runs code of the package, at moments that the next test cannot choose."""
    sgd = paramserver.sgd
    with Interrupt(points, 0) as interrupt:
        signal.raise_signal(signal.SIGALRM)
        sgd(1.0)
    assert interrupt.where == "sgd"


@pytest.mark.parametrize(("kind", "points"), [("clipped", "calls"), ("asynchronous", "lines")])
@with_own_exception_state
def test_a_step_survives_an_interrupt_at_each_point(cluster, monkeypatch, kind, points):
    """After each interrupt, a step that has begun completes without a further call, once, on the same connection.

    The other rank pushes only when this thread is about to poll, so this thread always receives the replies itself.
    """
    has_rows, due = kind == "asynchronous", []
    monkeypatch.setattr(rank_streams, "HERE_S_MAX", 100)

    def push(model):
        options = {"rows": ROWS, "position": model.step + 1} if has_rows else {}
        return model.push_pull(ONES, **options)

    def let_the_other_push():
        while due:
            helper.submit(push, due.pop()).result()

    def new_poll():
        real = select.poll()
        return SimpleNamespace(
            register=real.register, unregister=real.unregister, poll=lambda ms: let_the_other_push() or real.poll(ms)
        )

    monkeypatch.setattr(push_lane, "select", SimpleNamespace(poll=new_poll, POLLIN=select.POLLIN))
    settings = {"optimizer": RATE, "initial": {"w": np.zeros(VALUES, np.float32)}, "block_bytes": 4096, **MODELS[kind]}
    with (
        paramserver.connect(cluster.endpoints, timeout=100) as client,
        paramserver.connect(cluster.endpoints, timeout=100) as second,
        ThreadPoolExecutor(1) as helper,
    ):
        model = client.model(f"{kind} {points}", ranks=2, rank=0, **settings)
        other = second.model(model.name, ranks=2, rank=1, **settings)
        push(other), push(model).result(), other.wait()
        (pusher,), interrupted = model._engine.streams.pushers.values(), set()
        lane = pusher.stream.lane
        for number in itertools.count():
            step = model.step
            until(lambda: not lane._has_work and not lane._is_within_reply)
            due.append(other)
            with Interrupt(points, number) as interrupt:
                push(model).result()
            if model._engine.flight.step < step:
                push(model)
            let_the_other_push()
            until(lambda step=step: model.step > step)
            assert model.wait()["w"].min() >= step + 1, interrupt.where
            assert other.wait().version > step
            assert (pusher.stream.lane, lane._borrower) == (lane, None), interrupt.where
            if interrupt.where is None:
                break
            interrupted.add(interrupt.where)
        assert interrupted >= {"sendmsg", "_borrow", "scatter", "handle", "_record", "settle", "_give_back"}
        assert set(model.pull()["w"]) == {model.step * (2 if has_rows else 1)}
        if has_rows:
            assert (model.position, set(model.tables["t"].lookup([0, 1, 2])[:, 0])) == (model.step, {2 * model.step})
