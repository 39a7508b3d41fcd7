"""`.ci/run` passes only if every target has run and passed. Mocks replace make and apt-get."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
MAKE = """#!/bin/sh
for target; do :; done
echo "$target" >> "$CALLS"
echo "1.50s call     tests/$target.py::test_one"
echo "rotating samples: to repeat them, set IT"
if [ -n "$PYTEST_RECORD" ]; then
    printf '1.5\\tpassed\\ttests/%s/test_it.py::test_one[a/b]\\n' unit/a/b unit/a process >> "$PYTEST_RECORD.durations"
    printf '1.5\\ttests/%s/test_it.py::test_one[a/b]\\n' unit/a/b unit/a process >> "$PYTEST_CPU"
fi
echo "SKIPPED [2] tests/one.py:3: ${SKIP:-this CPU has no avx512}"
[ "$target" != "$KILLED" ] || kill -9 $PPID
[ "$target" != "$FAILING" ]
"""


def documented_targets():
    rows = re.findall(r"^\| (`make .*?) \|.*\| yes \|$", (ROOT / "CONTRIBUTING.md").read_text(), re.MULTILINE)
    return sorted(name for row in rows for name in re.findall(r"`(?:make )?([a-z-]+)`", row))


def run_ci(directory, *arguments, **environment):
    for program, text in {"make": MAKE, "apt-get": "#!/bin/sh\n"}.items():
        (directory / program).write_text(text)
        (directory / program).chmod(0o700)
    environment |= {"PATH": f"{directory}:{os.environ['PATH']}", "CALLS": str(directory / "calls")}
    (directory / "calls").write_text("")
    done = subprocess.run(["bash", ROOT / ".ci/run", *arguments], env=environment, capture_output=True, text=True)
    table = dict(line.split()[:2] for line in done.stdout.partition("=== Targets\n")[2].splitlines())
    return done, table, sorted(set((directory / "calls").read_text().split()) - {"install-ci"})


def test_every_documented_target_runs_and_is_reported(tmp_path):
    done, table, called = run_ci(tmp_path)
    assert (done.returncode, called) == (0, documented_targets())
    assert table == dict.fromkeys([*called, "total"], "passed")
    assert "tests/test-slow.py::test_one" in done.stdout.partition("=== The slowest tests")[2]


def test_the_two_parts_divide_the_targets(tmp_path):
    core, core_table, core_called = run_ci(tmp_path, "core", FAILING="test-torch")
    rest, rest_table, rest_called = run_ci(tmp_path, "integrations", FAILING="test-torch")
    assert sorted(core_called + rest_called) == sorted([*documented_targets(), "test-smoke"])
    assert "test-smoke" in core_called
    assert (core.returncode, sorted(core_table)) == (0, [*core_called, "total"])
    assert (rest.returncode, sorted(rest_table)) == (1, [*rest_called, "total"])


def test_each_smoke_test_exists_and_runs_in_ci():
    """A complete run omits `make test-smoke`, so it would not notice that one of these tests is renamed or long."""
    tests = re.findall(r"(\w+/test_\w+\.py)::(\w+)", (ROOT / "Makefile").read_text())
    assert tests
    for file, name in tests:
        before, found, _ = (ROOT / "tests/adapters" / file).read_text().partition(f"\ndef {name}(")
        decorators = before.rpartition("\n\n\n")[2]
        assert found, f"{file} has no {name}"
        assert "@pytest.mark.long" not in decorators, name


def test_an_unknown_part_runs_nothing(tmp_path):
    done, _, called = run_ci(tmp_path, "cor")
    assert (done.returncode, called) == (2, [])


def test_the_summary_has_the_cpu_time_per_directory_and_file(tmp_path):
    done, _, called = run_ci(tmp_path, "core")
    summary = [" ".join(line.split()) for line in done.stdout.partition("=== CPU time per directory")[2].splitlines()]
    once, twice, thrice = (f"{1.5 * times * len(called)} s" for times in (1, 2, 3))
    assert summary[1:4] == [f"{thrice} all tests", f"{twice} tests/unit/a", f"{once} tests/process"]
    assert f"{once} tests/unit/a/b/test_it.py" in summary
    assert summary.count("rotating samples: to repeat them, set IT") == 1


def test_kept_logs_do_not_count_in_the_next_run(tmp_path):
    logs = tmp_path / "kept logs"
    assert run_ci(tmp_path, CI_LOGS=str(logs))[0].returncode == 0
    done, table, _ = run_ci(tmp_path, CI_LOGS=str(logs), KILLED="test-cuda")
    assert (done.returncode, table["test-cuda"]) == (1, "MISSING")
    assert [len((logs / f"test-slow.{kind}").read_text().splitlines()) for kind in ("durations", "cpu")] == [3, 3]


def test_each_duration_and_failure_is_recorded_once(tmp_path):
    (tmp_path / "test_it.py").write_text("def test_good(): pass\ndef test_bad(): raise ValueError('the cause')\n")
    command = [sys.executable, "-m", "pytest", "-p", "xdist", "-p", "tests.recording", "-n1"]
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_RECORD": "it"}
    subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True)
    rows = [line.split("\t")[1:] for line in (tmp_path / "it.durations").read_text().splitlines()]
    assert rows == [["passed", "test_it.py::test_good"], ["failed", "test_it.py::test_bad"]]
    assert "ValueError: the cause" in (tmp_path / "it.failures").read_text()


def test_the_cpu_time_of_a_running_grandchild_counts_once_for_its_file(tmp_path):
    """The grandchild computes until it has used a second, and lives on during the second file."""
    busy = "import sys, time\nwhile time.process_time() < 1: pass\nprint(flush=True)\nsys.stdin.read()"
    start = f"Popen(['sh', '-c', '\"$@\"; :', '-', sys.executable, '-c', {busy!r}], stdin=PIPE, stdout=PIPE)"
    test = f"import sys\nfrom subprocess import PIPE, Popen\ndef test_it():\n sys.child = {start}\n"
    (tmp_path / "test_busy.py").write_text(test + " sys.child.stdout.readline()\n")
    (tmp_path / "test_idle.py").write_text("import sys\ndef test_it(): sys.child.communicate()\n")
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_CPU": "cpu"}
    subprocess.run([sys.executable, "-m", "pytest", "-p", "tests.cpu_time"], cwd=tmp_path, env=environment, check=True)
    rows = (line.split("\t") for line in (tmp_path / "cpu").read_text().splitlines())
    used_s = {test: float(seconds) for seconds, test in rows}
    assert used_s["test_busy.py::test_it"] > 0.9 > used_s["test_idle.py::test_it"]


@pytest.mark.parametrize("target", ["test", "test-slow", "test-nvrtc"])
def test_a_failed_target_fails_the_run_but_stops_no_other(tmp_path, target):
    done, table, called = run_ci(tmp_path, FAILING=target)
    assert (done.returncode, called) == (1, documented_targets())
    assert {name for name, result in table.items() if result != "passed"} == {target, "total"}


def test_a_target_without_a_result_fails_the_run(tmp_path):
    done, table, _ = run_ci(tmp_path, KILLED="test-cuda")
    assert (done.returncode, table["test-cuda"]) == (1, "MISSING")


def test_a_test_that_lacks_a_program_fails_the_run(tmp_path):
    done, table, _ = run_ci(tmp_path, SKIP="minio is not on PATH")
    assert (done.returncode, table["total"]) == (1, "FAILED")
    assert "minio is not on PATH" in done.stdout.partition("=== Skipped tests")[2]


def test_the_two_core_targets_run_each_test_exactly_once(tmp_path):
    """`tools/test.sh` runs in a small tree with our conftest.py. One directory's name only begins like a quick one."""
    test = "import os, pytest\n@pytest.mark.parametrize('_', [0, pytest.param(1, marks=pytest.mark.slow)])\n"
    test += "def test_it(_): print(os.environ['PYTEST_CURRENT_TEST'], file=open('ran', 'a'), flush=True)\n"
    names = ("end_to_end/test_readme.py", "process/test_a.py", "paper/test_b.py", "paper_new/test_c.py")
    files = {f"tests/{name}": test for name in names} | {
        "tests/quick.txt": "tests/end_to_end/test_readme.py\ntests/paper\n",
        "pytest.ini": "",
        "conftest.py": "from tests.conftest import pytest_itemcollected\n",
        "tools/test.sh": (ROOT / "tools/test.sh").read_text(),
        "Makefile": "lint:\n",
        ".venv/bin/python": f'#!/bin/sh\nexec "{sys.executable}" "$@" -n 0\n',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o700)
    for arguments, count in (([], 2), (["slow"], 8)):
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}
        subprocess.run([tmp_path / "tools/test.sh", *arguments], env=environment, check=True)
        ran = (tmp_path / "ran").read_text().splitlines()
        assert len(ran) == len(set(ran)) == count


def test_the_report_of_a_crashed_test_has_its_signal_and_stack(tmp_path):
    (tmp_path / "test_it.py").write_text("import os\ndef test_it(): os.abort()\n")
    command = [sys.executable, "-m", "pytest", "-p", "xdist", "-p", "tests.crashes", "-n1", "--max-worker-restart=0"]
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert re.search(r"FAILURES.*test_it': Aborted.*line 2 in test_it", done.stdout, re.DOTALL), done
