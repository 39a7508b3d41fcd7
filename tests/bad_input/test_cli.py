"""The command line handles invalid arguments, unreachable servers, signals and unusable output streams."""

import os
import pty
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from paramserver.cli import main
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts
from tests.process.small import SMALL

PARAMSERVER = (sys.executable, "-m", "paramserver")
UNREACHABLE = "127.0.0.1:1"


def run(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*PARAMSERVER, *args], capture_output=True, text=True, check=False)


def stderr_lines(done: subprocess.CompletedProcess[str]) -> list[str]:
    """Return the lines of stderr, which must contain no traceback."""
    assert "Traceback" not in done.stderr
    return done.stderr.splitlines()


def test_server_reports_all_problems_at_once(tmp_path: Path) -> None:
    """A command line has four mistakes. The server reports all four, exits with 2 and creates no data directory."""
    directory = tmp_path / "data"
    result = run(
        *("server", "--node", "9", "--members", "1=127.0.0.1:7001,2=127.0.0.1:7002", "--data-dir", str(directory)),
        *("--heartbeat-ms", "500", "--election-timeout-ms", "300", "--tokn", "x", "--lease-ms", "soon"),
    )
    assert result.returncode == 2
    stderr_output = stderr_lines(result)
    assert any("unknown flag --tokn; did you mean --token?" in line for line in stderr_output), stderr_output
    assert any("--lease-ms 'soon'" in line for line in stderr_output), stderr_output
    assert any("heartbeat" in line and "election" in line for line in stderr_output), stderr_output
    assert any("9" in line and "member" in line for line in stderr_output), stderr_output
    assert stderr_output[-1].startswith("hint: ")
    assert not directory.exists(), "the server created its data directory despite the errors"


def test_server_reports_port_in_use(tmp_path: Path) -> None:
    """Another socket holds the port. The server exits with 2 and prints a single error line."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        result = run(
            "server",
            "--node",
            "1",
            "--members",
            f"1=127.0.0.1:{port}",
            "--data-dir",
            str(tmp_path / "data"),
            *SMALL.flags,
        )
    assert result.returncode == 2
    *others, message = stderr_lines(result)
    assert f"cannot bind 127.0.0.1:{port}: Address already in use" in message
    assert all(" INFO " in line for line in others), others


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "usage: paramserver"),
        (("trian",), "unknown command 'trian'"),
        (("sever",), "did you mean server?"),
        (("stat\x1bus",), "unknown command 'stat\\x1bus'"),
        (("status",), "--servers is missing"),
        (("status", "--servers", "localhost"), "expected host:port"),
        (("status", "--servers", "a:1,b:99999"), "b:99999"),
        (("status", "--servers", "\x1b[2J:1"), "\\x1b[2J:1"),
        (("worker", "--servers", UNREACHABLE, "--rank", "2", "--ranks", "2"), "--rank 2"),
        (("worker", "--servers", UNREACHABLE, "--optimizer", "adm"), "did you mean adam?"),
        (("worker", "--rank", "-1"), "--rank '-1'"),
        (("worker", "--servers", UNREACHABLE, "--model", "cn"), "did you mean cnn?"),
        (
            ("worker", "--servers", UNREACHABLE, "--data", "/nowhere\x1b"),
            "data /nowhere\\x1b: no such file or directory",
        ),
        (("worker", "--servers", UNREACHABLE, "--data", "/etc"), "no data set; found: "),
        (
            ("worker", "--servers", UNREACHABLE, "--augment", "spin:10\x1b"),
            "--augment 'spin:10\\x1b': expected none, or",
        ),
        (("worker", "--servers", UNREACHABLE, "--log-codec", "bf6"), "did you mean bf16?"),
        (("demo", "--codec", "int8"), "expected one of fp32, bf16, fp16"),
        (("demo", "--steps", "100"), "--steps 100"),
        (("demo", "--sead", "1"), "did you mean --seed?"),
        (("sim",), "needs a subcommand: run, replay"),
        (("sim", "rnu"), "did you mean run?"),
        (("sim", "run"), "--seeds is missing"),
        (("sim", "run", "--seeds", "7"), "expected A:B"),
        (("sim", "run", "--seeds", "7:7"), "the range is empty"),
        (("sim", "run", "--seeds", "9:7"), "the range is empty"),
        (("sim", "run", "--seeds=-3:7"), "expected A:B"),
        (("sim", "run", "--seeds", "0:5", "--nodes", "0"), "--nodes '0'"),
        (("sim", "replay"), "SEED is missing"),
        (("sim", "replay", "x\x1b"), "SEED 'x\\x1b'"),
    ],
)
def test_invalid_command_line_returns_2_with_cause(
    args: tuple[str, ...], message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    """Each error is printed without a traceback or escape codes. The commands start nothing, so they run in-process."""
    with mock.patch.dict(os.environ):  # Commands set environment variables for their child processes.
        assert main(list(args)) == 2
    stderr_output = capfd.readouterr().err
    assert message in stderr_output
    assert "Traceback" not in stderr_output
    assert "\x1b" not in stderr_output


def test_status_exits_69_when_cluster_is_unreachable() -> None:
    result = run("status", "--servers", UNREACHABLE)
    assert result.returncode == 69
    cause, hint = stderr_lines(result)
    assert UNREACHABLE in cause
    assert "refused" in cause
    assert hint.startswith("hint: ")


def test_worker_exits_69_when_cluster_is_unreachable(tmp_path: Path) -> None:
    session = tmp_path / "session"
    result = run("worker", "--servers", UNREACHABLE, "--steps", "1", "--timeout", "1", "--session", str(session))
    assert result.returncode == 69
    stderr_output = stderr_lines(result)
    assert stderr_output[-1].startswith("hint: ")
    assert not session.exists(), "the worker left a session file behind"


def test_interrupted_worker_exits_130(tmp_path: Path) -> None:
    """A connecting worker receives SIGINT. It exits without a traceback and leaves no session file."""
    session = tmp_path / "session"
    args = [*PARAMSERVER, "worker", "--servers", UNREACHABLE, "--timeout", "60", "--session", str(session)]
    # Once the worker has printed its first line, it is ready to handle SIGINT.
    with subprocess.Popen(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline()
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate()
    assert process.returncode == 130
    assert "Traceback" not in errors
    assert not session.exists()


def test_server_keeps_ignoring_sigint_when_started_in_background(tmp_path: Path) -> None:
    """A shell starts the server with SIGINT ignored. The server keeps ignoring it and exits cleanly on SIGTERM."""
    with ReservedPorts(1) as ports:
        serve = [*PARAMSERVER, "server", "--node", "1", "--members", f"1=127.0.0.1:{ports.numbers[0]}"]
        serve += ["--data-dir", str(tmp_path / "data"), "--segment-bytes", str(1 << 20)]
        server = Child("server", ("/bin/sh", "-c", "trap '' INT; exec \"$@\"", "sh", *serve), tmp_path / "log")
        server.start()
        server.await_line("ready node=1 ", 60)
        status = Path(f"/proc/{server.pid}/status").read_text()
        ignored = int(re.findall(r"^SigIgn:\t(\w+)$", status, re.MULTILINE)[0], 16)
        assert ignored & 1 << (signal.SIGINT - 1)
        assert server.terminate(30) == 0


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_closed_stdout_pipe_is_not_an_error(unbuffered: str) -> None:
    """`--help` writes to a pipe without a reader. It exits with 0 and prints nothing to stderr."""
    read, write = os.pipe()
    os.close(read)
    environment = os.environ | {"PYTHONUNBUFFERED": unbuffered}
    try:
        result = subprocess.run(
            [*PARAMSERVER, "--help"], stdout=write, stderr=subprocess.PIPE, env=environment, check=False
        )
    finally:
        os.close(write)
    assert (result.returncode, result.stderr) == (0, b"")


def test_unbuffered_output_writes_complete_lines() -> None:
    """A line and its newline arrive in one write. Otherwise a log line could split a server's `ready` line."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)  # This socket type preserves write boundaries.
    with ours, theirs:
        subprocess.run(
            [*PARAMSERVER, "--version"], stdout=theirs, env=os.environ | {"PYTHONUNBUFFERED": "1"}, check=True
        )
        assert ours.recv(1000).endswith(b"\n")


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_failed_write_to_stdout_is_reported(unbuffered: str) -> None:
    """`--help` writes to /dev/full. It reports the lack of space and exits with 1."""
    environment = os.environ | {"PYTHONUNBUFFERED": unbuffered}
    with open("/dev/full", "wb") as full:
        result = subprocess.run(
            [*PARAMSERVER, "--help"], stdout=full, stderr=subprocess.PIPE, env=environment, check=False
        )
    assert result.returncode == 1
    assert b"o space left" in result.stderr
    assert b"is a bug" not in result.stderr
    assert b"Exception ignored" not in result.stderr


def test_a_closed_terminal_does_not_change_the_exit_code() -> None:
    """The error message cannot be written, but the command still exits with the code of invalid usage."""
    emulator, terminal = pty.openpty()
    os.close(emulator)
    with open(terminal, "wb") as closed:
        assert subprocess.run([*PARAMSERVER, "status", "--tokn"], stderr=closed, check=False).returncode == 2


@pytest.mark.parametrize("args", ["--help", "status --servers 127.0.0.1:1", "worker --servers 127.0.0.1:1 --timeout 1"])
def test_commands_run_with_standard_streams_closed(args: str) -> None:
    """Commands return their usual exit codes. Files and sockets must not reuse the closed descriptor numbers."""
    command = " ".join((*PARAMSERVER, args))
    result = subprocess.run(["/bin/sh", "-c", f"{command} <&- >&-"], capture_output=True, check=False)
    assert result.returncode == (0 if args == "--help" else 69)
    assert b"is a bug" not in result.stderr
    silent = subprocess.run(["/bin/sh", "-c", f"{command} <&- >&- 2>&-"], check=False)
    assert silent.returncode == result.returncode


def test_non_loopback_error_mentions_allow_remote_once(tmp_path: Path) -> None:
    result = run("server", "--node", "1", "--members", "1=192.0.2.1:7001", "--data-dir", str(tmp_path / "data"))
    assert result.returncode == 2
    assert result.stderr.count("--allow-remote") == 1


def test_no_colours_without_a_terminal() -> None:
    assert "\x1b" not in run("--help").stdout


def test_help_is_printed_on_a_terminal() -> None:
    """With its output on a pseudo-terminal, `--help` lists the commands and exits with 0."""
    ours, theirs = pty.openpty()
    try:
        result = subprocess.run(
            [*PARAMSERVER, "--help"], stdout=theirs, stderr=theirs, stdin=subprocess.DEVNULL, check=False
        )
        assert result.returncode == 0
        assert b"Set up a cluster:" in os.read(ours, 4096)
    finally:
        os.close(ours)
        os.close(theirs)
