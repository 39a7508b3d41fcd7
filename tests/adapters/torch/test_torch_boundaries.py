"""An optimizer on the workers stores only complete iterations, and a restart repeats every backward pass of one.

This checks S22 step-boundary.
"""

import contextlib
import copy
import itertools
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.optimizer.gradients import kept_means
from paramserver.worker.adapters.pytorch.optimizer.state import boundary
from tests.adapters.forked.python import python
from tests.adapters.torch.own import Average, Killed, assert_same
from tests.adapters.torch.ranks import Job, Net, loss_of, step_once


@pytest.fixture(autouse=True)
def default_ctrl_c():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def run(servers, body, stop=None, *, error=Killed, ranks=1, marks=True):
    """Run `body` for four steps. `stop` is (rank, step, point), where `error` interrupts the rank once."""
    job, stops = Job(servers, ranks), [stop]

    def process(rank):
        net = Net()
        with job.wrap(torch.optim.NAdam(net.parameters(), 0.01), net, rank) as optimizer:
            optimizer.track(average=(average := Average(net)))

            def reach(point):
                if (rank, step, point) in stops:
                    stops.clear()
                    if error is KeyboardInterrupt:
                        signal.raise_signal(signal.SIGINT)
                    raise error

            with contextlib.suppress(KeyboardInterrupt):
                for step in optimizer.model.steps(4) if marks else range(optimizer.model.step, 4):
                    body(net, optimizer, step, rank, reach)
                    reach("average")
                    average.update()
                return net.state_dict(), average.values

    def restarting(rank):
        with contextlib.suppress(Killed):
            return process(rank) or process(rank)
        return process(rank)

    result = job.run(restarting) if ranks > 1 else restarting(0)
    assert not any(stops)
    return result


def validating(net, optimizer, step, rank, reach):
    step_once(net, optimizer, step, rank)
    trained = copy.deepcopy(net.state_dict())
    for parameter in net.parameters():
        parameter.data.mul_(0.5)
    reach("inside")
    net.load_state_dict(trained)


def clamping(net, optimizer, step, rank, reach):
    step_once(net, optimizer, step, rank)
    reach("inside")
    net.branch.bias.detach().clamp_(-0.1, 0.1)


@pytest.mark.parametrize(("body", "point", "marks"), [(validating, "inside", False), (clamping, "average", True)])
def test_caught_ctrl_c_does_not_store_a_partial_iteration(one_server, caplog, body, point, marks):
    """The script catches a Ctrl-C in the middle of an iteration. After a restart, the result is bit-identical."""
    expected = run(one_server, body, marks=marks)
    assert "interrupted iteration" not in caplog.text
    assert_same(run(one_server, body, (0, 2, point), error=KeyboardInterrupt, marks=marks), expected)


@pytest.mark.parametrize("ending", ["range", "break", "islice", "returning handler", "flushing handler", "error"])
def test_weights_changed_after_the_loop_are_stored_unless_it_was_interrupted(one_server, ending):
    """The script loads weights after its loop. They are stored, except after an exception or an exiting handler."""
    job, net = Job(one_server), Net()
    signal.signal(signal.SIGINT, handler := lambda *_: ending == "flushing handler" and sys.exit(optimizer.flush()))
    with job.wrap(torch.optim.NAdam(net.parameters()), net) as optimizer:
        loops = {"range": lambda: range(3), "islice": lambda: itertools.islice(optimizer.model.steps(9), 3)}
        with contextlib.suppress(Killed, SystemExit):
            for step in loops.get(ending, lambda: optimizer.model.steps(9))():
                step_once(net, optimizer, step)
                if step == 2 and ending not in loops:
                    if ending == "error":
                        raise Killed
                    if "handler" in ending:
                        signal.raise_signal(signal.SIGINT)
                    break
        net.load_state_dict(Net(seed=1).state_dict())
    assert signal.getsignal(signal.SIGINT) is handler
    with paramserver.connect(one_server) as client:
        stored = torch.tensor(client.model(job.name).pull()["last.bias"])
    assert torch.equal(stored, net.last.bias) == (ending not in ("flushing handler", "error"))


def backward(net, step, rank):
    net.zero_grad(set_to_none=step % 2 == 0)
    loss_of(net, step, rank).backward()


def estimating(net, optimizer, step, rank, reach):
    reach("before")
    step_once(net, optimizer, step, rank)
    for extra in (10, 11):
        backward(net, step + extra, rank)
        optimizer.state[net.last.bias]["exp_avg_sq"] += net.last.bias.grad.square()
    reach("inside")


def skipping(net, optimizer, step, rank, reach):
    total = 0
    for batch in range(4):
        backward(net, step + batch, rank)
        total += net.last.bias.grad
    net.last.bias.grad = total
    reach("inside")
    optimizer.step()


@pytest.mark.parametrize(
    ("body", "stop"),
    [
        (estimating, (1, 2, "before")),
        (estimating, (0, 2, "inside")),
        (skipping, (0, 0, "inside")),
    ],
)
@pytest.mark.rotating(3)
def test_a_restart_sees_the_mean_of_every_backward_pass(one_server, body, stop):
    """A rank restarts in a loop with extra backward passes. The result is bit-identical, and no temporary model
    remains.
    """
    assert_same(run(one_server, body, stop, ranks=2), run(one_server, body, ranks=2))
    with paramserver.connect(one_server) as client:
        assert not [model.name for model in client.models() if "-" in model.name.partition(".means-")[2]]


def test_loop_that_cannot_be_replayed_raises(one_server, monkeypatch, caplog):
    """An extra backward pass raises in a plain range() loop, and after a restart if its mean was not kept."""
    monkeypatch.setattr(kept_means, "KEPT_MAX", 0)
    with pytest.raises(FailedPrecondition, match=r"additional backward pass.*Run"):
        run(one_server, estimating, marks=False)
    with pytest.raises(FailedPrecondition, match="discarded backward pass is gone"):
        run(one_server, skipping, (0, 1, "inside"))
    assert "a restart in this step would fail" in caplog.text


def test_a_worker_that_may_not_delete_stops_keeping_means(one_server, monkeypatch, caplog):
    """The worker may not delete models. It logs a warning and leaves only two temporary models behind."""
    left = []

    def forbidden(_client, name, **_):
        left.append(name)
        raise FailedPrecondition("DeleteModel requires the admin role")

    with monkeypatch.context() as patch:
        patch.setattr(paramserver.Client, "delete", forbidden)
        run(one_server, skipping)
    with paramserver.connect(one_server) as client:
        for name in left:
            client.delete(name)
    assert len(left) == 2
    assert "may not delete" in caplog.text


def test_ranks_with_different_numbers_of_backward_passes_raise(one_server):
    """Rank 1 runs one more backward pass per step than rank 0. The error reports that the ranks are at different
    steps.
    """

    def uneven(net, optimizer, step, rank, _):
        if rank:
            backward(net, step, rank)
        optimizer.zero_grad()
        loss_of(net, step, rank).backward()
        optimizer.step()
        backward(net, step, rank)

    with pytest.raises(FailedPrecondition, match="ranks are at different steps"):
        run(one_server, uneven, ranks=2)


SCRIPT = """
import sys, torch, paramserver.torch

def train(name):
    net = torch.nn.Linear(2, 1)
    nadam = torch.optim.NAdam(net.parameters())
    optimizer = paramserver.torch.DistributedOptimizer(nadam, net, name=name, servers=sys.argv[1])
    try:
        for step in range(3):
            net(torch.ones(2)).sum().backward()
            optimizer.step()
            if (name, step) == ("inside", 2):
                sys.exit(3)
            assert (name, step) != ("handler", 2)
    except AssertionError:
        sys.exit(1)
    if name == "after":
        sys.exit(0)

for name in sys.argv[2:]:
    try:
        train(name)
    except SystemExit:
        pass
"""


def test_sys_exit_stores_nothing_unless_the_loop_has_ended(one_server):
    """sys.exit() inside the loop or an exception handler leaves step 2 stored. After the loop, it stores step 3."""
    expected = {"returns": 3, "after": 3, "inside": 2, "handler": 2}
    subprocess.run([python(), "-c", SCRIPT, one_server, *expected], check=True)
    with paramserver.connect(one_server) as client:
        assert {name: min(client.model(name).pull().versions) for name in expected} == expected


@pytest.mark.parametrize("fails", [False, True])
def test_another_thread_sees_whether_the_training_function_has_failed(fails):
    def train():
        found.append(boundary.Boundary())
        found[0].stepped()
        assert not pool.submit(lambda: found[0].interrupted).result()
        if fails:
            raise Killed

    found = []
    with ThreadPoolExecutor(2) as pool, contextlib.suppress(Killed):
        pool.submit(train).result()
    assert found[0].interrupted == fails


def test_a_thread_that_ends_during_a_garbage_collection_does_not_crash_the_check():
    """Each iteration starts the collection one allocation earlier. Its finalizer lets the thread end."""
    script = f"""
import gc, runpy, threading
boundary = runpy.run_path({boundary.__file__!r})["Boundary"]()
boundary.stepped()
def descend(depth):
    descend(depth - 1) if depth else (arrived.set(), leave.wait())
class Garbage:
    def __del__(self):
        leave.set()
        thread.join()
for allocations in range(40, 4, -1):
    arrived, leave = threading.Event(), threading.Event()
    (thread := threading.Thread(target=descend, args=[40])).start()
    arrived.wait()
    gc.collect(0)
    garbage = Garbage()
    garbage.cycle, garbage = garbage, None
    gc.set_threshold(allocations)
    assert not boundary.interrupted
    gc.collect()
"""
    subprocess.run([sys.executable, "-X", "faulthandler", "-c", script], check=True)
