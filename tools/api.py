"""Lists the client's public names and signatures in tests/docs/public_api.txt, which a test compares with the code.

    python -m tools.api write        rewrite the list
    python -m tools.api check        exit with 1 if the list is out of date

A name is public if the `__all__` of a module in `entries` lists it, or if it is a member of such a class and has no
leading underscore. PyTorch is mocked, so it does not have to be installed.
"""

from __future__ import annotations

import enum
import importlib
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple
from unittest.mock import MagicMock

ROOT = Path(__file__).resolve().parents[1]
LOCK = ROOT / "tests/docs/public_api.txt"


class Entry(NamedTuple):
    """A public name. `shown` is the name with its signature, on one line."""

    name: str
    shown: str
    doc: str


def entries() -> Iterator[Entry]:
    for name in (
        "paramserver",
        "paramserver.aio",
        "paramserver.jax",
        "paramserver.torch",
        "paramserver.vllm",
        "paramserver.errors",
    ):
        module = _torch() if name == "paramserver.torch" else importlib.import_module(name)
        yield Entry(name, name, inspect.getdoc(module) or "")
        for one in sorted(module.__all__, key=str.lower):
            value = getattr(module, one)
            if not isinstance(value, ModuleType):
                yield from _entries_for(f"{name}.{one}", value, members=name != "paramserver.errors")


def _torch() -> ModuleType:
    """Import `paramserver.torch` with a mock of PyTorch, and then restore `sys.modules`."""
    before = dict(sys.modules)
    torch_mock = MagicMock()
    torch_mock.optim.Optimizer = torch_mock.nn.Module = torch_mock.autograd.Function = object
    torch_mock.nn.Embedding = torch_mock.nn.EmbeddingBag = object
    torch_mock._disable_dynamo = lambda function: function
    torch_mock.no_grad = lambda: lambda function: function
    try:
        parts = (
            "distributed",
            "nn.parallel",
            "nn.modules.module",
            "optim.lr_scheduler",
            "optim.optimizer",
            "utils.data",
        )
        sys.modules.update(dict.fromkeys(("torch", *(f"torch.{one}" for one in parts)), torch_mock))
        return importlib.import_module("paramserver.torch")
    finally:
        for name in [name for name in sys.modules if "torch" in name or name.endswith(".diloco")]:
            del sys.modules[name]
        sys.modules.update(before)


def _entries_for(name: str, value: Any, *, members: bool) -> Iterator[Entry]:
    doc = inspect.getdoc(value) or ""
    if inspect.isfunction(value):
        yield Entry(name, f"{name}{signature(value)}", doc)
    elif not inspect.isclass(value):
        yield Entry(name, f"{name}: {type(value).__name__}", doc)
    elif issubclass(value, enum.Enum):
        yield Entry(name, f"class {name}: {', '.join(value.__members__)}", doc)
    elif issubclass(value, Exception):
        retryable = "retryable" if value.retryable else "not retryable"  # type: ignore[attr-defined]
        parent = value.__mro__[1].__name__
        yield Entry(name, f"class {name}({parent}): {value.code}, {retryable}", doc)  # type: ignore[attr-defined]
    else:
        parameters = signature(value.__init__) if _called_by_users(value, "__init__") else ""
        init = inspect.getdoc(value.__init__) if "__init__" in vars(value) else None
        yield Entry(name, f"class {name}{parameters}", f"{doc}\n\n{init}" if init else doc)
        for one, member in sorted(_members(value).items()):
            if members and not one.startswith("_"):
                yield from _member(name, one, member)


def _members(kind: type) -> dict[str, Any]:
    """Return the class's members, including those that it inherits from other paramserver classes."""
    ours = [one for one in reversed(kind.__mro__) if one.__module__.split(".")[0] in ("paramserver", "worker")]
    return {name: member for one in ours for name, member in vars(one).items()}


def _called_by_users(kind: type, name: str) -> bool:
    """Return whether the class defines this method and users construct the class directly."""
    called = ("Spec", "TensorSpec", "Pushed", "DistributedOptimizer", "Embedding", "EmbeddingBag", "Tls")
    return name in vars(kind) and kind.__name__ in called


def _member(owner: str, name: str, member: Any) -> Iterator[Entry]:
    where = f"{owner}.{name}"
    if isinstance(member, property) and member.fget is not None:
        kind = member.fget.__annotations__.get("return", "")
        yield Entry(where, f"{where}: {kind}", inspect.getdoc(member) or "")
    elif isinstance(member, classmethod):
        yield Entry(where, f"{where}{signature(member.__func__)}", inspect.getdoc(member.__func__) or "")
    elif inspect.isfunction(member):
        awaited = "await " if inspect.iscoroutinefunction(member) else ""
        yield Entry(where, f"{awaited}{where}{signature(member)}", inspect.getdoc(member) or "")


def signature(function: Any) -> str:
    parts, star = [], False
    result = inspect.signature(function)
    for one in result.parameters.values():
        if one.name in ("self", "cls"):
            continue
        if one.kind is one.KEYWORD_ONLY and not star:
            parts.append("*")
            star = True
        kind = "" if one.annotation is one.empty else f": {_text(one.annotation)}"
        default = "" if one.default is one.empty else f" = {_default(one.default)}"
        stars = "**" if one.kind is one.VAR_KEYWORD else ""
        parts.append(f"{stars}{one.name}{kind}{default}")
    returns = "" if result.return_annotation in (result.empty, None) else f" -> {_text(result.return_annotation)}"
    return f"({', '.join(parts)}){returns}"


def _text(annotation: Any) -> str:
    return annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)


def _default(value: Any) -> str:
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    return value.__name__ if inspect.isclass(value) else repr(value)


def lock() -> str:
    """Return the contents of the list, with one line per public name and its signature."""
    return "".join(f"{entry.shown}\n" for entry in entries())


def main(arguments: list[str]) -> int:
    if arguments == ["write"]:
        LOCK.write_text(lock())
        return 0
    if arguments != ["check"]:
        print(__doc__)
        return 2
    if LOCK.read_text() != lock():
        print(f"{LOCK.relative_to(ROOT)} is out of date: python -m tools.api write")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
