"""Runs the scripts and commands of docs/tutorial-numpy.md, and kills a worker of its job at each line."""

import ast
import functools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster
from tests.adapters.loop_warnings import loop_warnings
from tests.process.small import SMALL

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/tutorial-numpy.md").read_text()
FILES = ("rnn.py", "single.py", "train.py", "evaluate.py")
SCRIPTS = dict(zip(FILES, re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL), strict=True))
TRAIN = SCRIPTS["train.py"].splitlines()
STEPS = {"stops early": 40, "runs out": 4}
"""The number of steps with which the shortened job has each ending."""


def replaced(text, old, new):
    assert text.count(old) == 1, old
    return text.replace(old, new)


def write_scripts(directory, ending="stops early", library="numpy"):
    """Write a job that overfits within a few steps. Its text is fixed, because the page's depends on the Python."""
    rnn = replaced(SCRIPTS["rnn.py"], "import numpy as xp", f"import {library} as xp")
    rnn = replaced(rnn, 'topics["specialnames"]', repr("the cat sat on a mat " * 2 + "a man met the cats"))
    rnn = replaced(rnn, "TEXT[4096:], TEXT[:4096].reshape(64, 64)", "TEXT[:42], TEXT[42:58].reshape(2, 8)")
    rnn = replaced(rnn, "= 128, 32,", "= 16, 4,")
    scripts = SCRIPTS | {"rnn.py": rnn}
    for name in ("single.py", "train.py"):
        scripts[name] = replaced(scripts[name], "= 3000, 100, 300", f"= {STEPS[ending]}, 2, 4").replace("0.005", "0.1")
    for name, text in scripts.items():
        (directory / name).write_text(text)


def weights_in(path):
    with np.load(path) as file:
        return {name: file[name] for name in ("input", "recurrent", "output")}


# --- the page


def run(directory, command, **variables):
    """Run a command that the page shows, and return its output."""
    assert command in PAGE
    names = {"paramserver": [sys.executable, "-m", "paramserver"], "python": [sys.executable]}
    done = subprocess.run(
        [part for word in shlex.split(command) for part in names.get(word, [word])],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PARAMSERVER_SEGMENT_BYTES": str(4 << 20)} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    assert not loop_warnings(done.stdout)
    return done.stdout


KILL_ONCE = """
    if (step, rank) == (15, 1) and not os.path.exists("killed"):
        os.mkdir("killed")
        os.kill(os.getpid(), 9)
    rate ="""


@pytest.mark.timeout(300)
def test_tutorial_works_as_written(tmp_path):
    """The page's model trains for 30 steps. The kill changes nothing, and the export has almost the best loss."""
    for name, text in SCRIPTS.items():
        (tmp_path / name).write_text(text)
    shorter = replaced(SCRIPTS["train.py"], "= 3000, 100,", "= 30, 10,")
    (tmp_path / "train.py").write_text("import os\n" + replaced(shorter, "\n    rate =", KILL_ONCE))
    with_kill, no_kill, load, export = re.findall(r"^paramserver launch .*--.*", PAGE, re.MULTILINE)

    disturbed, undisturbed = run(tmp_path, with_kill), run(tmp_path, no_kill)
    assert "rank 1 was killed by SIGKILL" in disturbed
    assert "was killed" not in undisturbed
    results = re.compile(r"^\[\d\] (?:step|best) .*", re.MULTILINE)
    assert set(results.findall(disturbed)) == set(results.findall(undisturbed))
    first, second = map(float, re.findall(r"best loss (\S+)", undisturbed))
    assert first == second < 3.5  # An untrained model has more than 4.

    run(tmp_path, load)
    run(tmp_path, export)
    exported = run(tmp_path, "python evaluate.py").removeprefix("exported loss")
    assert float(exported) == pytest.approx(first, abs=0.02)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_rehearsal_of_the_tutorial_passes(tmp_path):
    for name, text in SCRIPTS.items():
        (tmp_path / name).write_text(text)
    run(tmp_path, "paramserver rehearse -n 2 -- python train.py")


def test_only_the_numbered_statements_are_new():
    old, new = SCRIPTS["single.py"].splitlines(), statements().values()
    assert all((line in old) != bool(re.search(r"# \d+$", line)) for line in new)
    assert set(re.findall(r"# (\d+)$", SCRIPTS["train.py"], re.M)) == set(re.findall(r"^(\d+)\. ", PAGE, re.M))


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=SMALL) as running:
        yield running


def test_one_worker_trains_like_the_single_process(cluster, tmp_path):
    """The servers' clipping and Adam replace those of the script, so only the rounding differs."""
    write_scripts(tmp_path)
    alone = run(tmp_path, "python single.py")
    expected = weights_in(tmp_path / "last.npz")
    ported = run(tmp_path, "python train.py", PARAMSERVER_SERVERS=cluster.endpoints)
    with paramserver.connect(cluster.endpoints) as client:
        weights = client.model("letters").pull()
        client.delete("letters")
    assert re.findall(r"step \d+", ported) == re.findall(r"step \d+", alone)
    for name, array in weights.items():
        np.testing.assert_allclose(array, expected[name], atol=1e-3)


# --- a kill at each line


def contents_of(checkpoint):
    """Return a checkpoint's arrays and description, except the origin, which identifies the cluster and the model."""
    with np.load(checkpoint) as file:
        contents = {name: array.tobytes() for name, array in file.items()}
    contents |= json.loads(contents.pop("/paramserver"))
    return {f"{checkpoint.name} {name}": value for name, value in contents.items() if name != "origin"}


class Job:
    """The shortened job on two workers, which the test restarts as the launcher would."""

    def __init__(self, cluster, directory, ending, library):
        self.cluster, self.directory = cluster, directory
        write_scripts(directory, ending, library)

    def start(self, rank, *fatal):
        command = [sys.executable, "-m", "tests.process.killed_at_line", str(self.directory), *map(str, fatal)]
        variables = {"SERVERS": self.cluster.endpoints, "RANK": rank, "RANKS": 2}
        variables["SESSION"] = self.directory / f"session-{rank}"
        environment = {f"PARAMSERVER_{name}": str(value) for name, value in variables.items()}
        return self.cluster.start_child(f"rank {rank}", command, environment)

    def run(self, victim=0, kills=()):
        """Kill the victim at each (line, step) of `kills`. Return the job's results, and each rank's visits."""
        workers = {1 - victim: self.start(1 - victim)}
        with paramserver.connect(self.cluster.endpoints) as client:
            try:
                for fatal in kills:
                    workers[victim] = self.start(victim, *fatal)
                    assert workers[victim].wait(100) == -signal.SIGKILL, workers[victim].output()
                workers[victim] = self.start(victim)
                for worker in reversed(workers.values()):
                    assert worker.wait(100) == 0, worker.output()
                outputs = [workers[rank].output() for rank in (0, 1)]
                assert not loop_warnings("".join(outputs))
                results = self.results(client) | {"best": [re.search("best loss .*", one)[0] for one in outputs]}
                return results, [json.loads(re.search("visits: (.*)", one)[1]) for one in outputs]
            finally:
                for worker in workers.values():
                    worker.kill()
                for model in client.models():
                    client.delete(model.name, force=True)

    def results(self, client):
        weights, export = client.model("letters").pull(), self.directory / "best.safetensors"
        client.load(self.directory / "best.npz", name="best")
        done = self.cluster.command("model", "export", "best", str(export), "--dtype", "int8")
        assert done.returncode == 0, done.stderr
        results = {"steps": weights.version, "weights": weights.digest(), "export": export.read_bytes()}
        results |= contents_of(self.directory / "last.npz")
        # While rank 0 saves in the loop, rank 1 may or may not have stored the tracked state of its next step.
        best = contents_of(self.directory / "best.npz")
        results |= {key: value for key, value in best.items() if not re.search("state/|records|digests", key)}
        return results


@pytest.fixture(scope="module")
def undisturbed(cluster, tmp_path_factory):
    @functools.cache
    def run_once(ending, library):
        results, visits = Job(cluster, tmp_path_factory.mktemp("undisturbed"), ending, library).run()
        assert (results["steps"] < STEPS[ending]) == (ending == "stops early")
        return results, visits

    return run_once


def statements():
    """Return the first line of each statement of train.py, by its number."""
    nodes = (node for node in ast.walk(ast.parse(SCRIPTS["train.py"])) if isinstance(node, ast.stmt))
    return {number: TRAIN[number - 1] for number in sorted(node.lineno for node in nodes)}


def places(first):
    """Return each rank with each line that it runs, from the line that begins with `first`."""
    begin = min(number for number, line in statements().items() if line.startswith(first))
    return [
        pytest.param(rank, number, id=f"rank{rank}-line{number}")
        for number, line in statements().items()
        for rank in (0, 1)
        if number >= begin and (rank == 0 or "model.save" not in line)
    ]


def check_kills(cluster, undisturbed, directory, rank, line, *, ending="stops early", library="numpy", only_last=False):
    expected, visits = undisturbed(ending, library)
    kills = sorted({(number, step) for number, step in visits[rank] if number == line})
    assert kills, f"the shortened job never reaches {TRAIN[line - 1]}"
    results, _ = Job(cluster, directory, ending, library).run(rank, kills[-1:] if only_last else kills)
    assert [name for name in results | expected if results.get(name) != expected.get(name)] == []


@pytest.mark.parametrize(("rank", "line"), places("model.track"))
@pytest.mark.rotating(4)
def test_kills_at_a_line_change_nothing(cluster, undisturbed, tmp_path, rank, line):
    """A rank dies at this line in every step that runs it. The weights, files and best loss are bit-identical."""
    check_kills(cluster, undisturbed, tmp_path, rank, line)


@pytest.mark.parametrize(("rank", "line"), [*places("for step")[:2], *places("if rank == 0")])
@pytest.mark.rotating(1)
def test_a_kill_after_the_last_step_changes_nothing(cluster, undisturbed, tmp_path, rank, line):
    """The job takes all its steps, instead of stopping early."""
    check_kills(cluster, undisturbed, tmp_path, rank, line, ending="runs out", only_last=True)


@pytest.mark.cupy
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("rank", "line"), places("for step"))
@pytest.mark.rotating(2)
def test_a_kill_changes_nothing_with_cupy(cluster, undisturbed, tmp_path, rank, line):
    """Importing CuPy is slow, so the rank dies only in the last step that runs the line."""
    check_kills(cluster, undisturbed, tmp_path, rank, line, library="cupy", only_last=True)
