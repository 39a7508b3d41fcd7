"""`Run` in one process: exact resumption, rejected input, and the readers of a run."""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
import types
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import paramserver
from paramserver import errors
from paramserver.cli import main
from paramserver.common import checksum
from paramserver.lab.cluster import Cluster, wait_for
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.run.job import pacing
from paramserver.worker.publish.runs.manifest import manifest_size
from paramserver.worker.publish.runs.opening import write_bytes
from paramserver.worker.publish.runs.store import BlockingCalls
from paramserver.worker.publish.runs.writer import RunWriter
from tests.adapters.torch.runs import Crash, Training, digest, train
from tests.sampling import pairs


@pytest.fixture
def name():
    return f"run-{uuid.uuid4().hex[:8]}"


def linear(width=4, kind=torch.optim.Adam):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, width), nn.Linear(width, 1))
    return {"net": net, "optimizer": kind(net.parameters(), lr=0.1)}


def take_step(net, optimizer):
    net(torch.randn(3, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def complete_run(name, servers, job, steps=2):
    with Run(name, servers=servers, **job) as run:
        for _ in run.steps(steps):
            take_step(**job)


def stored_step(name, servers):
    with paramserver.connect(servers) as client:
        return client.describe(name).published[-1].version


LOADER_SETTINGS = [
    {"peek": True, "own_generator": True},
    {"num_workers": 2},
    {"stateful": True},
    {"stateful": True, "num_workers": 2},
    {"stateful": True, "num_workers": 2, "persistent_workers": True},
]


@pytest.mark.parametrize(
    ("settings", "loop"),
    [
        *(pytest.param({}, loop, marks=pytest.mark.cuda) for loop in ("epochs", "steps")),
        *pairs(LOADER_SETTINGS, ["epochs", "steps"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "-".join(value) or "plain",
)
@pytest.mark.rotating(2)
def test_a_job_that_fails_within_and_between_epochs_equals_plain_pytorch(servers, name, loop, settings):
    """A job crashes four times. It resumes from each stored step and finishes with bit-identical state."""
    outcomes = [train(name, servers, crash, loop, **settings) for crash in (2, 6, 10, 12, None, None)]
    assert [first for first, _ in outcomes] == [0, 1, 5, 9, 11, 15]
    assert outcomes[-2][1] == outcomes[-1][1] == train(loop=loop, **settings)[1]


def test_no_version_is_stored_while_gradients_accumulate(servers, name):
    """The optimizer steps in every third iteration, so `durable_step` advances only in multiples of three."""
    job = linear()
    with Run(name, servers=servers, every=1, **job) as run:
        for step in run.steps(9):
            job["net"](torch.ones(4)).backward()
            if step % 3 == 2:
                take_step(**job)
            run.flush()
            assert run.durable_step == step // 3 * 3


def test_unfrozen_layer_and_added_parameter_group_survive_a_restart(servers, name):
    """A layer joins the optimizer in step 1. After a restart at step 3, the weights are bit-identical."""

    def weights_after(name, steps):
        net = linear()["net"]
        net[0].requires_grad_(False)
        optimizer = torch.optim.Adam(net[1].parameters())
        with Run(name, servers=servers, net=net, optimizer=optimizer) as run:
            for step in run.steps(steps):
                if step == 1:
                    optimizer.add_param_group({"params": net[0].requires_grad_().parameters()})
                take_step(net, optimizer)
        return digest(net.parameters())

    weights_after(name, 3)
    assert weights_after(name, 5) == weights_after(f"{name}-reference", 5)


def test_plain_values_and_unusual_tensors_are_restored_without_sharing_memory(servers, name):
    """Restored tensors keep their values, dtypes and strides. Two equal tensors do not become aliases."""
    values = {
        "bfloat16": torch.randn(3).bfloat16(),
        "transposed": torch.randn(3, 5).T,
        "empty": torch.empty(0, 2),
        "flags": torch.tensor([True, False, True]),
        "complex": torch.randn(2, dtype=torch.complex64),
        "twins": [torch.ones(2), torch.ones(2)],
        "blocks": torch.randn(1_300_001),
    }
    best = types.SimpleNamespace(loss=float("inf"), note="é")
    with Run(name, servers=servers, values=values, best=best, scale=torch.tensor(2.0)) as run:
        list(run.steps(1))
    restored_values, restored, scale = {}, types.SimpleNamespace(), nn.Parameter(torch.tensor(0.0))
    Run(name, servers=servers, values=restored_values, best=restored, scale=scale).close()
    torch.testing.assert_close(restored_values, values, rtol=0, atol=0, check_stride=True)
    assert (restored, scale.item()) == (best, 2)
    assert restored_values["twins"][0].data_ptr() != restored_values["twins"][1].data_ptr()


def test_large_frozen_weights_are_not_stored_and_must_be_unchanged(servers, name):
    """An 8 MiB frozen parameter is left out of the version. Changing one of its values makes a restart raise."""
    job = linear(width=1)
    job["net"].base = nn.Parameter(torch.randn(1 << 21), requires_grad=False)
    complete_run(name, servers, job)
    with paramserver.connect(servers) as client:
        assert client.describe(name).published[-1].size < 100_000
    job["net"].base[5] += 1
    with pytest.raises(errors.SpecMismatch, match="frozen parameter 'base'"):
        Run(name, servers=servers, **job)


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (lambda: linear(width=5), r"'0.weight' is stored as torch.float32 \(4, 4\)"),
        (lambda: linear(kind=torch.optim.SGD), "stored optimizer is Adam, but the script's is SGD"),
        (lambda: linear(kind=lambda weights, lr: torch.optim.Adam(weights, 0.5)), "lr=0.1, but now has lr=0.5"),
        (lambda: {"net": linear()["net"]}, "only the stored run has the object 'optimizer'"),
    ],
)
def test_another_job_under_the_same_name_is_rejected_before_anything_changes(servers, name, other, message):
    """A different shape, optimizer, rate or set of objects raises. The local weights and the stored step are
    unchanged.
    """
    complete_run(name, servers, linear())
    job = other()
    with pytest.raises(errors.SpecMismatch, match=message):
        Run(name, servers=servers, **job)
    assert digest(job["net"].parameters()) == digest(other()["net"].parameters())
    assert stored_step(name, servers) == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"best": 1.0}, "put plain values into a dict"),
        ({"every": 0}, "positive number of steps"),
        ({"net": None}, "parameter of shape .* was not passed"),
        ({"step": {}}, "reserved name"),
    ],
)
def test_invalid_arguments_name_the_cause(servers, name, arguments, message):
    with pytest.raises(errors.InvalidArgument, match=message):
        Run(name, servers=servers, **linear() | arguments)


def test_an_iterator_that_was_created_before_the_run_is_rejected(servers, name):
    job = Training()
    batches = iter(job.loader)
    with job.run(name, servers) as run, pytest.raises(errors.FailedPrecondition, match="only after Run"):
        [job.step(next(batches)) for _ in run.steps(3)]


def test_untracked_loop_variables_cause_a_warning_in_the_first_run(servers, name, caplog):
    """The warnings list the variables that a restart would reset, but not timestamps or copies of tracked values."""
    job, state = Training(), {"kept": 0.5}
    with job.run(name, servers, state=state) as run:
        best, kept, began = float("inf"), state["kept"], time.time()
        for _ in run.epochs(2):
            ahead, total = torch.randn(4, 7), 0.0
            for rows in job.loader:
                job.step(ahead)
                ahead, total, began = rows, total + time.time() - began, time.time()
            best = min(best, total)
            state["kept"] = kept = kept + 1
        assert re.findall("a restart would reset (.*), which", caplog.text) == ["ahead, total", "best"]
        assert (list(run.epochs(2)), "has already finished" in caplog.text) == ([], True)


def test_non_finite_weights_never_replace_a_good_version(servers, name):
    complete_run(name, servers, job := linear())
    job["net"][1].bias.register_hook(lambda gradient: gradient * torch.nan)
    with pytest.raises(errors.NonFinite, match=r"'1\.bias' of net"):
        complete_run(name, servers, job, steps=3)
    assert stored_step(name, servers) == 2


@pytest.mark.parametrize(("how", "stored"), [("exit", 2), ("error", 2), ("sigterm", 3)])
def test_ending_while_an_average_is_swapped_in_stores_only_trained_weights(servers, name, how, stored):
    """The loop ends while the weights are temporarily replaced. A restart gets the weights of a completed step."""
    job, history = linear(), [None]
    with Run(name, servers=servers, every=2, **job) as run, contextlib.suppress(SystemExit):
        with contextlib.suppress(Crash):
            for step in run.steps(9):
                take_step(**job)
                history.append(digest(job["net"].parameters()))
                job["net"][0].weight.data.neg_()
                if step == 2:
                    wait_for(lambda: run.durable_step or None, "the version", 60)
                    if how != "sigterm":
                        raise SystemExit if how == "exit" else Crash
                    signal.raise_signal(signal.SIGTERM)
                job["net"][0].weight.data.neg_()
        with pytest.raises(errors.FailedPrecondition, match="left within an iteration"):
            run.flush()
    with Run(name, servers=servers, **(job := linear())) as run:
        assert (run.step, digest(job["net"].parameters())) == (stored, history[stored])


def test_the_scripts_signal_handler_runs_after_the_step_is_stored(servers, name):
    """SIGUSR1 arrives during the third step. The handler sees `durable_step == 3` and is reinstalled on close."""
    job, seen = linear(), []
    previous = signal.signal(signal.SIGUSR1, handler := lambda *_: seen.append(run.durable_step))
    with Run(name, servers=servers, every=100, **job) as run:
        for step in run.steps(5):
            if step == 2:
                signal.raise_signal(signal.SIGUSR1)
            take_step(**job)
    assert signal.signal(signal.SIGUSR1, previous) is handler
    assert seen == [3]


def test_training_continues_during_an_upload_and_does_not_change_it(servers, name, monkeypatch):
    """An upload is blocked until step 10. The stored version still has the weights of the step that it captured."""
    release, stage, job = threading.Event(), RunWriter.stage, linear()

    async def delayed(self, *arguments):
        await self._to.aside(release.wait)
        return await stage(self, *arguments)

    monkeypatch.setattr(RunWriter, "stage", delayed)
    history = [None]
    with Run(name, servers=servers, **job) as run, paramserver.connect(servers) as client:
        for step in run.steps(20):
            take_step(**job)
            history.append(job["net"][0].weight.detach().clone())
            if step == 10:
                assert run.durable_step == 0
                release.set()
                weights = paramserver.Subscriber(client, name).pull()
    assert weights.version < 10
    assert torch.equal(weights.torch()["0.weight"], history[weights.version])


@contextlib.contextmanager
def run_of_another_thread(name, servers, job):
    with ThreadPoolExecutor(1) as thread, thread.submit(Run, name, servers=servers, **job).result() as run:
        yield run


def test_a_second_job_is_rejected_while_the_first_is_alive(servers, name):
    with (
        run_of_another_thread(name, servers, linear()),
        pytest.raises(errors.RankTaken, match="belongs to another job"),
    ):
        Run(name, servers=servers, **linear())


def test_a_superseded_job_cannot_write_even_after_its_successor_has_ended(servers, name):
    with paramserver.connect(servers) as client, run_of_another_thread(name, client, job := linear()) as old:
        complete_run(name, client, linear())  # The same session takes the lease at once, as after a restart.
        with pytest.raises(errors.RankTaken, match="another job"):
            [take_step(**job) for _ in old.steps(5)]
    assert stored_step(name, servers) == 2


def test_single_lease_extension_is_not_mistaken_for_a_live_job(servers, name, monkeypatch):
    """An election extends a dead job's lease once. The new job keeps waiting and then runs."""
    start, leases = RunWriter.start, [5000, 9000, 8000]

    async def start_after_an_election(writer):
        if leases:
            raise errors.RankTaken("taken", "", holder="old", lease_ends_ms=leases.pop(0))
        return await start(writer)

    monkeypatch.setattr(RunWriter, "start", start_after_an_election)
    complete_run(name, servers, linear())
    assert stored_step(name, servers) == 2


def test_training_continues_without_servers_but_a_start_fails(name, caplog, monkeypatch):
    """While the server is down, a running job warns and a new job raises. The last step is stored after recovery."""
    job = linear()
    with Cluster(1) as cluster, Run(name, servers=cluster.endpoints, every=2, **job) as run:
        for step in run.steps(12):
            take_step(**job)
            if step == 2:
                wait_for(lambda: run.durable_step or None, "the version", 60)
                monkeypatch.setattr(run._job.destination.store, "_stall_s", 0.2)
                cluster.kill(1)
            if step == 9:
                assert "could not store step 4, so a restart would resume at step 2" in caplog.text
                with pytest.raises((errors.Unavailable, errors.DeadlineExceeded)):
                    Run(name, servers=cluster.endpoints, timeout=0.3, **linear())
                monkeypatch.undo()
                cluster.start_server(1)
        assert run.durable_step == stored_step(name, cluster.endpoints) == 12


@pytest.mark.parametrize(
    "size", [1 << 39, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")], ids=["limit", "RAM"]
)
def test_state_that_the_servers_cannot_hold_is_an_error(servers, name, monkeypatch, size):
    """A version that exceeds the size limit or the server's RAM raises, and the previous version remains."""
    complete_run(name, servers, linear())
    stage = RunWriter.stage
    monkeypatch.setattr(RunWriter, "stage", lambda self, step, *_: stage(self, step, size, 2 << 20))
    with pytest.raises(errors.ParameterServerError, match="the servers cannot store run"):
        complete_run(name, servers, linear(), steps=4)
    assert stored_step(name, servers) == 2


def test_runs_and_published_weights_do_not_replace_each_other(servers, name):
    """A publisher opens the name of a run, and a run opens the name of published weights. Both raise SpecMismatch."""
    complete_run(name, servers, linear())
    with paramserver.connect(servers) as client:
        with pytest.raises(errors.SpecMismatch, match="is a run"):
            paramserver.Publisher(client, name)
        with paramserver.Publisher(client, f"{name}-weights") as publisher:
            publisher.publish({"w": np.ones(2)}, version=1)
    with pytest.raises(errors.SpecMismatch, match="not a run"):
        Run(f"{name}-weights", servers=servers, **linear())


def test_plain_pytorch_resumes_exactly_from_a_saved_run(servers, name, tmp_path):
    """Plain PyTorch loads the file from `model save`, including the random state. Its next step is bit-identical."""
    complete_run(name, servers, original := linear())
    take_step(**original)
    assert main(["model", "save", name, str(tmp_path / "run.pt"), "--servers", servers]) == 0
    saved, job = torch.load(tmp_path / "run.pt"), linear()
    for key, stateful in job.items():
        stateful.load_state_dict(saved[key])
    torch.set_rng_state(saved["random"][0]["torch"])
    random.setstate(saved["random"][0]["python"])
    np.random.set_state(saved["random"][0]["numpy"])
    take_step(**job)
    assert (saved["step"], digest(job["net"].parameters())) == (2, digest(original["net"].parameters()))


def test_a_run_is_shown_exported_backed_up_and_deleted(name, tmp_path, capsys):
    """The CLI shows, backs up and deletes a run at step 7. The restored run finishes exactly and exports its
    weights.
    """

    def command(*args):
        assert main([*map(str, args), "--servers", cluster.endpoints]) == 0
        return capsys.readouterr().out

    with Cluster(1) as cluster:
        train(name, cluster.endpoints, crash=8)
        assert "step 7 is stored" in command("model", "show", name)
        assert f"{name}@7" in command("status")
        command("backup", "create", tmp_path / "backup")
        command("model", "delete", name, "--yes")
        assert json.loads(command("model", "list", "--json"))["models"] == []
    with Cluster(1) as cluster:
        command("backup", "restore", tmp_path / "backup")
        assert train(name, cluster.endpoints) == (7, train()[1])
        command("model", "export", name, tmp_path / "weights.safetensors")
        (job := Training()).run(name, cluster.endpoints).close()
    expected = dict(job.net.state_dict())
    exported = paramserver.load_weights(tmp_path / "weights.safetensors").torch()
    torch.testing.assert_close(exported, expected, rtol=0, atol=0)


@pytest.mark.parametrize(("delay_s", "size"), [(0.5, 1000), (0.001, 10**9)])
def test_versions_are_as_frequent_as_the_time_share_and_the_write_limit_allow(delay_s, size):
    """Over a simulated day, uploads use 90% to 101% of the tighter budget: training time or bytes written.

    A step takes one second, and each upload slows three steps.
    """
    pacer, now, versions = pacing.Pacer(), 0.0, 0
    while now < 86_400:
        pacer.step_ended(now := now + 1)
        if pacer.due(now):
            versions += 1
            pacer.copied(now, 0.0, size)
            for _ in range(3):
                pacer.step_ended(now := now + 1 + delay_s / 3)
            pacer.uploaded(3.0)
    assert 0.9 < max(versions * delay_s / now / pacing.TIME_SHARE, versions * size / pacing.BYTES_PER_DAY) < 1.01


@pytest.mark.parametrize(("since_restart_s", "interval_s"), [(0, 20), (420, 30), (5000, 50)])
def test_versions_are_more_frequent_for_a_while_after_a_restart(since_restart_s, interval_s):
    pacer = pacing.Pacer()
    pacer.resumed(0.0, size=1000, costs=[1.0])
    pacer.copied(since_restart_s, 0.0, 1000)
    pacer.uploaded(1.0)
    assert [pacer.due(since_restart_s + interval_s + offset) for offset in (-1, 1)] == [False, True]


@pytest.mark.parametrize(("length_s", "queue_s"), pairs([1000, 1700, 3500, 7000], [0, 86_400]))
def test_allocations_that_are_shorter_than_the_interval_keep_half_of_their_work(length_s, queue_s):
    """The write limit allows a version every two hours. Each allocation is killed earlier, without a warning."""
    size, age_s = pacing.BYTES_PER_DAY // 12, 0
    for _ in range(5):
        pacer, versions = pacing.Pacer(), [0]
        pacer.stores_early = True
        pacer.resumed(0, size, costs=[1.0], age_s=age_s)
        for now in range(1, length_s):
            pacer.step_ended(now)
            if pacer.due(now):
                versions.append(now)
                pacer.copied(now, 1.0, size)
                pacer.uploaded(1.0)
        assert versions[-1] >= length_s / 2
        assert len(versions[1:]) <= 1 + pacing.EARLY_VERSIONS
        age_s = length_s - versions[-1] + queue_s


def test_a_version_in_format_1_is_restored(servers, name):
    data, values = np.fromfile(Path(__file__).parents[2] / "compat" / "run-1.bin", np.uint8), {}
    expected = checksum.digest([data.data[-manifest_size(data.data) :]])
    with paramserver.connect(servers) as client:
        write_bytes(BlockingCalls(client, 60), name, data, expected)
    with Run(name, servers=servers, values=values) as run:
        assert (run.step, values["weights"].tolist(), values["best"]) == (3, [0, 1, 2], 0.25)


def test_closing_a_run_stops_the_workers_of_its_stateful_loader(servers, name):
    job, before = Training(stateful=True, num_workers=2), set(multiprocessing.active_children())
    with job.run(name, servers):
        next(iter(job.loader))
        workers = set(multiprocessing.active_children()) - before
    assert [worker.is_alive() for worker in workers] == [False, False]


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
@pytest.mark.rotating(1)
def test_a_signal_for_all_processes_lets_the_loaders_workers_finish_the_step(servers, name, method):
    """SIGTERM reaches the trainer and its loader worker. The loader keeps working, and the job stores the step and
    exits.
    """
    job = Training(num_workers=1, prefetch_factor=1, multiprocessing_context=method)
    before = set(multiprocessing.active_children())

    def signal_all_and_read_on(run):
        for _ in run.steps(9):
            job.step(next(batches := iter(job.loader)))
            (worker,) = set(multiprocessing.active_children()) - before
            parent = Path(f"/proc/{worker.pid}/stat").read_text().rpartition(")")[2].split()[1]  # or the fork server
            subprocess.run(["sh", "-c", f"kill {worker.pid} {parent} {os.getpid()}"], check=True)
            assert len(list(batches)) == 4

    with job.run(name, servers) as run, pytest.raises(SystemExit, match="143"):
        signal_all_and_read_on(run)
    assert stored_step(name, servers) == 1


def test_the_loaders_workers_end_when_a_signal_has_ended_the_trainer(tmp_path):
    """Outside the loop, SIGTERM ends the trainer at once. The output stays open until its last process has exited."""
    script = f"""
import signal, torch, paramserver.torch
loader = torch.utils.data.DataLoader(range(9), num_workers=1, multiprocessing_context="forkserver")
run = paramserver.torch.Run("job", storage={str(tmp_path)!r}, loader=loader)
for _ in run.steps(1):
    next(batches := iter(loader))
print("ready", flush=True)
signal.pause()
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, start_new_session=True) as trainer:
        try:
            assert trainer.stdout.readline() == b"ready\n"
            os.killpg(trainer.pid, signal.SIGTERM)
            trainer.communicate(timeout=100)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(trainer.pid, signal.SIGKILL)
    assert trainer.returncode == -signal.SIGTERM


def test_loader_workers_can_start_during_uploads(servers, name, caplog):
    job = Training(num_workers=2)
    with job.run(name, servers, every=1) as run:
        for _ in run.steps(10):
            job.step(next(iter(job.loader)))
    assert (run.durable_step, "could not store" in caplog.text) == (10, False)
