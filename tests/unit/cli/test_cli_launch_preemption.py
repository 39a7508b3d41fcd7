"""Preemption signals reach the workers, every descendant gets its grace period, and no process is leaked."""

from __future__ import annotations

import os
import signal
import sys

import pytest

from paramserver.lab.cluster import wait_for
from tests.unit.cli.launchers import NO_SERVERS, Launcher, is_running

SAVES = """
import os, signal, sys, time
numbers = {signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("training", os.getpid())
print("received", signal.sigwait(numbers).name)
while not os.path.exists("continue"):
    time.sleep(0.01)
print("saved")
"""
DAEMON = """
import os, signal, sys
if not os.fork():
    os.setsid()
    if os.fork():
        os._exit(0)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    code = "import os, signal; print('daemon', os.getpid(), flush=True); signal.pause()"
    os.execve(sys.executable, [sys.executable, "-c", code], {} if "clean" in sys.argv else os.environ)
print("worker", os.getpid())
signal.pause()
"""


@pytest.fixture(params=[(), ("--restart-together",)], ids=["alone", "together"])
def flags(request):
    return (*NO_SERVERS, *request.param)


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2], ids=lambda number: number.name)
def test_preemption_warning_is_forwarded_without_stopping_the_job(tmp_path, flags, number):
    """Both workers receive SIGUSR1 or SIGUSR2 and finish normally, so the launcher exits with 0."""
    (tmp_path / "continue").touch()
    with Launcher(tmp_path, *flags, "-n", 2, "--", sys.executable, "-c", SAVES) as launcher:
        launcher.expect("training", 2)
        launcher.process.send_signal(number)
        assert launcher.wait() == 0
    assert launcher.output.count(f"received {number.name}") == 2


@pytest.mark.parametrize(
    ("number", "start"), [(signal.SIGTERM, ""), (signal.SIGTERM, "setsid"), (signal.SIGUSR1, "")], ids=str
)
def test_a_child_finishes_saving_after_its_wrapper_script_has_died(tmp_path, flags, number, start):
    """A signal kills the wrapper shell while its child is saving. The child finishes, and then the job exits
    (SIGTERM) or restarts (SIGUSR1).
    """
    (tmp_path / "train.py").write_text(SAVES)
    wrapper = f"echo wrapper $$; {start} {sys.executable} train.py; true"
    with Launcher(tmp_path, *flags, "--grace", 3600, "--", "sh", "-c", wrapper) as launcher:
        shell = launcher.expect(r"wrapper (\d+)")
        launcher.expect("training")
        launcher.process.send_signal(number)
        launcher.expect(f"received {number.name}")
        wait_for(lambda: not is_running(shell), "the wrapper to exit", 60)
        (tmp_path / "continue").touch()
        launcher.expect("saved")
        if number == signal.SIGTERM:
            assert launcher.wait() == 143
        else:
            launcher.expect("training", 2)


@pytest.mark.parametrize("environment", ["inherited", "clean"])
def test_a_daemon_is_killed_at_a_restart_and_after_the_grace_period(tmp_path, environment):
    """A worker starts a daemon that ignores SIGTERM. The launcher kills the daemon even if it has cleared its
    environment.
    """
    with Launcher(tmp_path, *NO_SERVERS, "--grace", 0.2, "--", sys.executable, "-c", DAEMON, environment) as launcher:
        first = launcher.expect(r"daemon (\d+)")
        os.kill(int(launcher.expect(r"\] worker (\d+)")), signal.SIGKILL)
        second = launcher.expect(r"daemon (\d+)", 2)
        assert not is_running(first)
        launcher.process.terminate()
        assert launcher.wait() == 143
        assert not is_running(second)


def test_a_restart_leaves_the_daemons_of_other_ranks_alone(tmp_path):
    """Two ranks each start a daemon. Restarting rank 1 kills only rank 1's daemon."""
    with Launcher(tmp_path, *NO_SERVERS, "-n", 2, "--", sys.executable, "-c", DAEMON) as launcher:
        daemons = [launcher.expect(rf"\[{rank}\] daemon (\d+)") for rank in (0, 1)]
        os.kill(int(launcher.expect(r"\[1\] worker (\d+)")), signal.SIGKILL)
        launcher.expect(r"\[1\] daemon", 2)
        assert [is_running(pid) for pid in daemons] == [True, False]


def test_killed_launcher_is_reported_and_leaves_no_descendant(tmp_path):
    """After the launcher gets SIGKILL, its worker, daemon and standby all exit, and the log names the launcher."""
    with Launcher(tmp_path, *NO_SERVERS, "--", sys.executable, "-c", DAEMON) as launcher:
        pids = [launcher.expect(pattern) for pattern in (r"daemon (\d+)", r"\] worker (\d+)", r"standby .* (\d+)")]
    message = f"the launcher on {os.uname().nodename} (process {launcher.process.pid}) was killed"
    wait_for(lambda: message in launcher.output and not any(map(is_running, pids)), "the guard", 60)
