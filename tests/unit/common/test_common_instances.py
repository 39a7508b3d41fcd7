"""Tests the search for a class's instances."""

import threading
from concurrent.futures import ThreadPoolExecutor

from paramserver.common.instances import instances_of


def test_the_search_does_not_break_a_tuple_that_another_thread_is_building() -> None:
    begun, searching = threading.Event(), threading.Event()

    class Pausing(type):
        def __subclasscheck__(cls, other: type) -> bool:
            searching.set()
            assert building.result() == (None, True)
            return super().__subclasscheck__(other)

    base = Pausing("Base", (), {})
    instances = {base(), Pausing("Grandchild", (Pausing("Child", (base,), {}),), {})()}
    with ThreadPoolExecutor(1) as pool:
        building = pool.submit(tuple, (call() for call in (begun.set, searching.wait)))
        begun.wait()
        assert set(instances_of(base)) == instances
