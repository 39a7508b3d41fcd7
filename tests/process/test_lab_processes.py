"""The test harness's process management: starting, awaiting, signaling and cleaning up children."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.lab.cluster import wait_for
from paramserver.processes.child import Child
from paramserver.processes.errors import DeadlinePassed, Died, NotReady
from paramserver.processes.patience import Patience
from paramserver.processes.ports import ReservedPorts

# This script prints `ready` and waits. It exits with 7 on SIGTERM.
WAIT_FOR_SIGTERM = (
    "import signal, sys, time\n"
    "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))\n"
    "print('noise'); print('ready now')\n"
    "while True: time.sleep(0.05)\n"  # signal.pause() would miss a signal that arrives just before the call.
)


def child(tmp_path: Path, code: str) -> Child:
    return Child("child", (sys.executable, "-c", code), tmp_path / "child.log")


def gone(pid: int) -> bool:
    """Return whether the process has exited. A zombie counts as exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z"
    except OSError:
        return True


def test_child_can_be_started_terminated_restarted_and_killed(tmp_path: Path) -> None:
    """A child runs twice. Each run reports its exit code, and the log file keeps the output of both."""
    process = child(tmp_path, WAIT_FOR_SIGTERM)
    process.start()
    assert process.await_line("ready", 60) == "ready now"
    assert process.running
    with pytest.raises(ValueError, match="is already running"):
        process.start()
    assert process.terminate() == 7
    process.start()
    process.await_line("ready", 60)
    process.kill()
    assert (process.running, process.code) == (False, -signal.SIGKILL)
    assert process.log.read_text().count("ready now") == 2
    assert process.output() == "noise\nready now\n"  # This covers only the latest start.


def test_a_paused_process_can_be_terminated(tmp_path: Path) -> None:
    """A child is paused while it waits for SIGTERM. After `terminate()`, it still exits with its own code, 7."""
    process = child(tmp_path, WAIT_FOR_SIGTERM)
    process.start()
    process.await_line("ready", 60)
    process.pause()
    stat = Path(f"/proc/{process.pid}/stat")
    wait_for(lambda: stat.read_text().rsplit(")", 1)[1].split()[0] == "T", "the stop", 5)
    assert process.terminate() == 7


def test_child_does_not_inherit_ignored_signals(tmp_path: Path) -> None:
    """The parent ignores SIGINT, like a background job, and SIGPIPE, like any Python. Its children ignore neither."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        shows = Child("shows", ("/bin/cat", "/proc/self/status"), tmp_path / "shows.log")
        shows.start()
        waits = Child("waits", ("/bin/sleep", "600"), tmp_path / "waits.log")
        waits.start()
    finally:
        signal.signal(signal.SIGINT, before)
    assert shows.wait(20) == 0
    masks = dict(line.split(":\t") for line in shows.output().splitlines() if line.startswith("Sig"))
    signals = (1 << 31) - 1  # Higher bits are C library and real-time signals.
    assert (int(masks["SigIgn"], 16) & signals, int(masks["SigBlk"], 16) & signals) == (0, 0)
    waits.interrupt()
    assert waits.wait(20) == -signal.SIGINT


def test_early_exit_raises_with_code_and_last_output(tmp_path: Path) -> None:
    process = child(tmp_path, "import sys; print('the disk is full'); sys.exit(74)")
    process.start()
    with pytest.raises(Died, match="exited with 74") as caught:
        process.await_line("ready", 60)
    assert caught.value.code == 74
    assert "the disk is full" in caught.value.hint


def test_waiting_for_silent_child_times_out(tmp_path: Path) -> None:
    """A child neither prints nor exits. Waiting for a line and waiting for its exit both raise NotReady."""
    process = child(tmp_path, "import signal; signal.pause()")
    process.start()
    with pytest.raises(NotReady):
        process.await_line("ready", 0.05)
    with pytest.raises(NotReady):
        process.wait(0.05)
    process.kill()


def test_deadline_names_what_was_awaited() -> None:
    with pytest.raises(DeadlinePassed, match="the moon"):
        wait_for(lambda: None, "the moon", 0.02)


@pytest.mark.parametrize("end", [signal.SIGKILL, None], ids=["parent killed", "parent raises"])
def test_no_child_outlives_its_parent(tmp_path: Path, end: signal.Signals | None) -> None:
    """A parent is killed or exits without stopping its child. The child exits too."""
    code = (
        "import sys, time, pathlib\n"
        "from paramserver.processes.child import Child\n"
        f"one = Child('c', (sys.executable, '-c', {WAIT_FOR_SIGTERM!r}), pathlib.Path({str(tmp_path / 'c.log')!r}))\n"
        "one.start(); one.await_line('ready', 60); print(one.pid, flush=True)\n"
    )
    code += "time.sleep(600)\n" if end is not None else "raise SystemExit(3)\n"
    parent = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    pid = int(parent.stdout.readline())
    if end is not None:
        parent.send_signal(end)
    parent.wait()
    parent.stdout.close()
    wait_for(lambda: gone(pid), "the child's end", 5)


def test_reserved_port_can_be_bound_only_with_reuseaddr() -> None:
    """A server with SO_REUSEADDR can bind a reserved port. Other sockets can bind it only after its release."""
    with ReservedPorts(2) as ports:
        assert len(set(ports.numbers)) == 2
        server = socket.socket()
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((ports.host, ports.numbers[0]))
        server.listen()
        with socket.socket() as other, pytest.raises(OSError):
            other.bind((ports.host, ports.numbers[1]))
        server.close()
    with socket.socket() as other:
        other.bind(("127.0.0.1", ports.numbers[1]))


def test_child_starts_quickly(tmp_path: Path) -> None:
    """The wrapper that ties a child to its parent adds little delay, so `echo` finishes within five seconds."""
    process = Child("echo", ("/bin/echo", "ready"), tmp_path / "echo.log")
    patience = Patience(5.0)
    process.start()
    process.await_line("ready", 60)
    assert process.wait(5) == 0
    assert not patience.over
    assert os.getpid() != process.pid
