"""Records the commands, flags, environment variables and metrics of the previous release in tests/compat/surface.txt.

    python -m tools.surface COMMIT     add the names of this release
    python -m tools.surface            print the names of the source tree in the current directory

A test fails if a recorded name disappears. A new name needs no line until it is released.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import io
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

ROOT = Path(__file__).resolve().parents[1]
RECORD = ROOT / "tests/compat/surface.txt"
VARIABLE = re.compile(r"PARAMSERVER_[A-Z0-9_]+")


def commands() -> dict[str, tuple[Any, ...]]:
    """Return the flags that each command's parser receives."""
    from paramserver.cli import entry, flags

    found = {}
    for command in entry.COMMANDS:
        with patch.object(flags, "add") as add, patch.dict(os.environ), contextlib.redirect_stdout(io.StringIO()):
            entry.run_command(command, ["--help"])
        found[command.name] = tuple(add.call_args.args[1])
    return found


def command_line() -> Iterator[str]:
    from paramserver.cli.cluster import server

    for command, flags in commands().items():
        yield f"command {command}"
        for at, _ in enumerate((flag for flag in flags if not flag.name.startswith("-")), start=1):
            yield f"argument {command} {at}"
        for flag in flags:
            for name in (flag.name, getattr(flag, "short", "")):
                if name.startswith("-"):
                    yield f"flag {command} {name}{' VALUE' * (flag.convert is not None)}"
            if getattr(flag, "environment", ""):
                yield f"variable {command} {flag.environment}"
            elif command == "server":
                with patch.dict(os.environ, {(name := f"PARAMSERVER_{flag.key.upper()}"): os.devnull}, clear=True):
                    settings, _ = server.elsewhere(argparse.Namespace(config=server.flags.NO_VALUE))
                if flag.key in settings:
                    yield f"variable {command} {name}"


def variables(root: Path) -> Iterator[str]:
    """Yield the documented variables that the code names. A mention in a comment or a message does not count."""
    pages = [root / "README.md", *root.glob("docs/**/*.md")]
    documented = {name for page in pages for name in VARIABLE.findall(page.read_text())}
    yield from (f"variable {name}" for name in documented & named_variables(root))


def named_variables(root: Path) -> set[str]:
    texts = (path.read_text() for one in ("consensus", "paramserver", "worker") for path in (root / one).rglob("*.py"))
    nodes = (node for text in texts if VARIABLE.search(text) for node in ast.walk(ast.parse(text)))
    words = (node.value if isinstance(node, ast.Constant) else getattr(node, "arg", "") for node in nodes)
    return {word for word in words if isinstance(word, str) and VARIABLE.fullmatch(word)}


def metrics() -> Iterator[str]:
    """Yield each metric of the servers and of `paramserver serve`, with its type, and each of its labels."""
    import prometheus_client

    from paramserver.serving.figures import Figures
    from tests.unit.server.observe.metrics_helpers import full_scrape

    families: list[Any] = []

    def collect(registry: Any) -> bytes:
        families.extend(registry.collect())
        return b""

    with patch.object(prometheus_client, "generate_latest", collect):
        full_scrape()
    for collector in Figures("model")._registry._collector_to_names:
        for family in collector.collect():
            vars(family)["_labelnames"] = getattr(collector, "_labelnames", ())
            families.append(family)
    for family in families:
        yield f"metric {family.name} {family.type}"
        labels = {*family._labelnames, *(label for sample in family.samples for label in sample.labels)}
        yield from (f"label {family.name} {label}" for label in labels)


def recorded() -> set[str]:
    return set(RECORD.read_text().splitlines())


def record(commit: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
        environment = os.environ | {"PYTHONPATH": directory}
        names = subprocess.check_output([sys.executable, "-P", __file__], cwd=directory, env=environment, text=True)
    RECORD.write_text("".join(f"{name}\n" for name in sorted(recorded() | set(names.splitlines()))))


if __name__ == "__main__":
    if sys.argv[1:]:
        record(*sys.argv[1:])
    else:
        print(*sorted({*command_line(), *variables(Path.cwd()), *metrics()}), sep="\n")
