"""The mock of CuPy offers only names and parameters that the installed CuPy has. No GPU is needed."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator
from types import ModuleType, SimpleNamespace
from typing import Any

import cupy

from paramserver.worker.device.guard import _COMPILER, _MODULES, _OF_CUDA
from tests.unit.worker.device.standin.install import installed

Parameter = inspect.Parameter


def real_parameters(real: Any) -> list[tuple[str, str | None]] | None:
    """(name, default) of each parameter. Cython puts signatures, with C types, into docstrings."""
    try:
        parameters = inspect.signature(real).parameters.values()
        if all(parameter.kind is not Parameter.VAR_POSITIONAL for parameter in parameters):
            return [
                (parameter.name, None if parameter.default is parameter.empty else repr(parameter.default))
                for parameter in parameters
            ]
    except ValueError:
        pass
    if not (match := re.match(r"\s*[\w.]+\((.*?)\)(?: ->.*)?$", real.__doc__ or "", re.MULTILINE)):
        return None
    parts = (part.partition("=") for part in match[1].split(", ") if part not in ("", "*"))
    return [(name.partition(":")[0].split()[-1], default.strip() or None) for name, _, default in parts]


def differences(path: str, mock: Any, real: Any) -> Iterator[str]:
    """The calls that the mock accepts and CuPy would reject or read differently."""
    ours = [parameter for parameter in inspect.signature(mock).parameters.values() if parameter.name != "self"]
    if any(parameter.kind is Parameter.VAR_POSITIONAL for parameter in ours):
        return  # NumPy checks these arguments
    if (theirs := real_parameters(real)) is None:
        yield f"{path}: CuPy's signature is unknown"
        return
    defaults = {name: default for name, default in theirs if name != "self"}
    names = list(defaults)
    for position, parameter in enumerate(ours):
        if parameter.kind is Parameter.KEYWORD_ONLY:
            name = parameter.name if parameter.name in names else None
        else:
            name = names[position] if position < len(names) else None
        if name is None or (name != parameter.name and parameter.kind is not Parameter.POSITIONAL_ONLY):
            yield f"{path}: {parameter.name} is not at this position in {names}"
        elif parameter.default is not parameter.empty and repr(parameter.default) != defaults[name]:
            yield f"{path}: the default of {name} is {defaults[name]}"
    yield from (f"{path}: {name} is required" for name in names[len(ours) :] if defaults[name] is None)


def walk(path: str, mock: Any, real: Any, seen: list[str]) -> Iterator[str]:
    for name, member in vars(mock).items():
        if name.startswith("_"):
            continue
        if not hasattr(real, name):
            yield f"{path}.{name} does not exist"
            continue
        seen.append(place := f"{path}.{name}")
        own_class = inspect.isclass(member) and member is not getattr(real, name)
        # Users never construct arrays or exceptions.
        if inspect.isfunction(member) or (own_class and name != "ndarray" and not issubclass(member, Exception)):
            yield from differences(place, member, getattr(real, name))
        if own_class or isinstance(member, SimpleNamespace | ModuleType):
            yield from walk(place, member, getattr(real, name), seen)


def test_mock_names_and_signatures_match_cupy() -> None:
    """A recursive comparison of the mock with the real CuPy finds no difference. It covers the methods of arrays,
    streams and memory pointers.
    """
    seen: list[str] = []
    with installed():
        mock = sys.modules["cupy"]
        pointer = type(mock.zeros(1).data)
        mismatches = [*walk("cupy", mock, cupy, seen), *walk("MemoryPointer", pointer, cupy.cuda.MemoryPointer, seen)]
    assert mismatches == []
    assert {"cupy.ndarray.get", "cupy.cuda.Stream.wait_event", "MemoryPointer.memset_async"} <= set(seen)


def test_a_wrong_mock_is_caught() -> None:
    mock = SimpleNamespace(Event=lambda disable_timing=False: None, Stream=lambda null=True: None, Queue=None)
    assert [mismatch.split()[0] for mismatch in walk("cuda", mock, cupy.cuda, [])] == [
        "cuda.Event:",
        "cuda.Stream:",
        "cuda.Queue",
    ]


def test_the_errors_that_are_recognized_by_name_exist() -> None:
    cuda = cupy.cuda
    modules = (cuda.runtime, cuda.driver, cuda.compiler, cuda.nvrtc)
    for name in _OF_CUDA | _COMPILER:
        (error, *_) = (getattr(module, name) for module in modules if hasattr(module, name))
        assert error.__module__.split(".")[0] in _MODULES
