"""Short runs of the demo, and checks that it would detect a single wrong weight."""

import contextlib
import io
import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.cli import main
from paramserver.cli.lab.demo import ROUNDS, STEPS, DemoScreen, tell
from paramserver.cli.show import PlainScreen
from paramserver.lab.demos import steps as demo
from paramserver.lab.demos.checks import RunResult
from paramserver.lab.demos.rounds import RoundsOptions, run_rounds_demo
from paramserver.lab.demos.steps import DemoOptions, DemoOutcome
from paramserver.processes.child import tied

pytestmark = pytest.mark.timeout(300)  # Each demo trains twice, possibly on a busy machine.
OPTIONS = DemoOptions(steps=150, margin=5, accuracy_min=0.9, timeout_s=140.0)
KEYS = ["accuracy", "steps", "steps_per_s", "faults", "lost", "duplicated", "bit_identical"]


@dataclass(frozen=True)
class DemoRun:
    code: int
    stdout: str
    stderr: str
    outcome: DemoOutcome | None


@pytest.fixture(scope="module")
def demo_run() -> DemoRun:
    """The result of one run of `paramserver demo --json`, shared by the tests in this module."""
    return run_demo_command()


def run_demo_command(*more: str) -> DemoRun:
    outcomes: list[DemoOutcome] = []
    run_demo = demo.run_demo

    def keep(*arguments: Any) -> DemoOutcome:
        outcomes.append(run_demo(*arguments))
        return outcomes[-1]

    args = ["demo", "--json", "--steps", str(OPTIONS.steps), "--margin", str(OPTIONS.margin)]
    args += ["--timeout", str(OPTIONS.timeout_s), *more]
    if "--mode" not in more:  # The asynchronous demos run with the threshold that users get.
        args += ["--accuracy-min", str(OPTIONS.accuracy_min)]
    out, err = io.StringIO(), io.StringIO()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(demo, "run_demo", keep)
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
            code = main(args)
    return DemoRun(code, out.getvalue(), err.getvalue(), outcomes[0] if outcomes else None)


def test_the_demo_passes(demo_run: DemoRun) -> None:
    """The demo kills a leader and a worker. It reaches the target accuracy with bit-identical weights, and its
    output avoids internal terms.
    """
    assert demo_run.code == 0, demo_run.stderr
    result = json.loads(demo_run.stdout.splitlines()[-1])
    assert list(result) == KEYS
    assert result["steps"] == OPTIONS.steps
    assert result["accuracy"] >= OPTIONS.accuracy_min
    assert (result["lost"], result["duplicated"], result["bit_identical"]) == (0, 0, True)
    assert [fault["kind"] for fault in result["faults"]] == ["kill_leader", "kill_worker"]
    assert all(list(fault) == ["kind", "node", "stall_ms"] and fault["stall_ms"] >= 0 for fault in result["faults"])
    assert "bit-identical: yes" in demo_run.stderr
    assert "kill -9 of server" in demo_run.stderr
    for internal in ("group", "block", "node 0", "absent_ranks"):
        assert internal not in demo_run.stderr, "the demo's output must avoid internal terms"


@pytest.mark.long
def test_bf16_demo_is_bit_identical_to_its_fault_free_run(demo_run: DemoRun) -> None:
    """With bf16 on the wire and in the log, the weights match the fault-free run but differ from the fp32 demo."""
    lossy = run_demo_command("--codec", "bf16")
    assert lossy.code == 0, lossy.stderr
    result = json.loads(lossy.stdout.splitlines()[-1])
    assert (result["lost"], result["duplicated"], result["bit_identical"]) == (0, 0, True)
    assert result["accuracy"] >= OPTIONS.accuracy_min
    assert lossy.outcome is not None
    assert demo_run.outcome is not None
    ends = [
        {record.end.digest for record in outcome.reference.records if record.end}
        for outcome in (lossy.outcome, demo_run.outcome)
    ]
    assert len(ends[0]) == len(ends[1]) == 1
    assert ends[0] != ends[1]
    for key, copies in lossy.outcome.reference.final.blocks.items():
        weights = np.frombuffer(next(iter(copies.values())).weights, np.uint32)
        other = next(iter(demo_run.outcome.reference.final.blocks[key].values())).weights
        assert weights.tobytes() != other
        assert (weights & 0xFFFF).any(), "servers keep fp32"


@pytest.mark.rotating(1, among="other demos")
@pytest.mark.parametrize("mode", ["asp", pytest.param("ssp", marks=pytest.mark.long)])
def test_the_asynchronous_demo_counts_every_push(mode: str) -> None:
    """The final version equals the number of pushes. The verdict detects a flipped bit and a wrong push count."""
    demo_run = run_demo_command("--mode", mode)
    assert demo_run.code == 0, demo_run.stderr
    assert list(json.loads(demo_run.stdout.splitlines()[-1])) == KEYS
    assert demo_run.outcome is not None
    faulted, options = demo_run.outcome.faulted, replace(OPTIONS, mode=mode)
    assert faulted.final.versions == {2 * OPTIONS.steps}
    assert not demo.conclude(options, faulted, None, demo_run.outcome.folder, flip_one_bit).verdict.bit_identical
    one_rank = replace(faulted, records=faulted.records[:1])
    assert demo.conclude(options, one_rank, None, demo_run.outcome.folder).verdict.duplicated
    three_ranks = replace(faulted, records=(*faulted.records, faulted.records[0]))
    assert demo.conclude(options, three_ranks, None, demo_run.outcome.folder).verdict.lost


def flip_one_bit(result: RunResult) -> RunResult:
    """Return the result with the lowest bit of one weight flipped on one replica."""
    blocks = {key: dict(copies) for key, copies in result.final.blocks.items()}
    key = next(iter(blocks))
    node = max(blocks[key])
    copy = blocks[key][node]
    blocks[key][node] = replace(copy, weights=bytes([copy.weights[0] ^ 1]) + copy.weights[1:])
    return replace(result, final=replace(result.final, blocks=blocks))


def test_one_flipped_bit_fails_verdict(demo_run: DemoRun) -> None:
    """One bit is flipped in the recorded result. Both reports show the mismatch, and the exit code is 1."""
    assert demo_run.outcome is not None, demo_run.stderr
    outcome = demo.conclude(
        OPTIONS, demo_run.outcome.faulted, demo_run.outcome.reference, demo_run.outcome.folder, flip_one_bit
    )
    stream = io.StringIO()
    with contextlib.redirect_stdout(io.StringIO()) as out:
        code = tell(STEPS, outcome, stream, plain=True, as_json=True)
    assert code == 1
    assert "bit-identical: no" in stream.getvalue()
    assert "1 of" in stream.getvalue()
    assert json.loads(out.getvalue())["bit_identical"] is False


def test_demo_command_exits_1_on_flipped_bit(demo_run: DemoRun, monkeypatch: pytest.MonkeyPatch) -> None:
    """The full command runs with training replaced by recorded results, one of which has a flipped bit."""
    assert demo_run.outcome is not None, demo_run.stderr
    recorded = iter((flip_one_bit(demo_run.outcome.faulted), demo_run.outcome.reference))
    monkeypatch.setattr(demo, "train", lambda *_: next(recorded))
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        args = ["demo", "--json", "--steps", str(OPTIONS.steps), "--margin", str(OPTIONS.margin)]
        code = main([*args, "--accuracy-min", str(OPTIONS.accuracy_min)])
    assert code == 1
    assert "bit-identical: no" in err.getvalue()
    assert json.loads(out.getvalue().splitlines()[-1])["bit_identical"] is False


def test_interrupted_demo_leaves_nothing_behind(tmp_path: Path) -> None:
    """The demo receives SIGINT once its servers are ready. It exits with 130 and leaves no process or directory."""
    command = tied([sys.executable, "-m", "paramserver", "demo"])
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    ) as process:
        assert process.stdout is not None
        while "servers are ready" not in (line := process.stdout.readline()):
            assert line, "the demo exited before its servers were ready"
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate()
    assert process.returncode == 130, errors
    assert "Traceback" not in errors
    assert list(tmp_path.iterdir()) == []
    assert not any(str(tmp_path) in text_of(path) for path in Path("/proc").glob("[0-9]*/cmdline"))


def text_of(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:  # The process has exited.
        return ""


def test_table_demo_is_bit_identical_after_kills(capsys: pytest.CaptureFixture[str]) -> None:
    """The table demo kills a server and a worker. It passes, and the row count equals admissions minus evictions."""
    assert main(["demo", "--tables", "--steps", "32", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert (summary["bit_identical"], [kill["what"] for kill in summary["kills"]]) == (True, ["server", "worker"])
    assert (
        summary["table"]["admitted"] - summary["table"]["evicted"]
        == summary["table"]["rows"]
        < summary["table"]["admitted"]
    )


@pytest.mark.rotating(1, among="other demos")
def test_rounds_demo_is_bit_identical_to_replay(tmp_path: Path) -> None:
    """Workers join, die and leave, and a server is killed. Replaying the recorded rounds gives identical weights."""
    out, err = io.StringIO(), io.StringIO()
    options = RoundsOptions(between=2, accuracy_min=0.7, folder=tmp_path)
    with contextlib.redirect_stdout(out), PlainScreen(err) as shown:
        outcome = run_rounds_demo(options, DemoScreen(shown))
        code = tell(ROUNDS, outcome, err, plain=True, as_json=True)
    assert code == 0, err.getvalue()
    summary = json.loads(out.getvalue())
    assert summary["bit_identical"] is True
    assert [(event["event"], event["number"]) for event in summary["events"] if event["event"] != "server_killed"] == [
        ("worker_comes", 3),
        ("worker_killed", 1),
        ("worker_comes", 4),
        ("worker_leaves", 2),
    ]
    rounds = json.loads((tmp_path / "rounds.json").read_text())["rounds"]
    assert len({tuple(member["member"] for member in round_record["members"]) for round_record in rounds}) >= 4
