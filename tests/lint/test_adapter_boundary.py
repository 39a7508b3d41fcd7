"""The adapters use the public methods of `Model` and the step interface, but no private member of either."""

import ast
from functools import cache
from pathlib import Path

WORKER = Path(__file__).resolve().parents[2] / "worker"
ADAPTERS = ("api/aio.py", "api/link.py")
"""The modules outside `adapters/` that must keep the same rule."""
EXEMPT = WORKER / "adapters/shares"
"""This package extends the engine, so it works below the step interface."""
MODEL = ("model.py", "gather.py", "handle.py", "handover.py", "loop.py", "pull.py", "rounds.py", "steps.py")


@cache
def private_members(source):
    nodes = list(ast.walk(ast.parse(source)))
    names = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    names |= {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


def violations(source):
    """Uses of a private member, or of the engine behind the interface, on anything but `self`."""
    forbidden = {"engine"}.union(*(private_members((WORKER / "api/model" / name).read_text()) for name in MODEL))
    return [
        f"{node.lineno}: {ast.unparse(node)}"
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and node.attr in forbidden and ast.unparse(node.value) != "self"
    ]


def test_no_adapter_uses_a_private_member_of_model():
    files = [WORKER / name for name in ADAPTERS]
    files += [path for path in (WORKER / "adapters").rglob("*.py") if path.parent != EXEMPT]
    by_file = {str(file.relative_to(WORKER)): violations(file.read_text()) for file in files}
    assert {name: lines for name, lines in by_file.items() if lines} == {}


def test_check_detects_private_member_access():
    assert violations("model._engine.step -= 1") == ["1: model._engine"]
    assert violations("components(model).handle.engine") == ["1: components(model).handle.engine"]
    assert violations("self._steps.seek(0)") == []
