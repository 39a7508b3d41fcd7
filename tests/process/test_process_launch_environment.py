"""The launcher with late DNS, with a job that follows another, and with mistakes in the script."""

from __future__ import annotations

import contextlib
import re
import sys

import pytest

from paramserver.lab.cluster import Cluster
from paramserver.processes.ports import ReservedPorts
from tests.unit.cli.launchers import Launcher

LATE_DNS = """
import os, socket
resolve = socket.getaddrinfo
def late(*arguments, **options):
    if not os.path.exists("published"):
        raise socket.gaierror(socket.EAI_NONAME, "unknown")
    return resolve(*arguments, **options)
socket.getaddrinfo = late
"""


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield "--servers", cluster.endpoints


def test_launcher_waits_for_its_hostname_to_resolve(tmp_path):
    """While DNS fails, the launcher waits. It exits with 2 at `--join-timeout`, or succeeds if the name appears."""
    with ReservedPorts(1) as ports:
        flags = ("--hosts", f"127.0.0.1:{ports.numbers[0]}", "--no-tls", "--local-servers", "state")
        with Launcher(tmp_path, *flags, "--join-timeout", 1, "--", "true", patch=LATE_DNS) as launcher:
            launcher.expect("after --join-timeout 1 s, the name .* does not resolve")
            assert launcher.wait() == 2
        with Launcher(tmp_path, *flags, "--", "true", patch=LATE_DNS, PARAMSERVER_SEGMENT_BYTES="8388608") as launcher:
            launcher.expect("waiting, because the name")
            (tmp_path / "published").touch()
            assert launcher.wait() == 0


def test_new_command_waits_for_old_job_to_begin_stopping(tmp_path, servers):
    """A launcher with a different command waits until the old job is stopping, and then gets a new launch ID.

    The old job's second worker ignores SIGTERM, so its launcher is still present when the new job starts.
    """
    with contextlib.ExitStack() as stack:

        def start(node, prelude):
            flags = (*servers, "--nnodes", 2, "--node-rank", node, "--grace", 600)
            script = f"{prelude}; echo id $PARAMSERVER_LAUNCH; exec sleep 600"
            return stack.enter_context(Launcher(tmp_path, *flags, "--", "sh", "-c", script))

        old = (first := start(0, ": old")).expect(r"\] id (\S+)")
        second = start(1, "trap '' TERM")
        assert second.expect(r"\] id (\S+)") == old
        second.expect("warning: node rank 0 of job 'job' runs another command")
        first.process.terminate()
        first.wait()
        (new := start(0, ": new")).expect("job 'job' is still running another command")
        second.process.terminate()
        assert new.expect(r"\] id (\S+)") != old
        assert second.process.poll() is None


def output_of(directory, servers, script):
    (directory / "train.py").write_text(f"import logging, multiprocessing, paramserver\n{script}")
    with Launcher(directory, *servers, "--max-restarts", 0, "--", sys.executable, "train.py") as launcher:
        launcher.wait()
    return launcher.output


def test_script_that_spawns_ranks_gets_hint_to_remove_spawn(tmp_path, servers):
    """A launched worker connects, then spawns a child that also connects. The output recommends removing `mp.spawn`."""
    script = """
if __name__ == "__main__":
    with paramserver.connect():
        (child := multiprocessing.get_context("spawn").Process(target=paramserver.connect)).start()
        child.join()
"""
    assert "remove mp.spawn" in output_of(tmp_path, servers, script)


def test_warnings_print_once_and_traceback_shows_only_script(tmp_path, servers):
    """A script logs before and after `basicConfig`, then fails. Each warning has one label, and library frames are
    hidden.
    """
    script = """
client = paramserver.connect()
logging.getLogger("paramserver.diloco").warning("first %d", 1)
logging.basicConfig()
logging.getLogger("paramserver").warning("second")
client.describe("absent")
"""
    output = output_of(tmp_path, servers, script)
    assert re.findall(r"\] (.*(?:first 1|second))$", output, re.M) == [
        "paramserver: first 1",
        "WARNING:paramserver:second",
    ]
    assert re.findall(r'File ".*/(.*)"', output) == ["train.py"]
    assert "errors.NotFound" in output
