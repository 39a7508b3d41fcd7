"""Compares a generated loop with DDP, and with itself after a kill.

A result may differ only if a message names a cause that the loop really has. To judge many seeds, run:

    python -m tests.adapters.torch.loops.outcomes FIRST COUNT
"""

from __future__ import annotations

import collections
import gc
import io
import os
import random
import re
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import torch

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.adapters.torch.loops import ranks
from tests.adapters.torch.loops.grammar import Loop, generate, source
from tests.adapters.torch.loops.ranks import DdpRank, Kill, Run

DDP, RESTART = "differs from DDP", "differs after a restart"
AFTER_RESTART = "not bit-identical|a restart may change its result"
OUT_OF_PHASE = r"^FailedPrecondition: .*(out of phase|diverged|disagree|different steps).*"


class Cause(NamedTuple):
    pattern: str
    applies: Callable[[Loop], object]
    excuses: str = ""
    """The difference that a warning with this cause allows."""


def changes_gradients(loop: Loop) -> bool:
    return any(one.clip in ("norm", "data") or one.skip == "nan_to_num" for one in loop.updates)


def uses_own_gradients(loop: Loop) -> bool:
    reads = any(one.skip == "guard" or one.extra_pass == "sam" for one in loop.updates)
    return loop.update_on == "servers" and (reads or changes_gradients(loop))


def steps_repeatedly(loop: Loop) -> bool:
    """A skipped step makes an iteration last until the next step, so the other optimizer then steps twice."""
    return any(one.repeats > 1 for one in loop.updates) or bool(loop.critic and loop.net.skip)


def carries_gradients(loop: Loop) -> bool:
    crossed = loop.critic and loop.crossing and loop.critic.zero == "after"
    return bool(crossed) or any(one.zero == "never" for one in loop.updates)


def lacks_beginning(loop: Loop) -> bool:
    """A fetch after a skipped step looks like the fetch of a critic that steps last."""
    unclear = loop.net.works_after_step or (loop.net.skip and loop.critic_place == "after")
    return bool(loop.critic and (loop.form == "unmarked" or (loop.form == "epochs" and unclear)))


def loses_phase(loop: Loop) -> bool:
    return loop.may_lose_phase or loop.decides_per_rank


WARNINGS = {
    "own gradient": Cause(r"line \d+ of .* uses \.grad.*update_on=", uses_own_gradients, DDP),
    "no mean": Cause(r"local_update=True: .* holds this rank's gradient", lambda loop: loop.local_update),
    "caught NaN": Cause(r"nan .*in tensor", lambda loop: loop.nan_at and loop.net.skip == "catch"),
    "several steps": Cause(r"line \d+ of .* steps .* more than once per iteration.*Run", steps_repeatedly, RESTART),
    "carried gradients": Cause(r"line \d+ of .* gradients of an earlier iteration", carries_gradients, RESTART),
    "unmarked": Cause(r"line \d+ of .* does not mark.*steps\(\)", lambda loop: loop.form == "unmarked", RESTART),
    "other batch": Cause(r"did not draw the same batch", lambda loop: loop.form == "unmarked"),
    "incomplete gather": Cause(ranks.INCOMPLETE, loses_phase),
    "lost weights": Cause(r"repeats step .* its weights are gone", lambda _: True),
}
ERRORS = {
    "changed gradient": Cause(r"gradient was changed.*update_on=", lambda loop: changes_gradients(loop)),
    "NaN": Cause(r"^NonFinite: .* in tensor", lambda loop: loop.nan_at and not loop.scaler and not loop.net.skip),
    "no batch": Cause(r"fetched no batch", lambda loop: loop.form == "epochs" and loop.net.works_after_step),
    "no beginning": Cause(r"with several optimizers, a restart could not find", lacks_beginning),
    "two on the workers": Cause(r"pass a list of optimizers", lambda loop: loop.critic and loop.update_on == "workers"),
    "skipped on one rank": Cause(
        OUT_OF_PHASE + r"(uses this rank's own \.grad|raised NonFinite on rank 1 only)",
        lambda loop: loop.decides_per_rank,
    ),
}
ERRORS_AFTER_RESTART = {
    "skipped on one rank": ERRORS["skipped on one rank"],
    "large gathers": Cause(OUT_OF_PHASE + "gathers did not fit into the 1 MiB", lambda loop: loop.gathers == "large"),
    "restarted out of phase": Cause(
        OUT_OF_PHASE + r"a restart can cause this, because line \d+ of .*(does not mark|more than once per iteration)",
        lambda loop: loop.may_lose_phase,
    ),
}


def named_by(message: str, loop: Loop, causes: dict[str, Cause]) -> str:
    found = [name for name, one in causes.items() if re.search(one.pattern, message) and one.applies(loop)]
    assert found, f"this message names none of the loop's causes: {message}"
    return found[0]


def warned(loop: Loop, run: Run) -> set[str]:
    found = [[named_by(message, loop, WARNINGS) for message in messages] for messages in run.messages]
    for own in found:
        assert sum(WARNINGS[name].excuses == RESTART for name in own) <= 1, f"a process warned twice: {run.messages}"
    return {name for own in found for name in own}


def differences_allowed(loop: Loop, causes: set[str]) -> set[str]:
    allowed = {WARNINGS[name].excuses for name in causes}
    if "no mean" in causes and uses_own_gradients(loop):
        allowed |= {DDP, RESTART}  # A repeated step has no mean either.
    return allowed | ({DDP} if "caught NaN" in causes and loop.decides_per_rank else set())


def judge(loop: Loop, name: str, directory: Path) -> str:
    """Return "exact", "warned: CAUSES", "rejected: CAUSE" or "rejected after a restart: CAUSE", or fail."""
    calm = ranks.run(loop, f"{name}-calm", directory)
    causes = warned(loop, calm)
    if calm.error:
        return f"rejected: {named_by(calm.error, loop, ERRORS)}"
    assert "lost weights" not in causes
    assert "incomplete gather" not in causes or loop.decides_per_rank
    weights = calm.results[0]["weights"]
    assert torch.equal(weights, calm.results[1]["weights"]), "the ranks end with different weights"
    if DDP not in differences_allowed(loop, causes):
        ddp = ranks.run(loop, f"{name}-ddp", directory, kind=DdpRank)
        assert not ddp.error, ddp.error
        torch.testing.assert_close(weights, ddp.results[0]["weights"], rtol=1e-4, atol=1e-5)

    rng = random.Random(name)
    victim = rng.randrange(2)
    kill = Kill(victim, rng.randrange(calm.results[victim]["points"]), rng.choice([0, 0, rng.uniform(0, 0.005)]))
    killed = ranks.run(loop, f"{name}-killed", directory, kill)
    later = warned(loop, killed)
    allowed = differences_allowed(loop, causes | (later & {"no mean"}))
    if killed.error:
        assert RESTART in allowed or loop.decides_per_rank, f"after {kill}, without a warning: {killed.error}"
        return f"rejected after a restart: {named_by(killed.error, loop, ERRORS_AFTER_RESTART)}"
    for before, after in zip(calm.results, killed.results, strict=True):
        if (before["steps"], before["seen"]) != (after["steps"], after["seen"]):
            assert loop.may_lose_phase, f"out of phase after {kill}"
            assert RESTART in allowed, f"out of phase after {kill}, without a warning in the first run"
            causes |= {"other steps after a restart"}
        if not torch.equal(before["weights"], after["weights"]):
            assert RESTART in allowed, f"the weights differ after {kill}, without a warning in the first run"
            said = "\n".join(killed.messages[2])
            assert re.search(AFTER_RESTART, said), f"no warning after {kill}"
    # Without a use of `.grad`, it does not matter that it lacks the mean.
    causes -= set() if uses_own_gradients(loop) else {"no mean"}
    causes -= set() if loop.decides_per_rank else {"caught NaN"}
    return f"warned: {', '.join(sorted(causes))}" if causes else "exact"


def _delete_models() -> None:
    with paramserver.connect() as client:
        for model in client.models():
            if "." not in model.name:
                client.delete(model.name, force=True)


def report(loops: Iterable[tuple[str, Loop]]) -> int:
    """Print the outcome of each loop, and return the number of failures. PARAMSERVER_SERVERS names the servers."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")  # PyTorch warns about a scheduler whose first step was skipped.
    # These calls import what each fork would otherwise import again.
    torch.optim.SGD([torch.zeros(1)], 1.0).step()
    torch.save("host".encode("idna"), io.BytesIO())
    gc.freeze()
    counts = collections.Counter[str]()
    for name, loop in loops:
        with tempfile.TemporaryDirectory() as directory:
            try:
                outcome = judge(loop, name, Path(directory))
            except AssertionError:
                outcome = f"failed: {loop}\n{source(loop, ported=True)}\n{traceback.format_exc(-1)}"
        print(f"{name} {outcome}", flush=True)
        counts[outcome.partition(":")[0]] += 1
        if counts.total() % 20 == 0:
            (cleaner := ranks.FORK.Process(target=_delete_models)).start()
            cleaner.join()
    print(", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items())))
    return counts["failed"]


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    if os.path.isdir("/dev/shm"):
        tempfile.tempdir = "/dev/shm"  # The server's writes then wait for no disk.
    with Cluster(1, options=ServerOptions(flags=("--groups", "2"))) as cluster:
        os.environ["PARAMSERVER_SERVERS"] = cluster.endpoints
        sys.exit(bool(report((f"seed{seed}", generate(seed)) for seed in range(first, first + count))))
