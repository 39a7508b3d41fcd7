"""Generates jobs from a grammar, fails and resumes each, and compares it with the same job without paramserver.

python -m tests.adapters.frameworks.grammar.cases FIRST_SEED COUNT

That command prints the seeds that are not exact, in the form of `outcomes.txt`.
"""

from __future__ import annotations

import collections
import gc
import logging.handlers
import os
import random
import sys
import traceback
import uuid
import warnings
from typing import NamedTuple
from unittest import mock

import paramserver
from tests.adapters.frameworks.grammar import causes, data, jobs, loops


class Case(NamedTuple):
    framework: str = "PyTorch"
    loop: str = "epochs"
    loader: str = "DataLoader"
    sampler: str = "shuffle"
    workers: str = ""
    augments: bool = False
    optimizer: str = "SGD"
    extra: str = "none"
    forgets_loader: bool = False
    change: str | None = None
    failure: str = "exception"
    failures: tuple[int, ...] = (6,)
    every: int = 5
    carries: str | None = None
    """A key of `carried.FORMS`. No seed generates these, so that the recorded seeds keep their jobs."""


def generate(seed):
    draw = random.Random(seed)
    framework = draw.choices(list(jobs.FRAMEWORKS), (10, 2, 1))[0]
    loaders = ["DataLoader"] * 3 + ["torchdata"] * 2 + ["prefetcher", "home-made", "Accelerate", "stateful Accelerate"]
    failures = sorted(draw.sample(range(1, 9), draw.choice((1, 1, 2))))
    case = Case(
        framework,
        draw.choice(list(loops.LOOPS) if framework == "PyTorch" else ["epochs", "steps", "islice"]),
        draw.choice({"PyTorch": loaders, "Lightning": loaders[:7], "Trainer": loaders[:1]}[framework]),
        draw.choice(data.SAMPLERS * 2 + data.STREAMS),
        draw.choices(["", "workers", "persistent"], (10, 1, 1))[0] if framework != "Trainer" else "",
        draw.random() < 0.5,
        draw.choice(jobs.OPTIMIZERS),
        draw.choice(jobs.EXTRAS),
        framework == "PyTorch" and draw.random() < 0.04,
        draw.choice(
            [None] * 9 + ["more steps", "more steps", "weight decay", "frozen layer", "rate after Run", *causes.CHANGES]
        ),
        draw.choice(["exception", "stop"]),
        tuple(failures),
        max(1, failures[-1] - draw.choice((0, 0, 1, 2))) if len(failures) == 1 else draw.choice((1, 2, 3)),
    )
    if case.sampler in data.STREAMS and (framework == "Trainer" or case.loader == "prefetcher"):
        case = case._replace(loop="steps") if framework == "Trainer" else case._replace(loader="DataLoader")
    if case.forgets_loader and "run_enumerate" in case.loop:
        case = case._replace(loop="steps")
    return case if is_meaningful(case) else case._replace(change=None)


def is_meaningful(case):
    """Return whether the job has the setting that the case changes, and plain PyTorch can make the same change."""
    if case.change == "batch size" and case.loader == "home-made":  # Its batch size has no standard name.
        return False
    if case.framework != "PyTorch":
        return case.change in (None, "more steps", "rate", "batch size")
    if case.change in ("rate", "weight decay", "frozen layer", "rate after Run"):
        simple = case.optimizer not in ("by hand", "within an object")
        return simple and (case.change != "frozen layer" or case.optimizer in jobs.OPTIMIZERS[:2])
    if case.change == "batch size":
        return case.loop == "steps" and not case.forgets_loader
    return case.change != "schedule" or "schedule" in case.optimizer


def patient():
    """A job that fails waits for its upload, so that its last version does not depend on the machine's load."""
    from paramserver.worker.adapters.pytorch.run.api import Job  # Earlier releases define it in another module.

    return mock.patch(f"{Job.__module__}.CLOSE_S", 60)


def outcome(case, client):
    """Return "exact", "rejected: CAUSE" or "warned: CAUSES". Raise for a silent difference or a false alarm."""
    grace = mock.patch.dict(os.environ, PARAMSERVER_GRACE_S="1e6")
    with patient(), grace, mock.patch("paramserver.worker.adapters.pytorch.run.state.witness.WAIT_S", 60):
        return _outcome(case, client)


def _outcome(case, client):
    job, options = jobs.FRAMEWORKS[case.framework], {"name": uuid.uuid4().hex, "servers": client, "every": case.every}
    logging.getLogger("paramserver").addHandler(messages := logging.handlers.BufferingHandler(1000))
    try:
        for crash in case.failures if case.change != "more steps" else ():
            job(case, options, crash=crash)
        if case.change == "more steps":
            job(case, options, epochs=2)
        change = case.change if client.describe(options["name"]).published else None
        accepts = change in ("weight decay", "frozen layer")
        result, first = job(case, options | {"accept_changes": accepts}, change=change)
    except paramserver.errors.ParameterServerError as error:
        return f"rejected: {causes.named_by(str(error), case)}"
    finally:
        logging.getLogger("paramserver").removeHandler(messages)
        client.delete(options["name"])
    warned = [text for one in messages.buffer if not causes.NOTICES.search(text := one.getMessage())]
    if change not in causes.CHANGES:  # The script has made this change on purpose.
        warned = [text for text in warned if "continues with changes" not in text]
    named = {causes.named_by(text, case) for text in warned}
    if change in causes.CHANGES:
        assert change in named, "the change was not reported"
    elif result == job(case, None, change=change, changed_at=first)[0]:
        # A job without its loader is exact only by chance, so the warning at its first start is true.
        # A later module is lost, although the weights do not depend on it.
        assert named <= {"forgotten loader", "later module"}, f"false alarm: {warned}"
    else:
        assert named, "silent difference"
    return f"warned: {', '.join(sorted(named))}" if named else "exact"


def main(first, count):
    from paramserver.lab.cluster import Cluster  # A released client that imports the cases lacks this module.

    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    counts = collections.Counter()
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        for seed in range(first, first + count):
            try:
                found = outcome(generate(seed), client)
            except Exception as error:
                found = f"failed: {error!r:.300} {traceback.extract_tb(error.__traceback__)[-1].name}"
            gc.freeze()  # The Trainer collects garbage at each start, which would take most of the time.
            counts[found.partition(":")[0]] += 1
            if found != "exact":
                print(seed, found, flush=True)
    print(dict(counts), file=sys.stderr)
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
