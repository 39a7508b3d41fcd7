"""Tests the worker environment, output, restarts and shutdown of `paramserver launch`, using small scripts."""

from __future__ import annotations

import io
import json
import os
import re
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from paramserver.cli.entry import run
from paramserver.cli.jobs.launcher import gpus
from paramserver.cli.jobs.launcher.job_setup import JobSetup
from paramserver.cli.jobs.launcher.workers import LINE_BYTES_MAX, LineForwarder
from paramserver.errors import InvalidArgument
from paramserver.worker.environment import from_environment, rank_from_environment
from tests.pidfds import open_pidfd

ROOT = Path(__file__).parents[3]
SERVERS = "127.0.0.1:7001,127.0.0.1:7002"
# This worker prints its process ID and waits. On a signal, it prints the signal's name and exits with 0.
HANDLES_SIGNALS = (
    "import os, signal, sys\n"
    "def heard(number, frame):\n    print('heard', signal.Signals(number).name); sys.exit(0)\n"
    "for signum in (signal.SIGINT, signal.SIGTERM): signal.signal(signum, heard)\n"
    "print('listening', os.getpid())\n"
    "while True: signal.pause()\n"
)
IGNORES_SIGNALS = HANDLES_SIGNALS.replace("signal.signal(signum, heard)", "signal.signal(signum, signal.SIG_IGN)")


def command(*args: str) -> list[str]:
    return [sys.executable, "-m", "paramserver", "launch", *args]


def python(code: str) -> tuple[str, ...]:
    return ("--servers", SERVERS, "--", sys.executable, "-ISu", "-c", code)


def run_launcher(*args: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command(*args), env=environment, capture_output=True, text=True, check=False)


@contextmanager
def start_launcher(*args: str) -> Iterator[subprocess.Popen[str]]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command(*args), env=environment, text=True, **pipes) as process:  # type: ignore[call-overload]
        try:
            yield process
        finally:
            process.kill()


def wait_for_pids(process: subprocess.Popen[str], workers: int) -> list[int]:
    """Wait until all workers have printed their process IDs, and return the IDs."""
    assert process.stdout is not None
    return [int(process.stdout.readline().split()[-1]) for _ in range(workers)]


def remaining_output(process: subprocess.Popen[str]) -> tuple[str, str]:
    """Read the remaining stdout and stderr, and wait for the launcher to exit."""
    # communicate() would miss the output that earlier readline() calls have buffered.
    assert process.stdout is not None
    assert process.stderr is not None
    output = process.stdout.read(), process.stderr.read()
    process.wait(20)
    return output


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


# --- worker environment and output


def test_worker_gets_paramserver_and_torchrun_variables() -> None:
    """The launcher overrides an inherited RANK. It sets OMP_NUM_THREADS only if that is unset and there are several
    workers.
    """
    setup = JobSetup(("x",), 4, SERVERS, Path("/s"), 3, 10.0)
    environment = setup.environment(2, 1, {"HOME": "/h", "RANK": "77"})
    assert environment == {
        "HOME": "/h",
        "PARAMSERVER_SERVERS": SERVERS,
        "PARAMSERVER_RANK": "2",
        "PARAMSERVER_RANKS": "4",
        "PARAMSERVER_SESSION": "/s/rank2.session",
        "RANK": "2",
        "WORLD_SIZE": "4",
        "LOCAL_RANK": "2",
        "LOCAL_WORLD_SIZE": "4",
        "TORCHELASTIC_RESTART_COUNT": "1",
        "TORCHELASTIC_MAX_RESTARTS": "3",
        "PARAMSERVER_GRACE_S": "10.0",
        "PYTHONUNBUFFERED": "1",
        "OMP_NUM_THREADS": "1",
    }
    assert setup.environment(0, 0, {"OMP_NUM_THREADS": "8"})["OMP_NUM_THREADS"] == "8"
    assert "OMP_NUM_THREADS" not in JobSetup(("x",), 1, SERVERS, Path("/s"), 3, 10.0).environment(0, 0, {})


def test_connect_reads_the_environment_when_no_servers_are_named() -> None:
    """The servers and session file default to the environment. With explicit servers, both variables are ignored."""
    variables = {"PARAMSERVER_SERVERS": SERVERS, "PARAMSERVER_SESSION": "/s/rank0.session"}
    assert from_environment(None, None, variables) == (SERVERS, "/s/rank0.session")
    assert from_environment(None, "mine", variables) == (SERVERS, "mine")
    assert from_environment("a:1", None, variables) == ("a:1", None)
    assert from_environment(None, None, {"PARAMSERVER_SERVERS": SERVERS}) == (SERVERS, None)
    with pytest.raises(InvalidArgument, match="PARAMSERVER_SERVERS is not set"):
        from_environment(None, None, {})


def test_ranks_come_from_the_launcher_torchrun_or_the_caller() -> None:
    """Arguments take precedence over PARAMSERVER_RANK, which takes precedence over RANK. The default is rank 0 of 1."""
    ours, torchrun = {"PARAMSERVER_RANK": "1", "PARAMSERVER_RANKS": "3"}, {"RANK": "2", "WORLD_SIZE": "4"}
    assert rank_from_environment(None, None, {}) == (0, 1)
    assert rank_from_environment(None, None, torchrun) == (2, 4)
    assert rank_from_environment(None, None, {**torchrun, **ours}) == (1, 3)
    assert rank_from_environment(0, None, ours) == (0, 3)
    assert rank_from_environment(0, 2, {"RANK": "x"}) == (0, 2)
    with pytest.raises(InvalidArgument, match="RANK='x' in the environment; expected a whole number"):
        rank_from_environment(None, None, {"RANK": "x"})


def test_gpus_are_counted_like_cuda_and_mapped_to_ranks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a mock container with four of eight GPUs, the count follows CUDA_VISIBLE_DEVICES. The startup line describes
    which rank uses which GPU.
    """
    assert gpus.visible({}, tmp_path / "none") == 0
    monkeypatch.setattr(gpus, "DEVICES", tmp_path)
    for name in ("nvidia1", "nvidia2", "nvidia5", "nvidia7", "nvidiactl", "nvidia-uvm"):
        (tmp_path / name).touch()
    for number in range(8):
        (tmp_path / "driver" / f"0000:{number}").mkdir(parents=True)
    for chosen, count in ((None, 4), ("", 0), ("-1", 0), ("2,0", 2), ("1,9,0", 1), ("GPU-1a,GPU-2b", 2), ("MIG-3", 1)):
        environment = {} if chosen is None else {"CUDA_VISIBLE_DEVICES": chosen}
        assert gpus.visible(environment, tmp_path / "driver") == count, chosen
    assert gpus.line(8, 0) is None
    assert gpus.line(1, 8) == "local rank 0 uses GPU 0 of 8"
    assert gpus.line(8, 8) == "local ranks 0 to 7 use GPUs 0 to 7 of 8"
    assert gpus.line(8, 3) == "8 workers share 3 GPUs: rank R uses GPU R % 3; use -n 3 for one worker per GPU"


def test_launcher_prints_the_gpu_assignment(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    """With two workers and one GPU, the launcher's second line reports that they share it."""
    monkeypatch.setattr(gpus, "visible", lambda: 1)
    assert run(["launch", "-n", "2", "--servers", SERVERS, "--", "true"]) == 0
    first, second, *_ = capfd.readouterr().err.splitlines()
    assert "2 workers, processes" in first
    assert "2 workers share 1 GPU" in second


def test_output_is_prefixed_with_the_rank_and_keeps_its_stream() -> None:
    """Two workers write to stdout and stderr. Every line is forwarded, including a last line without a newline."""
    code = "import os, sys; print('a\\nb'); print('c', file=sys.stderr); sys.stdout.write('no end')"
    result = run_launcher("-n", "2", *python(code))
    assert sorted(result.stdout.splitlines()) == ["[0] a", "[0] b", "[0] no end", "[1] a", "[1] b", "[1] no end"]
    assert {"[0] c", "[1] c"} <= set(result.stderr.splitlines())
    assert result.returncode == 0


def test_forwarder_joins_partial_lines_and_splits_long_ones() -> None:
    """Output arrives in arbitrary chunks. The forwarder writes complete lines and keeps only the last state of a
    progress bar.
    """
    out = io.BytesIO()
    lines = LineForwarder(b"> ", out)
    for piece in (b"a\r", b"\nb", b"c\n\n\r10%", b"\r20%\r\n", b"x" * (LINE_BYTES_MAX + 1)):
        lines.feed(piece)
    assert out.getvalue() == b"> a\n> bc\n> \n> 20%\n> " + b"x" * LINE_BYTES_MAX + b"\n"
    lines.end()
    assert out.getvalue().endswith(b"x\n> x\n")


def test_a_progress_bar_stays_on_one_line_of_a_terminal() -> None:
    """One worker redraws a progress bar while another prints text. Each update overwrites the previous one."""

    class Terminal(io.BytesIO):
        def isatty(self):
            return True

    bar, other = LineForwarder(b"0 ", out := Terminal()), LineForwarder(b"1 ", out)
    bar.feed(b"\r10%")
    other.feed(b"text\n")
    for piece in (b"\r20%\x1b[A", b"\n\r30%", b"\n"):
        bar.feed(piece)
    drawn = out.getvalue().replace(b"\x1b[?7l", b"").replace(b"\x1b[?7h", b"").split(b"\r\x1b[K")
    assert drawn == [b"", b"0 10%", b"1 text\n", b"0 20%", b"0 30%", b"0 30%\n"]


def test_log_dir_redirects_output_to_one_file_per_rank(tmp_path: Path) -> None:
    code = "import os, sys; print('out', os.environ['RANK']); print('error', file=sys.stderr)"
    result = run_launcher("-n", "2", "--log-dir", str(tmp_path / "logs"), *python(code))
    assert (result.returncode, result.stdout) == (0, "")
    assert sorted((tmp_path / "logs/rank1.log").read_text().split()) == ["1", "error", "out"]


# --- restarts


def test_killed_worker_restarts_with_its_session_and_restart_count(tmp_path: Path) -> None:
    """Rank 1 kills itself twice. It restarts with the same session file and a rising count, while rank 0 runs once."""
    code = (
        "import json, os, signal\n"
        "count = os.environ['TORCHELASTIC_RESTART_COUNT']\n"
        "print(json.dumps([os.environ['RANK'], count, os.environ['PARAMSERVER_SESSION']]))\n"
        "if os.environ['RANK'] == '1' and count < '2': os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    result = run_launcher("-n", "2", "--max-restarts", "2", "--session-dir", str(tmp_path), *python(code))
    assert result.returncode == 0, result.stderr
    variables = sorted(json.loads(line.split(" ", 1)[1]) for line in result.stdout.splitlines())
    path = f"{tmp_path}/rank1.session"
    assert variables == [["0", "0", f"{tmp_path}/rank0.session"], *(["1", count, path] for count in "012")]
    assert "rank 1 was killed by SIGKILL" in result.stderr
    assert "restart 2 of 2" in result.stderr


@pytest.mark.parametrize(("ending", "code"), [("sys.exit(7)", 7), ("os.kill(os.getpid(), 9)", 137)])
def test_job_stops_when_the_restart_limit_is_reached(ending: str, code: int) -> None:
    """Rank 1 fails three times with a limit of two restarts. The launcher stops the other workers and exits with
    rank 1's code.
    """
    fails = f"import os, sys\nif os.environ['RANK'] == '1': print('failing'); {ending}\n{HANDLES_SIGNALS}"
    result = run_launcher("-n", "3", "--max-restarts", "2", *python(fails))
    assert result.returncode == code, result.stderr
    assert result.stdout.count("[1] failing") == 3
    assert "restart limit of 2 reached, stopping 2 workers" in result.stderr
    assert "SIGKILL for" not in result.stderr


@pytest.mark.parametrize("flags", [(), ("--restart-together",)], ids=["alone", "together"])
def test_restarts_outside_the_window_do_not_count(flags: tuple[str, ...]) -> None:
    """The limit is one restart, and the worker fails twice, each time after more than the window."""
    code = "import os, sys, time\nif os.environ['TORCHELASTIC_RESTART_COUNT'] < '2': time.sleep(1.1); sys.exit(7)"
    result = run_launcher("--max-restarts", "1", "--restart-window", "1", *flags, *python(code))
    assert (result.returncode, result.stderr.count("of 1 within 1 s")) == (0, 2), result.stderr


# --- signals


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_is_forwarded_to_all_workers(number: signal.Signals) -> None:
    """Both workers receive the signal and exit. The launcher exits with 128 plus the signal number."""
    with start_launcher("-n", "2", *python(HANDLES_SIGNALS)) as process:
        pids = wait_for_pids(process, 2)
        process.send_signal(number)
        out, error = remaining_output(process)
    assert process.returncode == 128 + number
    assert sorted(out.splitlines()) == [f"[0] heard {number.name}", f"[1] heard {number.name}"], error
    assert not any(is_running(pid) for pid in pids)


def test_workers_that_ignore_sigterm_are_killed_after_the_grace_period() -> None:
    """The launcher receives SIGTERM, which both workers ignore. It kills them, reports their ranks and exits with
    143.
    """
    with start_launcher("-n", "2", "--grace", "0.2", *python(IGNORES_SIGNALS)) as process:
        pids = wait_for_pids(process, 2)
        process.send_signal(signal.SIGTERM)
        _, error = remaining_output(process)
    assert process.returncode == 128 + signal.SIGTERM
    # Each worker has its own deadline, so a busy launcher may report them in two lines, in either order.
    assert sorted(", ".join(re.findall("SIGKILL for rank (.*)", error)).split(", ")) == ["0", "1"]
    assert not any(is_running(pid) for pid in pids)


def test_second_ctrl_c_kills_workers_immediately() -> None:
    """A worker ignores SIGINT, and the grace period is one hour. A second SIGINT kills it without waiting."""
    with start_launcher("--grace", "3600", *python(IGNORES_SIGNALS)) as process:
        (pid,) = wait_for_pids(process, 1)
        assert process.stderr is not None
        process.send_signal(signal.SIGINT)
        while "forwarded to" not in process.stderr.readline():
            pass
        process.send_signal(signal.SIGINT)
        remaining_output(process)
    assert process.returncode == 128 + signal.SIGINT
    assert not is_running(pid)


def test_child_of_an_exited_worker_is_killed() -> None:
    """A worker exits while its child holds the output pipe. The launcher kills the child instead of waiting for it."""
    code = "import os, signal\nif pid := os.fork(): print('child', pid); os._exit(0)\nwhile True: signal.pause()"
    result = run_launcher(*python(code))
    assert result.returncode == 0
    assert not is_running(int(result.stdout.split()[-1]))


def test_no_worker_outlives_a_killed_launcher() -> None:
    """The launcher is killed with SIGKILL. Both workers exit, although they ignore termination signals."""
    with start_launcher("-n", "2", *python(IGNORES_SIGNALS)) as process:
        watched = [open_pidfd(pid) for pid in wait_for_pids(process, 2)]
        process.kill()
        # A pidfd becomes readable when its process exits.
        ended = [bool(select.select([pidfd], [], [], 20)[0]) for pidfd in watched]
    for pidfd in watched:
        os.close(pidfd)
    assert ended == [True, True]


# --- bad input


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["-n", "2", "--servers", SERVERS], "no command to run: put it after --"),
        (["-n", "2", "--servers", SERVERS, "--"], "no command to run: put it after --"),
        (["-n", "0", "--servers", SERVERS, "--", "true"], "--workers '0': expected an integer from 1 to 64"),
        (["-n", "-1", "--servers", SERVERS, "--", "true"], "--workers '-1': expected an integer from 1 to 64"),
        (["--servers", "here", "--", "true"], "--servers 'here': expected host:port"),
        (["--", "true"], "--servers is missing, and PARAMSERVER_SERVERS is not set"),
        (["--servers", SERVERS, "--", "pyhton3", "x"], "command 'pyhton3': no such program; did you mean python3?"),
        (["--servers", SERVERS, "--", str(ROOT / "README.md")], "the file is not executable; try: python"),
        (["--servers", SERVERS, "--session-dir", "/proc/no", "--", "true"], "--session-dir '/proc/no': "),
        (["--servers", SERVERS, "--worker", "2", "--", "true"], "unknown flag --worker; did you mean --workers?"),
    ],
)
def test_invalid_arguments_print_one_error_and_a_hint(
    args: list[str], message: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PARAMSERVER_SERVERS", raising=False)
    assert run(["launch", *args]) == 2
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 2
    assert message in lines[0]
    assert lines[1].startswith("hint: ")


def test_invalid_servers_variable_is_rejected(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PARAMSERVER_SERVERS", "here")
    assert run(["launch", "--", "true"]) == 2
    assert "PARAMSERVER_SERVERS 'here' in the environment: expected host:port" in capsys.readouterr().err


def test_script_without_a_shebang_fails_with_a_hint(tmp_path: Path) -> None:
    """The launcher cannot execute the script. It exits with 2 and suggests naming the interpreter."""
    script = tmp_path / "train.py"
    script.write_text("print('hello')\n")
    script.chmod(0o755)
    result = run_launcher("--servers", SERVERS, "--", str(script))
    assert result.returncode == 2
    assert "Exec format error" in result.stderr
    assert "hint: put the interpreter before the script" in result.stderr
