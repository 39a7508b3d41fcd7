"""Tests that a warm restart behaves like a cold restart and runs no user code early.

A warm restart uses a standby: a process that has already imported the worker's libraries.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys

import pytest

from paramserver.cli.jobs.launcher import standby
from paramserver.lab.cluster import wait_for
from tests.unit.cli.launchers import NO_SERVERS, ROOT, Launcher, is_running

STANDBY = r"rank 0 has a standby for warm restarts, process (\d+)"
REPORT = """
import json, os, signal
open(f"imported-{os.getppid()}-{os.environ['TORCHELASTIC_RESTART_COUNT']}", "w").close()
print("report", os.getpid(), json.dumps(result))
signal.pause()
"""
WITHOUT_DELAY = """
import os
from paramserver.cli.jobs.launcher import job, standby
tend, standby.QUIET_S, job.TICK_S = standby.Starter.tend, 0, 0.01
standby.Starter.tend = lambda one: os.path.exists(f"imported-{os.getpid()}-{one.restarts}") and tend(one)
"""
"""Starts a standby as soon as the worker has finished its imports, instead of after a quiet second."""


def launch(directory, script, *flags, libraries=None, modules=None, command=("train.py",)):
    installed = directory / "site-packages"
    installed.mkdir(exist_ok=True)
    for path, files in ((installed, libraries), (directory, {"train": script + REPORT, **(modules or {})})):
        for name, text in (files or {}).items():
            (path / f"{name}.py").write_text(text)
    args = (*NO_SERVERS, "--session-dir", "sessions", "--grace", 0, "--max-restarts", 9, *flags, "--", sys.executable)
    environment = {"PYTHONPATH": f"{installed}:{ROOT}", "OMP_NUM_THREADS": "1"}
    return Launcher(directory, *args, *command, patch=WITHOUT_DELAY, **environment)


def report(launcher, number):
    """Wait for rank 0's nth run to report, and return its process ID and the script's `result` value."""
    pid, text = launcher.expect(r"^\[0\] report (\d+) (.*)", number)
    return int(pid), json.loads(text)


def restarted(launcher, count, standbys=()):
    """Kill the worker `count` times and return every run's report.

    `standbys` gives the total number of standbys that must have become ready before each kill.
    """
    for number in range(1, count + 1):
        pid, _ = report(launcher, number)
        if standbys:
            launcher.expect(STANDBY, standbys[number - 1])
        os.kill(pid, signal.SIGKILL)
    reports = [report(launcher, number)[1] for number in range(1, count + 2)]
    assert launcher.expect(rf"restart {count} of 9, process \d+(.*)") == (" (warm)" if standbys else "")
    return reports


def compare_warm_and_cold(directory, script, count, standbys, **files):
    """Assert that warm and cold restarts give the same reports. Returns them, and the warm launcher's output."""
    with launch(directory, script, "--cold-restarts", **files) as launcher:
        cold = restarted(launcher, count)
    with launch(directory, script, **files) as launcher:
        assert restarted(launcher, count, standbys) == cold
    return cold, launcher.output


@pytest.mark.parametrize("command", [("train.py", "--epochs", "3"), ("-m", "train", "x")], ids=["script", "module"])
def test_a_forked_worker_sees_the_same_process_as_a_cold_one(tmp_path, command):
    """Arguments, environment, descriptors and signal state match after warm and cold restarts. User code runs once
    per start, and the library is not imported again in each fork.
    """
    library = (
        "import os, sys\nRANK, ARGV = os.environ['RANK'], list(sys.argv)\n"
        "print('banner')\nopen('imports', 'a').write('x')\n"
    )
    script = """
import os, signal, sys, traceback, library, helper
open("runs", "a").write("x")
result = [library.RANK, library.ARGV, sys.argv, sys.orig_argv, sys.path, __name__, __file__, os.getcwd()]
PER_LAUNCH = "PARAMSERVER_LAUNCH", "PARAMSERVER_WORKER_MARK", "PARAMSERVER_MEMORY"
result += [{name: value for name, value in os.environ.items() if name not in PER_LAUNCH}]
result += [len(traceback.extract_stack()), sorted(os.listdir("/proc/self/fd")), os.getsid(0) == os.getpid()]
result += [[str(signal.getsignal(sig)) for sig in range(1, 32)], list(signal.pthread_sigmask(signal.SIG_BLOCK, ()))]
result += [sys.stdout.seekable(), sys.stdin.read()]
"""
    modules = {"helper": "open('helper-runs', 'a').write('x')\nimport decimal"}
    cold, output = compare_warm_and_cold(
        tmp_path, script, 2, (1, 1), libraries={"library": library}, modules=modules, command=command
    )
    assert [worker_report[8]["TORCHELASTIC_RESTART_COUNT"] for worker_report in cold] == ["0", "1", "2"]
    assert "PARAMSERVER_HOOK" not in cold[0][8]
    assert output.count("[0] banner") == 3
    assert (tmp_path / "runs").read_text() == (tmp_path / "helper-runs").read_text() == "x" * 6
    assert (tmp_path / "imports").read_text() == "x" * (3 + 2), "only the first worker and the standby import it"


@pytest.mark.parametrize(
    ("library", "value"),
    [
        ("import random, numpy.random as r; random.seed(1); r.seed(2)", "[one.random.random(), one.r.rand()]"),
        ("import os; COUNT = os.environ['TORCHELASTIC_RESTART_COUNT']", "one.COUNT"),
        ("import threading as t; T = t.Thread(target=t.Event().wait, daemon=True); T.start()", "one.T.is_alive()"),
        ("FILE = open(__file__, 'rb', buffering=0)", "one.FILE.read(4).decode()"),
    ],
    ids=["seeds", "restart count", "thread", "open file"],
)
def test_standby_that_is_unsafe_to_fork_is_used_only_once(tmp_path, library, value):
    """An import creates state that forks cannot share, such as a thread. Each restart uses a new standby and matches
    a cold restart.
    """
    compare_warm_and_cold(tmp_path, f"import one\nresult = {value}", 2, (1, 2), libraries={"one": library})


def test_unseeded_generators_differ_in_every_fork(tmp_path):
    with launch(tmp_path, "import random, numpy.random\nresult = [random.random(), numpy.random.rand()]") as launcher:
        assert len({value for values in restarted(launcher, 2, (1, 1)) for value in values}) == 6


@pytest.mark.parametrize(
    ("script", "library", "cause"),
    [
        ("import os; os.environ['MODE'] = 'a'", "import os; X = os.environ.get('MODE')", "the script changes MODE"),
        ("import random; random.seed(1)", "import random; random.seed(2); X = 0", "changes the random state of random"),
        ("", "import helper; X = helper.X", "it imports helper, which is not an installed library"),
        ("X = 5", "from __main__ import X", "importing it before the script raises ImportError"),
        ("import sys; sys.argv.append('x')", "import sys; X = sys.argv[1:]", "the script changes sys.argv"),
        (
            "import logging; logging.basicConfig(filename='log')",
            "import logging; logging.info(''); X = type(logging.root.handlers[0]).__name__",
            "both the script and this import set the handlers of the root logger",
        ),
        (
            "import logging.config; logging.config.dictConfig({'version': 1})",
            "import logging; X = logging.getLogger('one').name",
            "the script changes the logging configuration",
        ),
        ("import sys; sys.stderr = open('log', 'a')", "import sys; X = sys.stderr.name", "changes sys.stderr"),
        (
            "import signal; signal.signal(12, print)",
            "import signal; X = str(signal.signal(12, signal.SIG_IGN))",
            "set the handler of signal 12",
        ),
        ("import math; math.exp = lambda _: 5", "from math import exp; X = exp(0)", "one uses your <lambda>"),
        ("import sys; sys.modules['two'] = sys", "import two; X = two.__name__", "the script replaces a package"),
        ("import sys; sys.path.insert(1, 'copy'); import two", "from two import X", "it imports two, which is not"),
    ],
    ids=[
        "environment",
        "seed",
        "user module",
        "failure",
        "arguments",
        "log file",
        "log configuration",
        "stream",
        "signal",
        "patch",
        "replaced module",
        "other copy",
    ],
)
def test_import_that_depends_on_the_script_is_not_preloaded(tmp_path, script, library, cause):
    """Importing the library before the script would change its behavior. The launcher reports why once, and the warm
    restart matches a cold one.
    """
    script += "\nimport one, random\nresult = [one.X, one.X == 0 and random.random()]"
    modules = {"helper": "open('helper-runs', 'a').write('x')\nX = 3", "copy/two": "X = 4"}
    (tmp_path / "copy").mkdir()
    _, output = compare_warm_and_cold(
        tmp_path, script, 1, (1,), libraries={"one": library, "two": "X = 2"}, modules=modules
    )
    assert len(re.findall(f"warm restarts cannot preload one or later libraries, because .*{cause}", output)) == 1
    assert "helper" not in library or (tmp_path / "helper-runs").read_text() == "xxxx"


def test_a_standby_imports_nothing_that_creates_a_cuda_context(tmp_path):
    """A mock library sets PyTorch's flag for initialized CUDA. The standby skips the library, and the launcher
    reports why.
    """
    library = "import sys, types\nsys.modules['torch.cuda'] = types.SimpleNamespace(_initialized=True)\n"
    library += "open('contexts', 'a').write('x')"
    with launch(tmp_path, "import one\nresult = 0", libraries={"one": library}) as launcher:
        launcher.expect(STANDBY)
    assert "because it creates a CUDA context" in launcher.output
    assert (tmp_path / "contexts").read_text() == "x"


@pytest.mark.parametrize("edited", ["train.py", "helper.py", "site-packages/one.py", "site-packages/inner.py"])
def test_edited_code_restarts_cold_with_a_warning(tmp_path, edited):
    """A source file changes after the standby is ready. The standby is discarded, and the restarted worker runs the
    new code.
    """
    files = {
        "libraries": {"one": "import inner\nX = 1 + inner.X - 1", "inner": "X = 1"},
        "modules": {"helper": "X = 1"},
    }
    with launch(tmp_path, "import one, helper\nX = 1\nresult = X + one.X + helper.X", **files) as launcher:
        pid, _ = report(launcher, 1)
        old = launcher.expect(STANDBY)
        (tmp_path / edited).write_text((tmp_path / edited).read_text().replace("X = 1", "X = 10"))
        os.kill(pid, signal.SIGKILL)
        assert report(launcher, 2)[1] == 12
        launcher.expect(rf"{edited} changed on \S+ while rank 0 ran: restart 1 of this rank is cold")
        assert not is_running(old)


def test_a_newly_installed_library_makes_the_restart_cold(tmp_path):
    """An optional dependency is installed after the standby is ready. The restarted worker imports it."""
    optional = "try:\n    from extra import X\nexcept ImportError:\n    X = 0"
    with launch(tmp_path, "from one import X as result", libraries={"one": optional}) as launcher:
        launcher.expect(STANDBY)
        (tmp_path / "site-packages/extra.py").write_text("X = 1")
        assert restarted(launcher, 1) == [0, 1]


def test_a_python_without_memfd_restarts_warm(tmp_path):
    """Warm restarts work without `os.memfd_create`, which conda-forge's Python lacks."""
    libraries = {"sitecustomize": "import os\nvars(os).pop('memfd_create', None)"}
    with launch(tmp_path, "import os\nresult = os.nice(0)", libraries=libraries) as launcher:
        assert restarted(launcher, 1, (1,)) == [os.nice(0)] * 2


@pytest.mark.parametrize(
    ("name", "failure"),
    [("one", "os.write(2, b'no license'); os._exit(9)"), ("sitecustomize", "raise OSError('no license')")],
)
def test_a_standby_that_fails_reports_the_cause(tmp_path, name, failure):
    library = f"import os\nif os.environ.get('TORCHELASTIC_RESTART_COUNT') == '1':\n    {failure}"
    with launch(tmp_path, f"import {name}\nresult = 0", libraries={name: library}) as launcher:
        launcher.expect(r"exited with code \d+ \(.*no license\): this rank now restarts cold")


def test_a_standby_that_dies_is_replaced_and_costs_no_restart(tmp_path):
    """After the standby is killed, a new one serves restart 1. Stopping the launcher stops both the standby and the
    worker.
    """
    with launch(tmp_path, "result = 0") as launcher:
        os.kill(int(launcher.expect(STANDBY)), signal.SIGKILL)
        launcher.expect(r"the standby of rank 0 on \S+ \(process \d+\) was killed by SIGKILL: starting another")
        restarted(launcher, 1, (2,))
        second, worker = launcher.expect(STANDBY, 2), report(launcher, 2)[0]
        launcher.process.terminate()
        assert launcher.wait() == 143
        assert not is_running(second)
        assert not is_running(worker)


def test_a_standby_that_is_still_importing_becomes_the_worker(tmp_path):
    """The worker dies while the standby is blocked in an import. The standby's own process then runs the script."""
    library = """
import os, time
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
    open("importing", "w").write(str(os.getpid()))
    while not os.path.exists("continue"):
        time.sleep(0.01)
"""
    with launch(tmp_path, "import one\nresult = 0", libraries={"one": library}) as launcher:
        wait_for((tmp_path / "importing").exists, "the standby's import", 60)
        os.kill(report(launcher, 1)[0], signal.SIGKILL)
        launcher.expect(r"restart 1 of 9, process \d+ \(warm\)")
        (tmp_path / "continue").touch()
        assert report(launcher, 2)[0] == int((tmp_path / "importing").read_text())


def test_the_installations_own_sitecustomize_still_runs(tmp_path):
    with launch(
        tmp_path, "import sitecustomize\nresult = sitecustomize.X", libraries={"sitecustomize": "X = 7"}
    ) as launcher:
        assert restarted(launcher, 1, (1,)) == [7, 7]


def test_a_shell_script_restarts_cold_and_this_is_reported_once(tmp_path):
    with Launcher(tmp_path, *NO_SERVERS, "--", "sh", "-c", "echo hook=$PARAMSERVER_HOOK; exit 3") as launcher:
        assert launcher.wait() == 3
    assert launcher.output.count("restarts are cold: sh is not a Python program") == 1
    assert launcher.output.count("[0] hook=\n") == 4


def test_only_non_isolated_python_commands_can_restart_warm(tmp_path):
    """Python commands and scripts with a Python shebang qualify. `python -I` and other programs do not."""
    for name, first in (("tool", "#!/usr/bin/env python3"), ("isolated", "#!/usr/bin/python3 -I"), ("sh", "#!/bin/sh")):
        (tmp_path / name).write_text(f"{first}\n")
    warm = [("python3.12", "-u", "a.py", "-I"), ("python", "-m", "a", "-S"), (str(tmp_path / "tool"), "-E")]
    cold = [("python", "-uI", "a.py"), (str(tmp_path / "isolated"),), (str(tmp_path / "sh"),), ("true",)]
    assert [bool(standby.obstacle(command)) for command in warm + cold] == [False] * 3 + [True] * 4
