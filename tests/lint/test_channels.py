"""Every gRPC channel is opened in one place, which leaves out web proxies and finds servers again."""

import ast
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PLACE = "paramserver/net/channels.py"
MAKERS = {"insecure_channel", "secure_channel"}
FOLDERS = ("benchmarks", "consensus", "examples", "paramserver", "tests", "tools", "worker")


def openings(source: str) -> list[str]:
    """Uses of gRPC's own functions, also in programs that are written as text."""
    if not any(maker in source for maker in MAKERS):
        return []  # parsing every file takes seconds
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr in MAKERS:
            found.append(f"line {node.lineno}: {node.attr}")
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("grpc"):
            found += [f"line {node.lineno}: {one.name}" for one in node.names if one.name in MAKERS]
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            found += [f"line {node.lineno}: {maker}" for maker in MAKERS if f".{maker}(" in node.value]
    return found


def test_one_place_opens_channels() -> None:
    paths = [path for folder in FOLDERS for path in sorted((ROOT / folder).rglob("*.py"))]
    assert len(paths) > 300
    wrong = {str(path.relative_to(ROOT)): found for path in paths if (found := openings(path.read_text()))}
    wrong.pop(str(Path(__file__).relative_to(ROOT)))
    assert wrong.pop(PLACE)
    assert not wrong, f"use open_channel or open_async_channel of {PLACE}: {wrong}"


def test_an_opening_is_noticed() -> None:
    assert openings("import grpc\ngrpc.insecure_channel('a:1')")
    assert openings("import grpc.aio\nopen = grpc.aio.secure_channel")
    assert openings("from grpc.aio import insecure_channel")
    assert openings("CODE = 'import grpc; grpc.insecure_channel(1)'")
    assert not openings("from paramserver.net.channels import open_channel\nopen_channel('a:1')")
