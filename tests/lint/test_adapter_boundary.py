"""The adapters use the public methods of `Model` and the step interface, but no private member of either."""

import ast
from functools import cache
from pathlib import Path

WORKER = Path(__file__).resolve().parents[2] / "worker"
ADAPTERS = ("api/aio.py", "api/link.py", "api/run_identity.py")
PACKAGES = ("adapters", "local_steps")
MODEL = ("model.py", "model_gather.py", "model_handle.py", "model_pull.py", "model_rounds.py", "model_steps.py")


@cache
def private_members(source):
    nodes = list(ast.walk(ast.parse(source)))
    names = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    names |= {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


def violations(source):
    """Uses of a private member, or of the engine behind the interface, on anything but `self`."""
    forbidden = {"engine"}.union(*(private_members((WORKER / "api" / name).read_text()) for name in MODEL))
    return [
        f"{node.lineno}: {ast.unparse(node)}"
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and node.attr in forbidden and ast.unparse(node.value) != "self"
    ]


def test_no_adapter_uses_a_private_member_of_model():
    files = [WORKER / name for name in ADAPTERS] + [path for name in PACKAGES for path in (WORKER / name).rglob("*.py")]
    by_file = {str(file.relative_to(WORKER)): violations(file.read_text()) for file in files}
    assert {name: lines for name, lines in by_file.items() if lines} == {}


def test_check_detects_private_member_access():
    assert violations("model._engine.step -= 1") == ["1: model._engine"]
    assert violations("components(model).handle.engine") == ["1: components(model).handle.engine"]
    assert violations("self._steps.seek(0)") == []
