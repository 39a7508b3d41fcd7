"""The "paramserver" backend of torch.distributed. Ranks are threads, each with its own default process group."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn import all_gather
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.multi_threaded_pg import ThreadLocalWorld
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver
from paramserver.errors import DeadlineExceeded, FailedPrecondition, InvalidArgument
from paramserver.worker.adapters import run_identity
from paramserver.worker.adapters.pytorch.optimizer.collectives import backend
from paramserver.worker.adapters.pytorch.optimizer.collectives.exchange import BYTES_MAX, CollectiveExchange
from tests.adapters import devices
from tests.adapters.torch.ranks import Job

_launches = itertools.count()


class Crash(Exception):
    pass


class Launch(Job):
    """Runs a script on two ranks, and runs it again on a rank that raises Crash."""

    def __init__(self, servers, monkeypatch):
        super().__init__(servers, 2)
        self._monkeypatch = monkeypatch
        self.relaunch()

    def relaunch(self):
        self._monkeypatch.setenv("PARAMSERVER_LAUNCH", f"{self.name}.{next(_launches)}")

    def process(self, script, rank):
        run_identity._openings.first.clear()  # a new process has opened no model
        dist.init_process_group("paramserver", rank=rank, world_size=2, timeout=timedelta(seconds=60))
        try:
            return script(rank)
        finally:
            dist.destroy_process_group()
            del backend._exchanges[os.environ["PARAMSERVER_LAUNCH"], rank]

    def start(self, script):
        def supervise(rank):
            while True:
                try:
                    return self.process(script, rank)
                except Crash:
                    continue
                except FailedPrecondition as error:
                    return str(error)

        return self.run(supervise)

    @contextlib.contextmanager
    def training(self, rank):
        """An optimizer, and a function that makes a step."""
        net = torch.nn.Linear(2, 1)

        def step():
            optimizer.zero_grad()
            net(torch.full((2,), rank + 1.0)).sum().backward()
            optimizer.step()

        with self.wrap(torch.optim.SGD(net.parameters(), lr=0.1), net, rank) as optimizer:
            yield optimizer, step


@pytest.fixture
def launch(servers, monkeypatch):
    monkeypatch.setenv("PARAMSERVER_SERVERS", servers)
    monkeypatch.setattr(dist.distributed_c10d, "_world", ThreadLocalWorld())
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # init_process_group replaces it
    torch._C._distributed_c10d._set_thread_isolation_mode(True)
    yield Launch(servers, monkeypatch)
    torch._C._distributed_c10d._set_thread_isolation_mode(False)


def total(value):
    tensor = torch.tensor(value)
    dist.all_reduce(tensor)
    return tensor.item()


@pytest.mark.cuda
def test_every_operation_gives_the_result_that_pytorch_documents(launch):
    """Two ranks call each supported reduction, tensor collective and object collective, and check the values."""

    def script(rank):
        assert (dist.get_rank(), dist.get_world_size(), dist.get_backend()) == (rank, 2, "paramserver")
        assert list(torch.utils.data.DistributedSampler(range(4), shuffle=False)) == [rank, rank + 2]
        dist.barrier()
        expected = {"SUM": 18, "AVG": 9, "PRODUCT": 72, "MIN": 6, "MAX": 12, "BAND": 4, "BOR": 14, "BXOR": 10}
        for name, result in expected.items():
            dist.all_reduce(value := torch.tensor(6 + 6 * rank), getattr(dist.ReduceOp, name))
            assert value.item() == result, name

        def own():
            return torch.tensor([1, 2], dtype=torch.bfloat16, device=devices.DEVICE) + 2 * rank

        work = dist.all_reduce(value := own().requires_grad_(), async_op=True, group=dist.new_group())
        assert work.wait()
        assert value.tolist() == work.get_future().wait()[0].tolist() == [4, 6]
        dist.reduce(value := own(), 1)
        assert value.tolist() == ([4, 6] if rank else [1, 2])
        dist.broadcast(value := own(), 1)
        assert value.tolist() == [3, 4]
        dist.all_gather(values := [own(), own()], own())
        assert torch.cat(values).tolist() == [1, 2, 3, 4]
        dist.all_gather_into_tensor(value := own().repeat(2), own())
        assert value.tolist() == [1, 2, 3, 4]
        dist.gather(own(), values := [own(), own()] if rank else None, 1)
        assert not rank or torch.cat(values).tolist() == [1, 2, 3, 4]
        dist.scatter(value := own(), [own() * 2, own() * 3] if rank else None, 1)
        assert value.tolist() == ([9, 12] if rank else [6, 8])
        dist.reduce_scatter(value := own(), [own(), own() * 2])
        assert value.tolist() == ([8, 12] if rank else [4, 6])
        dist.reduce_scatter_tensor(value := own()[:1], own())
        assert value.tolist() == [4 + 2 * rank]

        dist.all_gather_object(objects := [None, None], {"rank": "x" * rank})
        assert objects == [{"rank": ""}, {"rank": "x"}]
        dist.broadcast_object_list(objects := [rank, range(rank + 3)], 1)
        assert objects == [1, range(4)]
        dist.gather_object(rank, objects := None if rank else [None, None], 0)
        assert rank or objects == [0, 1]
        dist.scatter_object_list(objects := [None], ["a", "bc"], 0)
        assert objects == [["a", "bc"][rank]]

    assert launch.start(script) == [None, None]


def test_the_size_limit_is_exact_and_both_ranks_reject_more_without_waiting(launch):
    """A tensor of exactly `BYTES_MAX` bytes is sent. One more byte raises on both ranks, and the group stays usable."""

    def script(rank):
        dist.broadcast(value := torch.arange(BYTES_MAX // 8) * rank, 1)
        assert torch.equal(value, torch.arange(BYTES_MAX // 8))
        for call in (dist.all_reduce, lambda tensor: dist.broadcast(tensor, 0)):
            with pytest.raises(InvalidArgument, match=f"{BYTES_MAX + 1} bytes exceeds the limit of {BYTES_MAX}"):
                call(torch.zeros(BYTES_MAX + 1, dtype=torch.uint8))
        with pytest.raises(InvalidArgument, match="exceeds the limit"):
            dist.all_gather_object([None, None], bytes(BYTES_MAX * rank))
        return total(rank + 1)

    assert launch.start(script) == [3, 3]


def sharded(net):
    return fully_shard(net, mesh=dist.init_device_mesh("cpu", (2,)))


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("send", lambda x: dist.send(x, 1)),
        ("recv", lambda x: dist.recv(x)),
        ("send", lambda x: dist.batch_isend_irecv([dist.P2POp(dist.isend, x, 1)])),
        ("all_to_all_single", lambda x: dist.all_to_all_single(x, x.clone())),
        ("a group of only some ranks", lambda x: dist.barrier(dist.new_group([0]))),
        ("another backend", lambda x: dist.barrier(dist.new_group(backend="gloo"))),
        ("DistributedDataParallel", lambda x: DistributedDataParallel(torch.nn.Linear(2, 2))),
        ("FSDP", lambda x: sharded(torch.nn.Linear(2, 2))(x)),
        ("FSDP", lambda x: sharded(torch.nn.Linear(2, BYTES_MAX))(x)),
        ("FSDP2", lambda x: Job("unused").wrap(paramserver.sgd(1.0), sharded(torch.nn.Linear(2, 2)))),
    ],
)
def test_unsupported_operation_raises_an_error_that_names_it(launch, name, call):
    with pytest.raises((FailedPrecondition, RuntimeError), match=f'{name}.* is not supported by the "paramserver"'):
        launch.process(lambda rank: call(torch.ones(2)), 0)


def test_backend_requires_the_launcher_and_leaves_gloo_rendezvous_unchanged(launch, monkeypatch):
    monkeypatch.delenv("PARAMSERVER_LAUNCH")
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    with pytest.raises(FailedPrecondition, match="paramserver launch"):
        dist.init_process_group("paramserver")
    with pytest.raises(ValueError, match="MASTER_ADDR"):
        dist.init_process_group("gloo", rank=0, world_size=1)


def test_collective_timeout_names_the_missing_rank(launch):
    """Only rank 0 calls `all_reduce`. The call times out, and the error reports that rank 1 sent no value."""

    def script(rank):
        exchange = dist.group.WORLD.exchange
        exchange._model(None)
        for exchange.timeout in (2, 10, 60):  # the servers name the rank after one second, or later under load
            with pytest.raises(DeadlineExceeded, match=r"all_reduce.*call \d in the set-up") as raised:
                total(1)
            if "no value from rank 1" in str(raised.value):
                return
        raise raised.value

    launch.process(script, 0)


def test_ranks_that_make_different_calls_both_raise(launch):
    for error in launch.start(lambda rank: total(1) if rank else dist.barrier()):
        assert "barrier" in error
        assert "all_reduce(SUM) of int64[]" in error


@pytest.mark.parametrize("early", [False, True], ids=["after", "before"])
def test_a_rank_that_restarts_at_any_call_gets_the_value_of_that_call(launch, early):
    """Rank 1 crashes before or after each of 20 identical-looking calls. Every call still returns its own sum."""
    crashed = set()

    def call(rank, label):
        def crash():
            if rank and label not in crashed:
                crashed.add(label)
                raise Crash

        number = int.from_bytes(label.encode()) % 1_000_003
        if early:
            crash()
        assert total(number * (rank + 1)) == 3 * number, label
        crash()

    def script(rank):
        call(rank, "set-up")
        with launch.training(rank) as (optimizer, step):
            loader = StatefulDataLoader(range(3))
            optimizer.track(loader=loader)
            call(rank, "before the loop")
            for epoch in optimizer.epochs(2):
                call(rank, f"epoch {epoch}")
                for batch in loader:
                    call(rank, f"before {3 * epoch + batch.item()}")
                    step()
                    call(rank, f"after {3 * epoch + batch.item()}")
                call(rank, f"end of {epoch}")
            call(rank, "after the loop")
        call(rank, "closed")

    assert launch.start(script) == [None, None]
    assert len(crashed) == 20


def test_a_restart_passes_through_finished_loops_and_a_loop_that_was_left_early(launch):
    """Rank 1 crashes in and after a series of three loops. Both ranks get the same results between the loops."""
    crashes = {3, 5, "closed"}

    def crash(rank, point):
        if rank and point in crashes:
            crashes.remove(point)
            raise Crash

    def script(rank):
        totals = []
        with launch.training(rank) as (optimizer, step):
            optimizer.track()
            for until in (2, 4, 100):
                totals.append(total(optimizer.model.step))
                for number in optimizer.model.steps(until):
                    step()
                    crash(rank, number)
                    if total(number) == 10:
                        break
            totals.append(total(optimizer.model.step))
        crash(rank, "closed")
        return [*totals, total(7)]

    assert launch.start(script) == [[0, 4, 8, 12, 14]] * 2
    assert not crashes


@pytest.mark.parametrize("last", [False, True])
def test_restart_past_a_collective_without_track_raises(launch, last):
    """Without track(), rank 1 restarts after a step and skips an all_reduce. Rank 0's error recommends track()."""
    crashes = [2 if last else 1]

    def script(rank):
        with launch.training(rank) as (optimizer, step):
            for number in optimizer.model.steps(3):
                step()
                if rank and number in crashes:
                    crashes.clear()
                    raise Crash
                try:
                    total(1)
                except FailedPrecondition as error:
                    errors.append(str(error))

    errors = []
    assert launch.start(script) == [None, None]
    (error,) = errors
    assert "the ranks [1] left the run or were restarted past all_reduce" in error
    assert "track()" in error


@pytest.mark.parametrize("change", ["skips", "adds"])
def test_a_restarted_rank_that_makes_other_set_up_calls_gets_an_error(launch, change):
    """A restarted script skips or adds a collective before its loop. Both ranks raise and describe the mismatch."""

    def script(rank):
        if not (restarted and change == "skips"):
            total(1)
        total(2)
        if restarted:
            total(3)
        with launch.training(rank) as (optimizer, step):
            for _ in optimizer.model.steps(1):
                step()

    restarted = False
    assert launch.start(script) == [None, None]
    restarted = True
    errors = launch.start(script)
    expected = "from another line" if change == "skips" else "no call, because its training loop began"
    assert all("before its restart" in error and expected in error for error in errors)


@pytest.mark.parametrize("loop", ["unmarked", "call before the fetch", "fetch before the loop"])
def test_loop_with_ambiguous_collectives_raises_on_every_start(launch, loop):
    """The loop does not show which step an all_reduce belongs to. Both the first run and the restart raise."""

    def script(rank):
        with launch.training(rank) as (optimizer, step):
            loader = StatefulDataLoader(range(9))
            optimizer.track(loader=None if loop == "unmarked" else loader)
            batches = iter(loader)
            if loop == "fetch before the loop":
                next(batches)
                total(0)
                optimizer.begin_step()
            while optimizer.model.step < 3:
                values.append(total(optimizer.model.step))
                next(batches)
                step()

    values = []
    for _ in range(2):
        assert all("a restarted rank could not tell all_reduce" in error for error in launch.start(script))
    assert values == ([] if loop == "fetch before the loop" else [0, 0])


def test_new_launch_or_group_does_not_reuse_stored_results(launch):
    """Two launches each create two groups. Every sum is new, and only the last launch's internal model remains."""

    def script(rank):
        first = total(value)
        dist.destroy_process_group()
        dist.init_process_group("paramserver", rank=rank, world_size=2)
        return first, total(value + 1)

    for value in (1, 5):
        launch.relaunch()
        assert launch.start(script) == [(2 * value, 2 * value + 2)] * 2
    with paramserver.connect() as client:
        names = [model.name for model in client.models() if model.name.startswith(f"torch.distributed.{launch.name}.")]
    assert names == [f"torch.distributed.{os.environ['PARAMSERVER_LAUNCH']}"]


def test_call_added_between_launches_gets_its_own_result(launch):
    """An edit inserts an all_reduce before an existing one. The repeated step returns the right sum for each."""

    def script(rank):
        with launch.training(rank) as (optimizer, step):
            optimizer.track()
            for _ in optimizer.model.steps(5):
                step()
                accuracy = total(10) if edited else None
                loss = total(1)
                break  # so the next launch repeats the step
            return optimizer.model.step, accuracy, loss

    edited = False
    assert launch.start(script) == [(1, None, 2)] * 2
    edited = True
    launch.relaunch()
    assert launch.start(script) == [(1, 20, 2)] * 2


@pytest.mark.parametrize("same", [True, False])
def test_chunks_from_before_and_after_a_restart_are_not_mixed(launch, monkeypatch, same):
    """The source restarts during a large broadcast. The call succeeds if the value is unchanged, and raises
    otherwise.
    """
    gather, crashed = CollectiveExchange._gather, []

    def interrupted(exchange, place, start, *arguments):
        if start and dist.get_rank() and not crashed:
            crashed.append(True)
            raise Crash
        return gather(exchange, place, start, *arguments)

    def script(rank):
        dist.broadcast(value := torch.full((20_000,), 7 if same or not crashed else 8), 1)
        return value.unique().tolist()

    monkeypatch.setattr(CollectiveExchange, "_gather", interrupted)
    for result in launch.start(script):
        assert result == [7] if same else "rank 1 was restarted during broadcast" in result


def test_a_call_after_a_round_of_diloco_raises(launch, servers):
    """A script calls `all_reduce` after a DiLoCo round. The call raises, because a restarted rank could not identify
    it.
    """

    def script(rank):
        net = torch.nn.Linear(2, 1)
        inner = torch.optim.SGD(net.parameters(), lr=0.1)
        with paramserver.torch.DiLoCo(net, inner, name=launch.name, servers=servers, sync_every=1) as diloco:
            for _ in diloco.steps(rounds=1):
                net(torch.ones(2)).sum().backward()
                inner.step()
        total(1)

    with pytest.raises(FailedPrecondition, match="a restarted rank could not tell all_reduce"):
        launch.process(script, 0)


# --- SyncBatchNorm


def train_with_sync_batchnorm(job, rank, *, late=False, pairs=False, training=True):
    net = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2, affine=not pairs)).train(training)
    net.to(devices.DEVICE)
    if not late:
        torch.nn.SyncBatchNorm.convert_sync_batchnorm(net)
    with job.wrap(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters() if pairs else net, rank) as wrapped:
        torch.nn.SyncBatchNorm.convert_sync_batchnorm(net) if late else None
        net(torch.arange(6.0, device=devices.DEVICE).reshape(3, 2) + rank).square().sum().backward()
        wrapped.step()
        return wrapped.model.step


@pytest.mark.parametrize("options", [{}, {"late": True}, {"pairs": True}])
def test_sync_batchnorm_raises_without_a_process_group(servers, options):
    with pytest.raises(FailedPrecondition, match="SyncBatchNorm cannot synchronize"):
        train_with_sync_batchnorm(Job(servers, 2), 0, **options)


def test_sync_batchnorm_raises_with_the_backend(launch):
    """Training with SyncBatchNorm raises. A direct call of the autograd function that it uses on a GPU is rejected
    as unsupported.
    """
    with pytest.raises((FailedPrecondition, ValueError), match="SyncBatchNorm"):  # on a CPU, PyTorch itself rejects it
        launch.process(lambda rank: train_with_sync_batchnorm(launch, rank), 0)

    def as_on_a_gpu(rank):
        arguments = torch.ones(3, 2), None, None, None, None, 1e-5, 0.1, dist.group.WORLD, 2
        torch.nn.modules._functions.SyncBatchNorm.apply(arguments[0][:0], *arguments[1:])

    with pytest.raises(FailedPrecondition, match="SyncBatchNorm is not supported"):
        launch.process(as_on_a_gpu, 0)


def test_sync_batchnorm_is_allowed_with_one_rank_or_in_eval_mode(servers):
    assert train_with_sync_batchnorm(Job(servers), 0) == 1
    job = Job(servers, 2)
    assert job.run(lambda rank: train_with_sync_batchnorm(job, rank, training=False)) == [1, 1]


@pytest.mark.parametrize("second", ["other", "a longer value"])
def test_a_restarted_source_gets_the_objects_that_it_broadcast(launch, second):
    """The source restarts and broadcasts a different object. Both ranks keep the original object."""
    values = [second, "first"]

    def script(rank):
        dist.broadcast_object_list(shared := [None, None] if rank else [values.pop(), 7])
        if values and not rank:
            raise Crash
        return shared

    assert launch.start(script) == [["first", 7]] * 2


def test_a_differentiable_all_gather_sums_the_gradients(launch):
    def script(rank):
        features = torch.ones(1, requires_grad=True)
        (torch.cat(all_gather(features)) @ torch.tensor([1.0, 10.0]) * (rank + 1)).backward()
        return features.grad.item()

    assert launch.start(script) == [3, 30]


def test_calls_and_groups_have_their_own_timeouts(launch):
    """Only rank 0 enters a barrier, with a 0.2 s timeout set on the call or on the group. Both errors report that
    timeout.
    """

    def script(rank):
        short = timedelta(seconds=0.2)
        assert dist.all_reduce(torch.ones(1), async_op=True).wait(short)
        for options in () if rank else ({"timeout": short}, {"group": dist.new_group(timeout=short)}):
            with pytest.raises(DeadlineExceeded, match=r"0\.2 s"):
                dist.barrier(**options)

    assert launch.start(script) == [None, None]
