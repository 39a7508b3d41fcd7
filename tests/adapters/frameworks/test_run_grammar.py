"""Generated jobs resume exactly and without a warning, or a message names the cause (J5, J8 and J9)."""

from __future__ import annotations

import contextlib
import re
import uuid
from pathlib import Path

import pytest
import torch

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.torch import Run
from tests.adapters.frameworks.grammar import carried, causes, data, loops
from tests.adapters.frameworks.grammar.cases import Case, generate, outcome
from tests.adapters.frameworks.grammar.stored_by_release import with_track
from tests.adapters.torch.runs import Crash

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning")


@pytest.fixture(scope="module")
def client():
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        yield client


SEEDS = 300
LINES = (Path(__file__).parent / "grammar/outcomes.txt").read_text().splitlines()
RECORDED = {int(seed): found for seed, found in (line.split(" ", 1) for line in LINES)}
"""The expected outcome of each seed below `SEEDS` that is not exact."""
SAMPLE = {*range(8), *{found: seed for seed, found in reversed(RECORDED.items())}.values()}
"""The first seeds, and the first seed of each outcome. `make test-long` runs the others."""


def differences(case):
    return "-".join(str(value) for value, default in zip(case, Case(), strict=True) if value != default)


def parameter(case, *expected, name=None, long=False):
    needs_more = case.framework != "PyTorch" or "Accelerate" in case.loader or "Hugging Face" in case.sampler
    marks = [pytest.mark.libraries] * needs_more + [pytest.mark.long] * long
    return pytest.param(case, *expected, id=name or differences(case), marks=marks)


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        parameter(generate(seed), RECORDED.get(seed, "exact"), name=str(seed), long=seed not in SAMPLE)
        for seed in range(SEEDS)
    ],
)
def test_a_generated_job_has_its_recorded_outcome(client, case, expected):
    assert outcome(case, client) == expected


def test_a_message_counts_only_if_the_job_has_its_cause():
    message = "loader resumed at batch 3; if the loop needs the batch's index, use run.enumerate(loader)"
    assert causes.named_by(message, Case(loop="builtin_enumerate")) == "batch index"
    for text, case in ((message, Case(loop="cycle")), ("the loader is slow", Case(loop="builtin_enumerate"))):
        with pytest.raises(AssertionError, match="names none"):
            causes.named_by(text, case)


ORDINARY = [
    Case(framework="Lightning", augments=True, optimizer="accumulating", failure="stop", failures=(1,), every=1),
    *(Case(loop=loop, failures=(5, 8), every=1) for loop in loops.LOOPS if loop != "builtin_enumerate"),
    *(Case(sampler=sampler, every=6, failures=(7,)) for sampler in ("numpy", "counting", *data.STREAMS)),
    *(Case(extra=extra) for extra in ("draws data", "peeks", "validates with workers")),
    *(Case(optimizer=optimizer, every=1) for optimizer in ("within an object", "by hand", "two optimizers")),
    *(Case(change=change) for change in ("rate after Run", "weight decay", "frozen layer")),
    Case(optimizer="accumulating", loop="islice", change="more steps"),
    Case(loader="prefetcher", workers="persistent", augments=True),
    Case(loader="stateful Accelerate", augments=True),
    Case(loader="home-made"),
    *(Case(carries=form, loop=loop) for form, loop in zip(carried.EXACT, ("epochs", "steps") * 2, strict=True)),
    *(Case(loop=loop, failure="signal", failures=(2, 6), every=99) for loop in ("epochs", "steps", "marked")),
    *(Case(framework, "steps", failure="stop") for framework in ("Lightning", "Trainer")),
    *(Case(framework, "steps", change="more steps") for framework in ("Lightning", "Trainer")),
]


@pytest.mark.parametrize("case", [parameter(case) for case in ORDINARY])
@pytest.mark.rotating(12)
def test_an_ordinary_job_is_exact(client, case):
    assert outcome(case, client) == "exact"


@pytest.mark.parametrize(
    ("case", "cause"),
    [
        parameter(Case(loop="steps", forgets_loader=True), "forgotten loader"),
        parameter(Case(loop="builtin_enumerate"), "batch index"),
        parameter(Case(workers="persistent", extra="draws data", change="more steps"), "changed dataset"),
        parameter(Case("Lightning", "steps", change="batch size", failure="stop", failures=(7,)), "batch size"),
    ],
)
def test_a_job_that_cannot_be_exact_gets_a_warning(client, case, cause):
    kind, _, named = outcome(case, client).partition(": ")
    assert (kind, cause in named.split(", ")) == ("warned", True)


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        parameter(Case(carries="closure"), "warned: different step"),
        parameter(Case(carries="closure", optimizer="by hand"), "warned: different step"),
        parameter(Case(carries="closure", failure="signal", every=99, failures=(5,)), "warned: different step"),
        parameter(Case(carries="forgotten target"), "warned: different step, forgotten tensors"),
        parameter(Case(carries="forgotten tensor"), "warned: different step, forgotten tensors"),
        parameter(Case(carries="module's generator"), "warned: different step, object in a module"),
        parameter(Case(carries="shards"), "rejected: replaced file"),
        parameter(Case(carries="later module"), "rejected: later module"),
    ],
)
def test_state_that_is_not_stored_is_named(client, case, expected):
    assert outcome(case, client) == expected


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        parameter(Case(framework, change="batch size", failures=(99,)), expected)
        for framework, expected in {
            "PyTorch": "warned: batch size, finished run",
            "Lightning": "warned: batch size",
            "Trainer": "rejected: batch size",
        }.items()
    ],
)
def test_a_finished_run_names_another_batch_size(client, case, expected):
    """The second job has nothing left to train, so it would look like a trial with the new size."""
    assert outcome(case, client) == expected


@pytest.mark.libraries
def test_a_stream_keeps_its_shuffle_buffer_after_any_number_of_batches(client, monkeypatch):
    monkeypatch.setattr("paramserver.worker.adapters.pytorch.resume.loaders.REPLAY_MAX", 0)
    monkeypatch.setattr(causes, "NOTICES", re.compile(f"{causes.NOTICES.pattern}|to refill its shuffle buffer"))
    for loader in ("DataLoader", "torchdata"):
        assert outcome(Case(loader=loader, sampler="shuffled Hugging Face", every=6, failures=(7,)), client) == "exact"


@pytest.mark.libraries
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
@pytest.mark.rotating(1)
def test_track_resumes_an_ordinary_loader_exactly(client, case):
    name = uuid.uuid4().hex
    results = [with_track(name, client, crash, case) for crash in (2, 4, 7, None)]
    assert results[-1] == with_track(f"{name}-expected", client, None, case)
