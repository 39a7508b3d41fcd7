"""Runs commands with Python's Linux-only APIs removed, to imitate macOS. No real Mac is used."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL

AS_ON_MACOS = """
import asyncio, mmap, os, select, socket, sys, grpc, numpy
for module, names in {
    mmap: "MADV_HUGEPAGE",
    os: "O_DIRECT O_TMPFILE fdatasync posix_fallocate posix_fadvise pipe2 waitid sched_getaffinity eventfd pidfd_open",
    select: "epoll",
    socket: "SOCK_CLOEXEC SOCK_NONBLOCK TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK MSG_MORE",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count
import selectors
selectors.DefaultSelector = selectors.PollSelector
sys.platform = "darwin"
from paramserver.cli import entry, main
for command in entry.COMMANDS:
    entry.module_of(command)
sys.exit(main())
"""


def test_client_commands_work_without_linux_apis(tmp_path: Path) -> None:
    """Every command module imports, and `worker`, `status` and `backup create` succeed."""
    with Cluster(1, options=SMALL) as cluster:
        for args in (
            ["worker", "--steps", "3", "--rank", "0", "--ranks", "1", "--session", str(tmp_path / "session")],
            ["status"],
            ["backup", "create", str(tmp_path / "backup")],
        ):
            command = [sys.executable, "-c", AS_ON_MACOS, *args, "--servers", cluster.endpoints]
            result = subprocess.run(command, capture_output=True, text=True)
            assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("args", ["server --node 1", "demo", "launch -n 2 -- true", "chaos run", "wal verify data"])
def test_commands_that_need_linux_report_it(
    args: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """On macOS, a Linux-only command exits with 2 and explains why. Its `--help` still works."""
    monkeypatch.setattr(sys, "platform", "darwin")
    assert entry._run(args.split()) == 2
    assert "needs Linux, and this system is darwin" in capsys.readouterr().err
    assert entry._run([*args.partition(" -")[0].split(), "--help"]) == 0
