"""Runs the Python code blocks of the guide and the scripts in examples/."""

from __future__ import annotations

import multiprocessing
import os
import re
import runpy
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL
from tests.process.step_gate import StepGate

ROOT = Path(__file__).parents[2]
LAUNCHED_STEPS = 90
DOCUMENTED = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A single server, which is enough because these tests inject no server faults."""
    with Cluster(1, options=SMALL) as running:
        yield running


def blocks(name: str) -> list[str]:
    """Return a page's Python code blocks, except the PyTorch blocks, which `make test-torch` runs."""
    code_blocks = re.findall(r"```python\n(.*?)```", (ROOT / name).read_text(), re.DOTALL)
    return [block for block in code_blocks if "torch." not in block]


def environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


@pytest.mark.parametrize("page", ["client.md", "diloco.md", "locks.md"])
def test_guide_code_blocks_run(page: str, cluster: Cluster, tmp_path: Path) -> None:
    """Each Python block runs as a script, with only the server addresses replaced, and exits with 0."""
    code_blocks = blocks(f"docs/guide/{page}")
    assert code_blocks, f"{page} shows no Python any more"
    for block in code_blocks:
        assert DOCUMENTED in block
        result = subprocess.run(
            [sys.executable, "-c", block.replace(DOCUMENTED, cluster.endpoints)],
            cwd=tmp_path,
            env=environment(),
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(("page", "steps"), [("learning-rate.md", 1), ("partial-gradients.md", 2)])
def test_guide_code_fragments_run(page: str, steps: int, cluster: Cluster) -> None:
    """The test defines the names that a page leaves to the reader. The fragments then train the expected steps."""
    ones = {"w": np.ones((4, 2), np.float32), "b": np.ones(2, np.float32)}
    with paramserver.connect(cluster.endpoints) as client:
        names: dict[str, Any] = {
            "paramserver": paramserver,
            "client": client,
            "model": client.model(page, ones, optimizer=paramserver.sgd(0.1), rank=0, initial=ones),
            "initial": ones,
            "gradients": ones,
            "micro_batches": [0, 1],
            "gradient_of": lambda _batch: ones,
            "backward_pass": lambda *_weights: ones.items(),
        }
        for block in blocks(f"docs/guide/{page}"):
            exec(block, names)
        assert names["model"].step == steps
        assert (names["weights"]["b"] < 1).all()


@pytest.mark.parametrize("name", ["accumulate", "asyncio", "cupy", "numpy"])
def test_example_without_arguments_prints_usage(name: str) -> None:
    example = [sys.executable, str(ROOT / f"examples/custom_loops/embed_{name}.py")]
    result = subprocess.run(example, env=environment(), capture_output=True, text=True)
    assert f"python examples/custom_loops/embed_{name}.py {DOCUMENTED}" in result.stderr
    assert "Traceback" not in result.stderr


def test_numpy_example_converges_identically_on_two_ranks(cluster: Cluster, tmp_path: Path) -> None:
    """Two processes run embed_numpy.py. Both print the same digest and a bias close to 1."""
    ranks = [
        subprocess.Popen(
            [sys.executable, str(ROOT / "examples/custom_loops/embed_numpy.py"), cluster.endpoints, str(rank), "90"],
            cwd=tmp_path,
            env=environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in (0, 1)
    ]
    try:
        outputs = [rank.communicate() for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
    digests = set()
    for rank, (out, error) in zip(ranks, outputs, strict=True):
        assert rank.returncode == 0, error
        digests.add(re.search(r"digest ([0-9a-f]+), b = (1\.0|0\.99)", out).group(1))
    assert len(digests) == 1


def launched(servers: str, model: str, gate: StepGate | None = None) -> subprocess.Popen[str]:
    example = [sys.executable, str(ROOT / "examples/custom_loops/embed_launch.py")]
    words = ["launch", "-n", "2", "--servers", servers, "--", *(gate.command(example) if gate else example)]
    return subprocess.Popen(
        [sys.executable, "-m", "paramserver", *words, str(LAUNCHED_STEPS), model],
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def digests(out: str) -> dict[str, str]:
    """Return the final digest of each rank from the launcher's output."""
    words = rf"^\[(\d)\] step {LAUNCHED_STEPS}, digest ([0-9a-f]+), w\[1\] = (?:1\.0|0\.99)"
    return dict(re.findall(words, out, re.MULTILINE))


@pytest.mark.rotating(2, among="examples with kills")
def test_launch_example_is_bit_identical_after_worker_kill(cluster: Cluster, tmp_path: Path) -> None:
    """Rank 1 is killed after step 50, and the launcher restarts it. The digests match an undisturbed run."""
    gate = StepGate(tmp_path)
    gate.allow(60)  # The job must not finish before the kill.
    with launched(cluster.endpoints, "disturbed", gate) as job:
        try:
            assert job.stdout is not None
            assert job.stderr is not None
            pids = [int(pid) for pid in re.findall(r"\d+", job.stderr.readline().partition("processes")[2])]
            while (line := job.stdout.readline()) != "[1] step 50\n":
                assert line, job.stderr.read()
            os.kill(pids[1], signal.SIGKILL)
            gate.allow(LAUNCHED_STEPS)
            # communicate() would miss the output that readline() has buffered.
            out, error = job.stdout.read(), job.stderr.read()
            job.wait()
        finally:
            job.kill()
    assert job.returncode == 0, error
    assert re.search(r"rank 1 was killed by SIGKILL after [\d.]+ s: restart 1 of 3", error), error

    with launched(cluster.endpoints, "undisturbed") as job:
        try:
            reference, error = job.communicate()
        finally:
            job.kill()
    assert job.returncode == 0, error
    assert set(digests(reference)) == {"0", "1"}, reference
    assert digests(out) == digests(reference), out
    assert len(set(digests(out).values())) == 1


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("embed_asyncio.py", r"rank 0: version 150, digest ([0-9a-f]+), b = (1\.0|0\.99).*\nrank 1: .* digest \1, b"),
        ("embed_cupy.py", r"numpy: step 200, loss 0\.[01]\d+"),
        ("embed_accumulate.py", r"step 150, b = (1\.0|0\.99)"),
    ],
)
@pytest.mark.rotating(1)
def test_finished_example_explains_how_to_start_over(name: str, words: str, cluster: Cluster, tmp_path: Path) -> None:
    """A second run has nothing to train and prints a delete command. After that command, the example trains again."""
    command = [sys.executable, str(ROOT / "examples/custom_loops" / name), cluster.endpoints]

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result

    first, again = run(*command), run(*command)
    assert re.search(words, first.stdout), first.stdout
    assert re.search(words, again.stdout), again.stdout
    assert "nothing to train" not in first.stderr
    match = re.search(r"nothing to train: .*; to start over: paramserver (model delete .*)", again.stderr)
    assert match, again.stderr
    assert entry.run([*shlex.split(match.group(1)), "--yes"]) == 0
    assert "nothing to train" not in run(*command, "2").stderr


def test_docs_and_examples_use_distinct_model_names() -> None:
    """No two files use the same model name, so a reader can run all of them on one cluster."""
    users: dict[str, set[str]] = {}
    pages = [
        page for page in (ROOT / "docs").rglob("*.md") if page.parent.name != "reference"
    ]  # It has only fragments.
    for path in (ROOT / "README.md", *pages, *(ROOT / "examples").glob("*/*.py")):
        text = path.read_text(encoding="utf-8")
        names = re.findall(r"client\.model\(\s*\"([\w-]+)\"", text)
        names += re.findall(r"(?:named_parameters\(\)|net), name=\"([\w-]+)\"", text)
        names += re.findall(r"jax\.optimizer\(client, \"([\w-]+)\"", text)
        for name in names:
            users.setdefault(name, set()).add(path.name)
    assert len(users) >= 6
    shared = {name: pages for name, pages in users.items() if len(pages) > 1}
    assert shared == {}


def listed_rounds(cluster: Cluster) -> str:
    words = ["model", "rounds", "diloco-numpy", "--json", "--servers", cluster.endpoints]
    result = subprocess.run([sys.executable, "-m", "paramserver", *words], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.timeout(180)
@pytest.mark.rotating(2, among="examples with kills")
def test_diloco_example_replays_bit_identically_after_member_kill(cluster: Cluster, tmp_path: Path) -> None:
    """One of two members is killed. Replaying the listed rounds offline gives the same result (E7 listed-rounds)."""
    # Extend the grace period. Otherwise a stalled member could miss all of these few rounds.
    text, changed = re.subn(
        r"grace=[\d.]+", "grace=10.0", (ROOT / "examples/elastic_training/diloco_numpy.py").read_text()
    )
    assert changed == 1
    (tmp_path / "diloco_numpy.py").write_text(text)
    script = [sys.executable, str(tmp_path / "diloco_numpy.py"), cluster.endpoints]
    gate = StepGate(tmp_path)
    members = [cluster.start_child(f"member {number}", gate.command([*script, "--rounds", "5"])) for number in range(2)]
    cluster.wait_for(lambda: gate.arrived() == 2, "both to be ready for the first round", 60.0)
    gate.allow(3)  # The remaining rounds run after the kill.

    def reached(count: int, round_: int) -> bool:
        """Return whether round `round_` or a later round had `count` members."""
        logged_rounds = re.findall(r"round (\d+): .*members \[(.*)\]", members[0].log.read_text())
        return any(
            int(number) >= round_ and len(member_list.split(",")) == count for number, member_list in logged_rounds
        )

    cluster.wait_for(lambda: reached(2, 1), "a round with both members", 60.0)
    members[1].kill()
    gate.allow(5)
    cluster.wait_for(lambda: reached(1, 4), "a round without the killed member", 60.0)
    assert members[0].wait(90.0) == 0, members[0].last_words()
    file = tmp_path / "rounds.json"
    file.write_text(listed_rounds(cluster))
    again = subprocess.run([*script[:2], "--replay", str(file)], env=environment(), capture_output=True, text=True)
    assert again.returncode == 0, again.stderr
    assert again.stdout.splitlines()[-1] == members[0].log.read_text().splitlines()[-1]
    finished = subprocess.run([*script, "--rounds", "5"], env=environment(), capture_output=True, text=True)
    assert "nothing to train" not in members[0].log.read_text()
    assert re.search(r"nothing to train: .* at round 5 of 5 .* paramserver model delete diloco-numpy", finished.stderr)


@pytest.mark.timeout(120)
def test_rollouts_example_runs_and_resumes(cluster: Cluster, tmp_path: Path) -> None:
    """The example runs for 12 versions and then resumes for 3. Each run reports the lag of every batch."""
    script = [
        sys.executable,
        str(ROOT / "examples/reinforcement_learning/rollouts.py"),
        cluster.endpoints,
        "--rollouts",
        "2",
    ]
    for versions, line in ((12, "version 10: "), (3, "")):
        result = subprocess.run(
            [*script, "--versions", str(versions)],
            cwd=tmp_path,
            env=environment(),
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, result.stderr
        assert line in result.stdout
        behind = re.findall(r"^(\d) behind #* (\d+)$", result.stdout, re.MULTILINE)
        assert [int(many) for many, _ in behind] == [0, 1, 2, 3, 4]
        assert sum(int(batches) for _, batches in behind) == versions


def test_rollouts_example_replaces_dead_worker() -> None:
    """A mock rollout worker's pipe closes. The example starts exactly one replacement and reads from it."""
    ends: list[Any] = []

    class Rollouts(runpy.run_path(str(ROOT / "examples/reinforcement_learning/rollouts.py"))["Rollouts"]):  # type: ignore[misc]
        def add(self) -> None:
            ours, theirs = multiprocessing.Pipe(duplex=False)
            self.running[ours] = None
            ends.append(theirs)
            theirs.send(len(ends))

    rollouts = Rollouts("")
    rollouts.add()
    played = rollouts.played()
    assert next(played) == 1
    ends[0].close()
    assert next(played) == 2
    assert len(rollouts.running) == 1


def test_rollouts_example_rejects_plot_without_matplotlib(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda _name: None)
    monkeypatch.setattr(sys, "argv", ["rollouts.py", "nowhere", "--plot", "rollouts.png"])
    with pytest.raises(SystemExit):
        runpy.run_path(str(ROOT / "examples/reinforcement_learning/rollouts.py"), run_name="__main__")
    assert "--plot needs matplotlib" in capsys.readouterr().err
