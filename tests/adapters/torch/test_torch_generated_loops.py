"""Generated loops equal DDP and resume exactly after a kill, or a message names the true cause."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from paramserver.processes.child import tied
from tests.adapters.forked.python import python
from tests.adapters.torch.loops import outcomes
from tests.adapters.torch.loops.grammar import Loop, Update, generate
from tests.sampling import rotating

SEEDS = [*range(1000, 1071), *range(1100, 1150), *range(1200, 1279)]
JUDGE = """
import sys
from tests.adapters.torch.loops.grammar import Loop, Update
from tests.adapters.torch.loops.outcomes import report
sys.exit(report([({name!r}, {loop!r})]))
"""


def outcome(servers, name, loop):
    """Judge the loop in a process without threads, which can fork the ranks."""
    command, environment = [python(), "-c", JUDGE.format(name=name, loop=loop)], {"PARAMSERVER_SERVERS": servers}
    options = {"env": os.environ | environment, "cwd": Path(__file__).parents[3], "capture_output": True, "text": True}
    done = subprocess.run(tied(command), check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()[0].removeprefix(f"{name} ")


@pytest.mark.parametrize("seed", rotating(SEEDS, 6))
def test_a_generated_loop_is_exact_or_names_its_cause(servers, seed):
    assert outcome(servers, f"seed{seed}", generate(seed)).startswith(("exact", "warned", "rejected"))


KNOWN = {
    "rate": (Loop(net=Update(rate="between once"), blocks=True, lagging=1), "exact"),
    "local-rate": (Loop(net=Update(rate="between"), local_update=True, blocks=True, lagging=0), "exact"),
    "gan": (Loop(critic=Update(rate="scheduler"), crossing=True, blocks=True, lagging=1), "exact"),
    "local-gan": (Loop(critic=Update(), crossing=True, local_update=True, blocks=True), "exact"),
    "guard": (Loop(net=Update(skip="guard", clip="norm"), nan_at=2, update_on="workers"), "exact"),
    "nan_to_num": (Loop(net=Update(skip="nan_to_num"), nan_at=2, update_on="workers"), "exact"),
    "own-guard": (Loop(net=Update(skip="guard"), nan_at=3, blocks=True), "warned: own gradient"),
    "unscaled": (Loop(net=Update(clip="data"), scaler="unscale"), "rejected: changed gradient"),
    "ppo": (Loop(net=Update(repeats=4), gathers="small", target="large"), "warned: several steps"),
    "carried": (Loop(net=Update(zero="never")), "warned: carried gradients"),
}


@pytest.mark.parametrize("name", rotating(KNOWN, 2))
def test_a_known_loop_has_its_outcome(servers, name):
    assert outcome(servers, name, KNOWN[name][0]) == KNOWN[name][1]


def test_a_message_counts_only_if_the_loop_has_its_cause():
    message = "line 3 of loop.py steps model 'm' more than once per iteration; use paramserver.torch.Run"
    assert outcomes.named_by(message, Loop(net=Update(repeats=2)), outcomes.WARNINGS) == "several steps"
    with pytest.raises(AssertionError, match="names none"):
        outcomes.named_by(message, Loop(), outcomes.WARNINGS)
