"""`DistributedOptimizer` on a stream: `model.stream` and `step(position=)` (S28 partitions)."""

import runpy
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import paramserver
import paramserver.torch
from paramserver import errors
from tests.simulation.counted_events import MemorySource

MODES = {"asp": paramserver.asp(), "ssp": paramserver.ssp(1), "bsp": paramserver.bsp()}
EVENTS_MAX = 2048
EXAMPLES = Path(__file__).parents[3] / "examples" / "online_learning"


class Counts(torch.nn.Module):
    """Counts each event in a row of a table, and in a parameter that fills two blocks."""

    def __init__(self):
        super().__init__()
        self.seen = paramserver.torch.Embedding(None, 1, max_rows=10_000, init_scale=0)
        self.dense = torch.nn.Parameter(torch.zeros(EVENTS_MAX))

    def forward(self, events):
        keys = torch.tensor(events, dtype=torch.int64)
        return -self.seen(keys).sum() - self.dense[keys].sum()


def opened(servers, name, mode="asp", rank=0, ranks=1, **options):
    net = Counts()
    options |= {"mode": MODES[mode], "reduction": paramserver.Reduction.SUM, "block_bytes": 4096, "timeout": 100}
    sgd = torch.optim.SGD(net.parameters(), lr=1.0)
    return net, paramserver.torch.DistributedOptimizer(
        sgd, net, name=name, servers=servers, rank=rank, ranks=ranks, **options
    )


def step(net, optimizer, events, scale=1.0, **options):
    optimizer.zero_grad()
    (net(events) * scale).backward()
    optimizer.step(**options)


def counts(servers, name, events):
    with paramserver.connect(servers) as client:
        model = client.model(name)
        dense = model.pull(consistency=paramserver.LINEARIZABLE)["dense"][:events]
        rows = model.tables["seen"].lookup(np.arange(events), consistency=paramserver.LINEARIZABLE)[:, 0]
    assert dense.tolist() == rows.tolist()
    return dense.tolist()


@pytest.mark.parametrize("mode", MODES)
def test_two_ranks_count_each_event_once_and_skip_a_bad_batch(servers, mode):
    """Rank 1 has fewer events, and passes over its empty batches. The batch with event 9 has a NaN loss."""
    source = MemorySource(40, 3)

    def work(rank):
        net, optimizer = opened(servers, f"two {mode}", mode, rank, 2, unused="error")
        with optimizer:
            for batch in filter(None, optimizer.model.stream(source, batch_size=8, follow=False)):
                try:
                    step(net, optimizer, batch, float("nan") if 9 in batch else 1.0)
                except errors.NonFinite as error:
                    batch.skip(error)
                    rejections.append(str(error))

    rejections = []
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, range(2)))
    assert counts(servers, f"two {mode}", 43) == [1] * 8 + [0] * 8 + [1] * 27
    assert ["in the batch of partition 0 from 8 to 16" in one for one in rejections] == [True]


@pytest.mark.parametrize("mode", ["asp", "bsp"])
@pytest.mark.parametrize("first_loop", ["stream", "steps"])
def test_the_step_that_track_repeats_takes_no_new_events(servers, mode, first_loop):
    """The first process stops right after a step, so `track` goes back to that step. More events have arrived."""
    name, source, totals = f"tracked {mode} {first_loop}", MemorySource(3), {"events": 0}
    net, optimizer = opened(servers, name, mode)
    with optimizer:
        optimizer.track(totals=totals)
        for _ in optimizer.model.steps(1):
            step(net, optimizer, [])
        for batch in optimizer.model.stream(source) if first_loop == "stream" else optimizer.model.steps(2):
            step(net, optimizer, batch if first_loop == "stream" else [])
            break
    source.append(0, 10)
    net, optimizer = opened(servers, name, mode)
    with optimizer:
        optimizer.track(totals=totals)
        assert optimizer.model.step == 1
        for batch in optimizer.model.stream(source, follow=False):
            step(net, optimizer, batch)
            totals["events"] += len(batch)
    assert (counts(servers, name, 13), totals) == ([1] * 13, {"events": 13})


@pytest.mark.parametrize("mode", ["asp", "bsp"])
def test_step_stores_a_position_and_track_makes_its_batch_pending_again(servers, mode):
    """The third step would be sent during `backward()` if it had no position."""
    net, optimizer = opened(servers, f"position {mode}", mode)
    with optimizer:
        optimizer.track(totals={})
        step(net, optimizer, [0])
        for end in (2, 3, 4):
            optimizer.begin_step()
            step(net, optimizer, [end - 1], position=end)
    net, optimizer = opened(servers, f"position {mode}", mode)
    with optimizer:
        assert (optimizer.model.position, optimizer.model.pending_position) == (4, None)
        optimizer.track(totals={})
        assert (optimizer.model.position, optimizer.model.pending_position) == (3, 4)
        with pytest.raises(errors.FailedPrecondition, match="interrupted push"):
            step(net, optimizer, [4], position=5)
        step(net, optimizer, [3], position=4)
        step(net, optimizer, [4], position=5)
    assert counts(servers, f"position {mode}", 5) == [1] * 5


def test_all_ranks_of_a_resized_asynchronous_model_continue_the_tracked_state(servers):
    """Five steps are divided among two ranks, so the ranks start at different steps. Neither repeats one."""
    source = MemorySource(40, 0)

    def work(rank, ranks):
        totals = {"batches": 0}
        net, optimizer = opened(servers, "resized", "asp", rank, ranks, change=paramserver.Change(ranks=ranks))
        with optimizer:
            optimizer.track(totals=totals)
            for batch in optimizer.model.stream(source, batch_size=8, follow=False):
                step(net, optimizer, batch)
                totals["batches"] += 1
            return optimizer.model.step, totals["batches"]

    assert work(0, 1) == (5, 5)
    source.append(0, 8)
    source.append(1, 8)
    assert [work(rank, 2) for rank in range(2)] == [(4, 6), (3, 6)]
    assert counts(servers, "resized", 56) == [1] * 56


@pytest.mark.parametrize("options", [{"update_on": "workers"}, {"local_update": True}], ids=str)
def test_optimizers_that_cannot_store_a_position_say_so(servers, options):
    net = torch.nn.Linear(1, 1)
    sgd = torch.optim.SGD(net.parameters(), lr=1.0)
    with paramserver.torch.DistributedOptimizer(sgd, net, name=next(iter(options)), servers=servers, **options) as own:
        for call in (lambda: own.model.stream(MemorySource(1)), lambda: own.step(position=1)):
            with pytest.raises(errors.FailedPrecondition, match=r"stream\(\) and step\(position=\)"):
                call()


def test_the_deepfm_example_learns_and_skips_a_malformed_event(servers, tmp_path, monkeypatch, capsys, caplog):
    """A constant prediction has a loss of 0.59 on this stream, and the true probabilities one of 0.51."""
    monkeypatch.setenv("PARAMSERVER_SERVERS", servers)
    runpy.run_path(str(EXAMPLES / "clicks.py"))["produce"](SimpleNamespace(stream=tmp_path, events=22_000))
    (tmp_path / "bad.jsonl").write_text("{\n")
    runpy.run_path(str(EXAMPLES / "deepfm.py"))["train"](paramserver.FileSource(tmp_path), False)
    assert float(capsys.readouterr().out.split()[-1]) < 0.56
    assert "partition 'bad.jsonl' from 0 to 2" in caplog.text
