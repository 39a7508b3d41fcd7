"""Finds the live instances of a class while other threads are running."""

import gc
from typing import Any


def instances_of(kind: type) -> list[Any]:
    # `gc.get_objects()` would also hold the tuples that other threads are building, which raises SystemError there.
    kinds = [kind]
    for one in kinds:
        kinds += type.__subclasses__(one)
    return [one for one in gc.get_referrers(*set(kinds)) if issubclass(type(one), kind)]
