"""Wraps a public method of a framework's object, where the framework has no callback."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any


@contextlib.contextmanager
def wrapped_method(target: object, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Make one object's method call `wrapper`, with the original method as the first argument."""
    before = vars(target).get(name)
    setattr(target, name, functools.partial(wrapper, getattr(target, name)))
    try:
        yield
    finally:
        delattr(target, name) if before is None else setattr(target, name, before)
