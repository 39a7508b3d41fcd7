"""Tests that the CLI starts quickly, by checking its imports instead of timing it."""

import json
import subprocess
import sys

import pytest

HEAVY = ("grpc", "numpy", "google.protobuf", "rich", "sklearn", "consensus", "worker", "paramserver.lab")
HEAVY += ("paramserver.wire", "paramserver.v1", "paramserver.server.node", "asyncio", "xxhash", "crc32c", "psutil")


def loaded_by(*args: str) -> set[str]:
    code = f"import sys, json\nfrom paramserver.cli import main\ncode = main({list(args)!r})\n"
    code += "print(json.dumps(sorted(sys.modules)), file=sys.__stderr__)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    return set(json.loads(result.stderr.splitlines()[-1]))


@pytest.mark.parametrize(
    "args",
    [
        ("--help",),
        ("--version",),
        ("server", "--help"),
        ("launch", "--help"),
        ("worker", "--help"),
        ("status", "--help"),
        ("demo", "--help"),
    ],
)
def test_help_imports_no_heavy_module(args: tuple[str, ...]) -> None:
    loaded = loaded_by(*args)
    assert sorted(name for name in loaded for heavy in HEAVY if name == heavy or name.startswith(heavy + ".")) == []


def test_importing_the_cli_loads_fewer_than_ten_modules() -> None:
    """The count is relative to an interpreter that imports only `collections.abc` and `typing`."""
    code = "import sys, paramserver.cli; print(len(sys.modules))"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    bare = subprocess.run(
        [sys.executable, "-c", "import sys, collections.abc, typing; print(len(sys.modules))"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert int(result.stdout) - int(bare.stdout) < 10
