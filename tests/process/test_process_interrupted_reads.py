"""An interrupt at any point of a blocking read loses no connection and holds no lock (R15 interrupted-reads)."""

import gc
import itertools
import linecache
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.worker.tables import connection_pool, prepared_lookups
from paramserver.worker.tables.lookup import RowReader
from tests.process.hooks import outside_timeout_checks, with_own_exception_state
from tests.process.small import SMALL
from tests.process.tables_helpers import ONES, opened
from tests.process.timeouts import CALM

KEYS = np.arange(1000)
pytestmark = pytest.mark.filterwarnings(
    "ignore:coroutine .* was never awaited",
    "ignore::pytest.PytestUnraisableExceptionWarning",  # Python ignores an interrupt in a weak reference's callback.
)


class Interrupt(BaseException):
    """Like KeyboardInterrupt, which pytest would take for the user's."""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as started:
        with paramserver.connect(started.endpoints, timeout=100) as client:
            rows = KEYS.astype(np.float32).reshape(-1, 1).repeat(4, axis=1)
            opened(client, "m", ranks=1, initial_rows={"ids": (KEYS, rows)}).push(ONES, partial=True).result()
        yield started


def interrupts(point, place, call):
    """Raise an `Interrupt` at the given place of `call()`, and return whether it got that far.

    With the point "line", the places are the lines. With "call", they are the starts of functions and the ends of
    built-in calls. Both leave out the entry into a `with` statement, which only Python 3.14 can interrupt (R15).
    """
    places = itertools.count()

    def hook(frame, event, function):
        if event == "line":
            if linecache.getline(frame.f_code.co_filename, frame.f_lineno).lstrip().startswith("with "):
                return hook
        elif point == "line" or not (event == "call" or (event == "c_return" and function.__name__ != "__enter__")):
            return hook
        if next(places) == place:
            raise Interrupt
        return hook

    install, before = (sys.settrace, sys.gettrace()) if point == "line" else (sys.setprofile, sys.getprofile())
    gc.disable()  # A collection would add the places of unrelated finalizers.
    try:
        install(outside_timeout_checks(hook))
        call()
        install(before)
    except Interrupt:
        pass
    finally:
        install(before)
        gc.enable()
    return next(places) > place


@pytest.mark.parametrize("point", ["line", "call"])
@pytest.mark.parametrize("read", ["lookup", "lookup_later", "pull"])
@with_own_exception_state
def test_an_interrupt_leaves_the_handle_usable(cluster, monkeypatch, read, point):
    """The pool may open only one pair of connections. After each interrupt, another thread must get its own rows on it.

    That thread would also wait for any lock that the interrupted thread still holds.
    """
    over_grpc, ask = [], RowReader._ask
    monkeypatch.setattr(RowReader, "_ask", lambda *given: over_grpc.append(1) or ask(*given))
    monkeypatch.setattr(connection_pool, "PAIRS_MAX", 1)
    monkeypatch.setattr(prepared_lookups, "SILENCE_S", 60)
    other = ThreadPoolExecutor(1)
    with paramserver.connect(cluster.endpoints, timeout=20) as client:
        model = client.model("m")
        ids, weights = model.tables["ids"], model.pull()["w"]
        call = {
            "lookup": lambda: ids.lookup(KEYS[-8:]),
            "lookup_later": lambda: ids.lookup_later(KEYS[-8:]).result(),
            "pull": model.pull,
        }[read]

        def forget_floors():
            """Make the next lookup raise a floor, which takes a lock."""
            model._reader.rows.floors.versions.clear()
            model._reader.rows._noted = None, 0

        def reads_on_lanes(keys):
            over_grpc.clear()
            forget_floors()
            np.testing.assert_array_equal(ids.lookup(keys)[:, 0], keys)
            if read == "pull":
                np.testing.assert_array_equal(model.pull()["w"], weights)
            return not over_grpc

        for place in itertools.count():
            wait_for(lambda: other.submit(reads_on_lanes, KEYS[place % 900 :][:8]).result(30), "a lane", 30)  # noqa: B023
            forget_floors()
            if not interrupts(point, place, call):
                break
            pools = list(model._reader.rows._pools.values())
            assert all(one.is_over or not one.blocks for pool in pools for one in pool._borrowers.copy().values())
    other.shutdown()
    assert place > 50
