"""Renders the signatures and docstrings of functions and classes as Markdown.

It parses the sources instead of importing them, so PyTorch and the other frameworks do not have to be installed.
"""

from __future__ import annotations

import ast
import itertools
import re
import textwrap
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
SIGNATURE_COLUMNS = 100
SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Examples?):\n((?:(?:    .*)?(?:\n|\Z))+)", re.MULTILINE)
INVARIANT = re.compile(r"\s\([A-Z]\d+ [a-z-]+\)")
"""A citation such as (S1 exactly-once), which is meant for contributors."""
Function = ast.FunctionDef | ast.AsyncFunctionDef


class Definition(NamedTuple):
    """A function, a class or an assignment. `module` is the module that defines it."""

    module: str
    node: ast.stmt
    doc: str


@cache
def parsed(module: str) -> ast.Module:
    path = ROOT / re.sub(r"^paramserver\.(?=worker|consensus)", "", module).replace(".", "/")
    return ast.parse((path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text())


def defined(module: str, body: list[ast.stmt]) -> dict[str, Definition]:
    """Return what a module's or a class's body defines. Of a function's overloads, the implementation counts."""
    found = {}
    for node, following in itertools.pairwise([*body, None]):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                if not any(name.endswith(".setter") for name in decorators(node)):
                    found[node.name] = Definition(module, node, ast.get_docstring(node) or "")
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                below = ast.Module([following] if following else [], [])
                found[ast.unparse(target)] = Definition(module, node, ast.get_docstring(below) or "")
    return found


@cache
def find(module: str, name: str) -> Definition | None:
    """Follow a name's imports to its definition. Return None for a name of another package."""
    if here := defined(module, parsed(module).body).get(name):
        return here
    for node in ast.walk(parsed(module)):
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("paramserver"):
            for alias in node.names:
                if name == (alias.asname or alias.name):
                    return find(node.module, alias.name)
    return None


def members(owner: Definition) -> dict[str, Definition]:
    """Return a class's members, followed by those that it inherits from other paramserver classes."""
    assert isinstance(owner.node, ast.ClassDef)
    found = defined(owner.module, owner.node.body)
    if (init := found.get("__init__")) and isinstance(init.node, Function):
        assigned = defined(owner.module, init.node.body).items()
        found |= {name.removeprefix("self."): one for name, one in assigned if name.startswith("self.") and one.doc}
    for base in owner.node.bases:
        if parent := find(owner.module, ast.unparse(base).partition("[")[0]):
            for name, inherited in members(parent).items():
                own = found.setdefault(name, inherited)
                found[name] = own._replace(doc=own.doc or inherited.doc)
    return found


def decorators(node: Function | ast.ClassDef) -> list[str]:
    return [ast.unparse(one) for one in node.decorator_list]


def parameter(name: str, annotation: ast.expr | None, default: ast.expr | None) -> str:
    return (
        name
        + (f": {ast.unparse(annotation)}" if annotation else "")
        + (f" = {ast.unparse(default)}" if default else "")
    )


def parameters(function: Function) -> list[str]:
    arguments = function.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + [*arguments.defaults]
    shown = [parameter(one.arg, one.annotation, default) for one, default in zip(positional, defaults, strict=True)]
    if arguments.posonlyargs:
        shown.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        shown.append(parameter(f"*{arguments.vararg.arg}", arguments.vararg.annotation, None))
    elif arguments.kwonlyargs:
        shown.append("*")
    for one, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        shown.append(parameter(one.arg, one.annotation, default))
    if arguments.kwarg:
        shown.append(parameter(f"**{arguments.kwarg.arg}", arguments.kwarg.annotation, None))
    return [one for one in shown if one not in ("self", "cls")]


def signature(start: str, shown: Sequence[str], returns: ast.expr | None = None) -> str:
    end = f" -> {ast.unparse(returns)}" if returns else ""
    text = f"{start}({', '.join(shown)}){end}"
    if len(text) > SIGNATURE_COLUMNS:
        text = "\n".join([f"{start}(", *(f"    {one}," for one in shown), f"){end}"])
    return f"```python\n{text}\n```"


def section(found: re.Match[str]) -> str:
    title, text = found[1], textwrap.dedent(found[2]).strip()
    if title in ("Args", "Attributes", "Raises"):
        text = re.sub(r"^(\S[^:\n]*):", r"- `\1`:", text, flags=re.MULTILINE)
    elif title.startswith("Example") and "```" not in text:
        text = f"```python\n{text}\n```"
    return f"**{title}**\n\n{text}\n\n"


def markdown(doc: str) -> str:
    """Convert the sections of a Google-style docstring. Its other text is Markdown already."""
    return SECTION.sub(section, INVARIANT.sub("", doc)).strip()


def is_method(member: Definition) -> bool:
    return isinstance(member.node, Function) and not any("property" in one for one in decorators(member.node))


def attribute(name: str, member: Definition) -> str:
    """Return a list item for a property, a field or a value of an enumeration."""
    annotation = getattr(member.node, "returns", None) or getattr(member.node, "annotation", None)
    item = f"- `{name}`" + (f" (`{ast.unparse(annotation)}`)" if annotation else "")
    return f"{item}: {textwrap.indent(markdown(member.doc), '    ').lstrip()}" if member.doc else item


def constructor(name: str, owner: Definition) -> list[str]:
    """Return the signature of `__init__` and its docstring, or else the fields of a dataclass or a named tuple."""
    found = members(owner)
    if (init := found.get("__init__")) and isinstance(init.node, Function):
        return [signature(f"class {name}", parameters(init.node)), markdown(owner.doc), markdown(init.doc)]
    fields = {field: one.node for field, one in found.items() if isinstance(one.node, ast.AnnAssign)}
    shown = [parameter(field, node.annotation, node.value) for field, node in fields.items() if field[0] != "_"]
    return [signature(f"class {name}", shown) if shown else "", markdown(owner.doc)]


def paragraphs(name: str, one: Definition, level: int, constructed: bool, only: Sequence[str] | None) -> Iterator[str]:
    """Yield the Markdown of a definition. `constructed` and `only` are described in `tools.reference.Entry`."""
    yield f"{'#' * level} `{name}`"
    short = name.rpartition(".")[2]
    if isinstance(one.node, Function):
        start = f"async def {short}" if isinstance(one.node, ast.AsyncFunctionDef) else f"def {short}"
        if "classmethod" in decorators(one.node):
            start = f"@classmethod\n{start}"
        yield signature(start, parameters(one.node), one.node.returns)
    if not isinstance(one.node, ast.ClassDef):
        yield markdown(one.doc)
        return
    yield from constructor(short, one) if constructed else [markdown(one.doc)]
    found = members(one)
    shown = {key: found[key] for key in ([key for key in found if key[0] != "_"] if only is None else only)}
    described = re.findall(r"^    (\w+):", one.doc, re.MULTILINE)
    attributes = [
        attribute(key, value)
        for key, value in shown.items()
        if not is_method(value) and key not in described and (value.doc or not constructed)
    ]
    if attributes and "Attributes:" not in one.doc:
        yield "**Attributes**"
    yield "\n".join(attributes)
    for key, value in shown.items():
        if is_method(value) and value.doc:
            yield from paragraphs(f"{short}.{key}", value, level + 1, constructed, None)
