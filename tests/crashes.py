"""Adds the exit status and the stacks of a crashed pytest-xdist worker to the report of its test."""

import contextlib
import faulthandler
import os
import signal
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import pytest


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    descriptor, path = tempfile.mkstemp(prefix="pytest-stacks-")
    os.close(descriptor)
    node.workerinput["stacks"] = path
    node.config.add_cleanup(Path(path).unlink)


def pytest_sessionstart(session: pytest.Session) -> None:
    if path := getattr(session.config, "workerinput", {}).get("stacks"):
        faulthandler.enable(os.open(path, os.O_WRONLY | os.O_APPEND))


@pytest.hookimpl(optionalhook=True)
def pytest_handlecrashitem(report: Any) -> None:
    with contextlib.suppress(subprocess.TimeoutExpired):
        status = report.node.gateway._io.popen.wait(10)
        report.longrepr += f": {signal.strsignal(-status)}" if status < 0 else f": exit status {status}"
    report.longrepr += "\n" + Path(report.node.workerinput["stacks"]).read_text()
