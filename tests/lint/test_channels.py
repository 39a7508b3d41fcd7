"""Tests that one module opens all gRPC channels, so that every channel bypasses web proxies and reconnects."""

import ast
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PLACE = "paramserver/net/channels.py"
CONSTRUCTORS = {"insecure_channel", "secure_channel"}
DIRECTORIES = ("benchmarks", "consensus", "examples", "paramserver", "tests", "tools", "worker")


def constructor_uses(source: str) -> list[str]:
    """List the uses of gRPC's channel constructors, including uses in scripts inside string literals."""
    if not any(maker in source for maker in CONSTRUCTORS):
        return []  # parsing every file takes seconds
    uses = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr in CONSTRUCTORS:
            uses.append(f"line {node.lineno}: {node.attr}")
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("grpc"):
            uses += [f"line {node.lineno}: {name.name}" for name in node.names if name.name in CONSTRUCTORS]
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            uses += [f"line {node.lineno}: {maker}" for maker in CONSTRUCTORS if f".{maker}(" in node.value]
    return uses


def test_only_the_channels_module_opens_grpc_channels() -> None:
    """A scan of all Python files finds gRPC's channel constructors only in the channels module and in this file."""
    paths = [path for directory in DIRECTORIES for path in sorted((ROOT / directory).rglob("*.py"))]
    assert len(paths) > 300
    wrong = {str(path.relative_to(ROOT)): uses for path in paths if (uses := constructor_uses(path.read_text()))}
    wrong.pop(str(Path(__file__).relative_to(ROOT)))
    assert wrong.pop(PLACE)
    assert not wrong, f"use open_channel or open_async_channel of {PLACE}: {wrong}"


def test_check_detects_direct_use_of_channel_constructors() -> None:
    assert constructor_uses("import grpc\ngrpc.insecure_channel('a:1')")
    assert constructor_uses("import grpc.aio\nopen = grpc.aio.secure_channel")
    assert constructor_uses("from grpc.aio import insecure_channel")
    assert constructor_uses("CODE = 'import grpc; grpc.insecure_channel(1)'")
    assert not constructor_uses("from paramserver.net.channels import open_channel\nopen_channel('a:1')")
