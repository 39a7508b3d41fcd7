"""Runs the Node.js example in examples/node_client."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples/node_client"
needs_node = pytest.mark.skipif(shutil.which("node") is None, reason="needs node")


class NodeError(Exception):
    """The example threw an error."""


def _check_installed() -> None:
    assert (EXAMPLE / "node_modules").exists(), "run `make install-node`: it installs the example's packages"


def run_main(servers: str, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    _check_installed()
    variables = os.environ | {"PARAMSERVER_SERVERS": servers} | environment
    return subprocess.run(["node", "main.js", *words], cwd=EXAMPLE, env=variables, capture_output=True, text=True)


@contextlib.contextmanager
def driven(servers: str) -> Iterator[Callable[..., Any]]:
    """Start node_driver.mjs, and yield a function that runs one of its commands and returns the result."""
    _check_installed()
    command = ["node", str(Path(__file__).with_name("node_driver.mjs")), servers]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask(*words: Any) -> Any:
            print(json.dumps(words, default=lambda array: array.tolist()), file=process.stdin, flush=True)
            response = json.loads(process.stdout.readline())
            if "error" in response:
                raise NodeError(response["error"])
            return response["result"]

        try:
            yield ask
        finally:
            process.kill()
