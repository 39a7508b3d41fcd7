"""A catalogue of small training scripts, and the verdict that `rehearse` and `chaos run` must reach for each.

Each case edits one of the correct programs in `scripts/`, so that it has one resume bug or one awkward habit. A bug
must show whichever step a kill hits, because a chaos run kills at a random time.
"""

import json
import shlex
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from paramserver.processes.child import tied
from tests.sampling import how_to_repeat

COMMANDS = ("rehearse", "chaos run")
PASSED, FAILED, UNVERIFIED = "passed", "failed", "unverified"
WRONGLY = "resumes wrongly"


class Case(NamedTuple):
    script: str
    edits: dict[str, str]
    verdict: str = PASSED
    finding: str = ""
    """Text that a failed or unverified result contains."""
    workers: int = 2
    wrapper: str = ""
    """A shell script, in which `"$@"` runs the training script."""
    rehearsal: str = ""
    """The finding of `rehearse`, if it differs."""
    steps: int = 12
    """The limit of a rehearsal."""


def bug(script, edits, finding=WRONGLY, **more):
    return Case(script, edits, FAILED, finding, **more)


def before_loop(line):
    return {"    for step in": f"    {line}\n    for step in"}


def after_step(line):
    return {"time.sleep(0.01)": f"time.sleep(0.01)\n        {line}"}


COUNTED = {"for step in model.steps(10**9)": "for count, step in enumerate(model.steps(10**9))"}
BATCH = "np.random.default_rng([rank, step]).random(8, np.float32)"
CREATE = "client.model(name, optimizer=paramserver.sgd(0.1), initial=initial)"
RESTARTS = "os.environ['TORCHELASTIC_RESTART_COUNT']"

CASES = {
    # --- one resume bug each
    "counts its own steps": bug("numpy", COUNTED | {"[rank, step]": "[rank, count]"}),
    "rank 0 draws from one generator": bug(
        "numpy", before_loop("stream = np.random.default_rng(0)") | {BATCH: f"{BATCH} if rank else stream.random(8)"}
    ),
    "the last rank reads an iterator": bug(
        "numpy", before_loop("data = iter(range(10**9))") | {"[rank, step]": "[rank, next(data) if rank else step]"}
    ),
    "warms up again": bug("numpy", COUNTED | {'{"w": gradient}': '{"w": gradient * min(1, (count + 1) / 3)}'}),
    "keeps its own momentum": bug(
        "numpy",
        before_loop("gradient = 0") | {"gradient = weights": "gradient = 0.5 * gradient + weights"},
        rehearsal="track()",
    ),
    "starts from its initial weights": bug("numpy", {"model.pull()": "initial"}),
    "loads its starting checkpoint": bug(
        "numpy",
        {
            "# set-up": f"(start := output / 'start.npz').exists() or {CREATE}.save(start); "
            "client.load(start, replace=True, force=True)"
        },
        "went back from step",
        workers=1,
    ),
    "deletes the old model": bug(
        "numpy",
        {"# set-up": "[client.delete(one.name, force=True) for one in client.models()]"},
        "went back from step",
        workers=1,
    ),
    "names the model after its process": bug(
        "numpy", {'"regression"': 'f"run-{os.getpid()}"'}, "instead of continuing", workers=1, rehearsal="model names"
    ),
    "insists on a new directory": bug("numpy", {"# set-up": "(output / str(rank)).mkdir()"}, "FileExistsError"),
    "takes a started model for a finished one": bug("numpy", before_loop("model.step and sys.exit()"), workers=1),
    "loops over a range": bug(
        "numpy",
        {"model.steps(10**9)": "range(60)", "[rank, step]": "[rank, model.step]"},
        workers=1,
        steps=200,
    ),
    "its wrapper derives the seed from the attempt": bug(
        "numpy",
        {"[rank, step]": "[rank, step, int(os.environ['SEED'])]"},
        wrapper='export SEED=$TORCHELASTIC_RESTART_COUNT\nexec "$@"',
    ),
    "writes its pretrained rows at each start": bug("table", before_loop("table.write(*pretrained)"), workers=1),
    "pulls only the first model": bug(
        "two_models", {"[model.pull() for model in models]": "[models[0].pull(), initial]"}
    ),
    "names the second model after the attempt": bug(
        "two_models",
        {'"critic"': f"'critic' + {RESTARTS}"},
        workers=1,
    ),
    "cupy counts its own steps": bug("cupy", COUNTED | {"[rank, step]": "[rank, count]"}),
    "cupy uploads its initial weights": bug("cupy", {'model.pull()["w"]': 'initial["w"]'}),
    "jax splits a key that starts again": bug(
        "jax", {"own = jax.random.fold_in(key, step)": "key, own = jax.random.split(key)"}
    ),
    "jax counts its own steps": bug(
        "jax", {"step in optimizer.model.steps(10**9)": "step, _ in enumerate(optimizer.model.steps(10**9))"}
    ),
    "torch omits its generator": bug("torch", {", data=data": ""}, workers=1),
    "torch omits its scheduler": bug("torch", {"scheduler=scheduler, ": ""}, workers=1),
    "torch carries a hidden state": bug(
        "torch",
        {
            "    for _ in": "    hidden = 0\n    for _ in",
            "(net(torch.randn(4, 8, generator=data)) - 1)": "(hidden := net(torch.rand(8) + hidden))",
            "scheduler.step()": "scheduler.step(); hidden = hidden.detach()",
        },
        "a restart resets hidden",
        workers=1,
    ),
    "torch never zeroes its gradients": bug(
        "torch", {"optimizer.zero_grad()": "pass"}, "with gradients of an earlier iteration", workers=1
    ),
    "a run omits its counter": bug("run", {"seen=seen, ": ""}, workers=1),
    # --- correct scripts
    "tracks its generator and momentum": Case(
        "numpy",
        {
            "weights = model.pull()": "model.track(stream=(stream := np.random.default_rng(rank)), "
            "gradient=(gradient := np.zeros(8))); weights = model.pull()",
            BATCH: "stream.random(8)",
            "gradient = weights": "gradient[...] = 0.5 * gradient + weights",
        },
    ),
    "validates on rank 0": Case("numpy", after_step("time.sleep(1.5 * (rank == 0 and step % 50 == 5))")),
    "has slow first steps": Case("numpy", COUNTED | after_step("time.sleep(1.0 * (count < 2))")),
    "pushes and then pulls": Case(
        "numpy",
        {"weights = model.push_pull": "model.push", "time.sleep(0.01)": "weights = model.pull(); time.sleep(0.01)"},
    ),
    "saves checkpoints": Case("numpy", after_step("rank or step % 5 or model.save(output / 'last.npz')"), workers=1),
    "ends after a second": Case("numpy", {"10**9": "100"}),
    "spells the servers differently": Case(
        "numpy",
        {
            "connect(": "connect(os.environ['PARAMSERVER_SERVERS'].replace('127.0.0.1', 'localhost'), "
            "session_file=f'{rank}.session', "
        },
    ),
    "trains in two phases": Case(
        "numpy",
        {
            "# set-up": "options = dict(optimizer=paramserver.sgd(1), ranks=ranks, rank=rank, initial=initial)\n"
            "    first = client.model('first', **options)\n"
            "    for _ in first.steps(3): first.push_pull({'w': np.ones(8)}).result()\n"
            "    initial = first.pull()"
        },
    ),
    "its wrapper sets a default cluster": Case(
        "numpy", {}, wrapper='export PARAMSERVER_SERVERS=${PARAMSERVER_SERVERS:-unused}\ncd /\n"$@"\nexit $?'
    ),
    "starts from pretrained rows": Case("table", {}),
    "trains two models in turn": Case("two_models", {}),
    "cupy fills its own arrays": Case("cupy", {}),
    "cupy uses a link": Case(
        "cupy",
        {
            'weights = {"w": cp.asarray(model.pull()["w"])}': "link = paramserver.Link(model); weights = link.pull()",
            'model.push_pull({"w": gradient}, out=weights).result()': "link.put('w', gradient); "
            "link.push_pull().result(); weights = link.load()",
        },
    ),
    "jax compiles in its first step": Case("jax", {}),
    "torch tracks its state": Case("torch", {}),
    "torch accumulates gradients": Case(
        "torch", {"optimizer.step()": "net(torch.ones(8)).sum().backward(); optimizer.step()"}, workers=1
    ),
    "a run names its own storage": Case("run", {}, workers=1),
    # --- scripts whose weights cannot be compared
    "has no seed": Case("numpy", {"[rank, step]": ""}, UNVERIFIED, "not deterministic"),
    "trains asynchronously": Case(
        "numpy", {"initial=initial": "initial=initial, mode=paramserver.ssp(2)"}, UNVERIFIED, "asynchronous"
    ),
}


def names(*scripts, verdicts=(PASSED, FAILED, UNVERIFIED)):
    return [name for name, case in CASES.items() if case.script in scripts and case.verdict in verdicts]


def command_line(case, command, directory, *flags, python=sys.executable):
    """Write the case's files, and return the command that tests them. A chaos run kills each rank once."""
    source = (Path(__file__).parent / f"scripts/with_{case.script}.py").read_text()
    for old, new in case.edits.items():
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    (directory / "train.py").write_text(source)
    script = [python, str(directory / "train.py"), "{run-dir}"]
    if case.wrapper:
        (directory / "job.sh").write_text(case.wrapper)
        script = ["sh", "job.sh", *script]
    if command == "chaos run":
        faults = [{"kind": "kill_worker", "repetitions": case.workers}]
        plan = {"version": 1, "margin": 4, "rest_s": [0, 0], "baseline_s": 0, "faults": faults}
        (directory / "plan.json").write_text(json.dumps(plan))
        flags = "--plan", "plan.json", "--out", "out", *flags
    return [sys.executable, "-m", "paramserver", *command.split(), f"-n{case.workers}", *flags, "--", *script]


def run(case, command, directory, *flags, **how):
    line = command_line(case, command, directory, *flags, **how)
    print(shlex.join(line))
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run(tied(line), cwd=directory, check=False, **options)
    print(done.stdout)
    return done


def result_in(directory):
    return json.loads((directory / "out/chaos.json").read_text())


def check(name, command, directory, **how):
    """Assert that the command judges the case rightly. `rehearse` exits with 1 if it cannot judge a script."""
    print(how_to_repeat())
    case = CASES[name]
    if command == "rehearse":
        done = run(case, command, directory, "--steps", str(case.steps), **how)
        assert done.returncode == (case.verdict != PASSED)
        assert (case.rehearsal or case.finding or "The runs agree up to step") in done.stdout
        return
    done = run(case, command, directory, **how)
    assert done.returncode == (case.verdict == FAILED)
    (line,) = (line for line in done.stdout.splitlines() if line.startswith(f"{case.verdict.capitalize()}: "))
    assert (case.finding or "the weights were bit-identical") in line
