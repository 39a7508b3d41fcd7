"""Records the commands, flags, environment variables and metrics of releases in tests/compat/surface.txt.

    python -m tools.surface COMMIT...     add the names of these releases, oldest first
    python -m tools.surface               print the names of the source tree in the current directory

Each line of the record begins with the first release that had the name. A test fails if one of them disappears. Lines
are never removed, and a new name needs no line until it is released.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import importlib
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
SCRAPES = {
    "tests.unit.server.observe.metrics_helpers": "full_scrape",
    "tests.unit.observe.test_observe_metrics": "everything",
}
"""The function that renders every metric of a server, today and in earlier releases."""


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
            elif command == "server" and hasattr(server, "elsewhere"):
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


def metrics(root: Path) -> Iterator[str]:
    """Yield each metric of the servers and of `paramserver serve`, with its type, and each of its labels."""
    import prometheus_client

    families: list[Any] = []

    def collect(registry: Any) -> bytes:
        families.extend(registry.collect())
        return b""

    with patch.object(prometheus_client, "generate_latest", collect):
        for module, function in SCRAPES.items():
            if (root / f"{module.replace('.', '/')}.py").exists():
                getattr(importlib.import_module(module), function)()
    if (root / "paramserver/serving/figures.py").exists():
        from paramserver.serving.figures import Figures

        for collector in Figures("model")._registry._collector_to_names:
            for family in collector.collect():
                vars(family)["_labelnames"] = getattr(collector, "_labelnames", ())
                families.append(family)
    for family in families:
        yield f"metric {family.name} {family.type}"
        labels = {*family._labelnames, *(label for sample in family.samples for label in sample.labels)}
        yield from (f"label {family.name} {label}" for label in labels)


def recorded() -> dict[str, str]:
    """Return each released name, with the first release that had it."""
    return {name: commit for commit, _, name in (line.partition(" ") for line in RECORD.read_text().splitlines())}


def record(commit: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
        environment = os.environ | {"PYTHONPATH": directory}
        names = subprocess.check_output([sys.executable, "-P", __file__], cwd=directory, env=environment, text=True)
    known = dict.fromkeys(names.splitlines(), commit) | recorded()
    RECORD.write_text("".join(f"{known[name]} {name}\n" for name in sorted(known)))


if __name__ == "__main__":
    for release in sys.argv[1:]:
        record(release)
    if not sys.argv[1:]:
        print(*sorted({*command_line(), *variables(Path.cwd()), *metrics(Path.cwd())}), sep="\n")
