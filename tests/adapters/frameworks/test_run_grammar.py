"""Generated jobs resume exactly and without a warning, or a message names the cause (J5, J8 and J9)."""

from __future__ import annotations

import contextlib
import uuid

import pytest
import torch

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.torch import Run
from tests.adapters.frameworks.grammar import data, loops
from tests.adapters.frameworks.grammar.cases import Case, generate, outcome
from tests.adapters.frameworks.grammar.stored_by_release import with_track
from tests.adapters.torch.runs import Crash

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning")


@pytest.fixture(scope="module")
def client():
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        yield client


@pytest.mark.parametrize("seed", range(60))
def test_a_generated_job_is_exact_or_names_the_cause(client, seed):
    assert outcome(generate(seed), client) in ("exact", "rejected", "warned")


ORDINARY = [
    *(Case(loop=loop, failures=(5, 8), every=1) for loop in loops.LOOPS if loop != "builtin_enumerate"),
    *(Case(sampler=sampler, every=6, failures=(7,)) for sampler in ("numpy", "counting", *data.STREAMS)),
    *(Case(extra=extra) for extra in ("draws data", "peeks", "validates with workers")),
    *(Case(optimizer=optimizer, every=1) for optimizer in ("within an object", "by hand", "two optimizers")),
    *(Case(change=change) for change in ("rate after Run", "weight decay", "frozen layer")),
    Case(optimizer="accumulating", loop="islice", change="more steps"),
    Case(loader="prefetcher", workers="persistent", augments=True),
    Case(loader="stateful Accelerate", augments=True),
    Case(loader="home-made"),
    *(Case(framework, "steps", failure="stop") for framework in ("Lightning", "Trainer")),
    *(Case(framework, "steps", change="more steps") for framework in ("Lightning", "Trainer")),
]


def differences(case):
    return "-".join(str(value) for value, default in zip(case, Case(), strict=True) if value != default)


@pytest.mark.parametrize("case", ORDINARY, ids=differences)
def test_an_ordinary_job_is_exact(client, case):
    assert outcome(case, client) == "exact"


@pytest.mark.parametrize(
    "case",
    [
        Case(loop="steps", forgets_loader=True),
        Case(loop="builtin_enumerate"),
        Case(workers="persistent", extra="draws data", change="more steps"),
        Case("Lightning", "steps", change="batch size", failure="stop", failures=(7,)),
    ],
    ids=differences,
)
def test_a_job_that_cannot_be_exact_gets_a_warning(client, case):
    assert outcome(case, client) == "warned"


@pytest.mark.parametrize("framework", ["PyTorch", "Lightning", "Trainer"])
def test_a_finished_run_names_another_batch_size(client, framework):
    """The second job has nothing left to train, so it would look like a trial with the new size."""
    assert outcome(Case(framework, change="batch size", failures=(99,)), client) in ("rejected", "warned")


def test_litdata_continues_its_second_epoch_through_its_state_dict(client, tmp_path):
    import litdata

    cache = litdata.streaming.Cache(str(tmp_path), chunk_size=4)
    for at in range(12):
        cache[at] = at
    cache.done()
    cache.merge()

    def samples(name, crash=None):
        loader, seen = (
            litdata.StreamingDataLoader(litdata.StreamingDataset(str(tmp_path), shuffle=True), batch_size=1),
            [],
        )
        with Run(name, servers=client, every=6, loader=loader) as run, contextlib.suppress(Crash):
            for _ in run.epochs(3):
                for batch in loader:
                    if run.step == crash:
                        run.flush()
                        raise Crash
                    seen.append((int(batch), torch.rand(()).item()))
        return seen

    torch.manual_seed(0)
    expected = samples("litdata-expected")
    torch.manual_seed(0)
    assert samples("litdata", 18) + samples("litdata", 24) + samples("litdata") == expected


@pytest.mark.parametrize(
    "case", [Case(augments=True), Case(sampler="numpy", workers="persistent", augments=True)], ids=differences
)
def test_track_resumes_an_ordinary_loader_exactly(client, case):
    name = uuid.uuid4().hex
    results = [with_track(name, client, crash, case) for crash in (2, 4, 7, None)]
    assert results[-1] == with_track(f"{name}-expected", client, None, case)
