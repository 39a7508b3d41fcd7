"""A script's own checkpoints move between plain PyTorch and the servers, and do not break restarts."""

import contextlib
import copy
from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader

from paramserver import asp
from paramserver.errors import FailedPrecondition, InvalidArgument
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.ranks import Job, Net, assert_close, assert_equal, groups_of, step_once

ADAMW = partial(torch.optim.AdamW, lr=0.01)
KINDS = {
    "AdamW": ADAMW,
    "SGD": partial(torch.optim.SGD, lr=0.1, momentum=0.9),
    "Adagrad": partial(torch.optim.Adagrad, lr_decay=0.1, initial_accumulator_value=0.01),
    "RMSprop": partial(torch.optim.RMSprop, lr=0.001, momentum=0.5, eps=1e-4),
    "NAdam": torch.optim.NAdam,
}


def save(net, optimizer):
    return copy.deepcopy((net.state_dict(), optimizer.state_dict()))


def load(net, optimizer, saved, order=1):
    for target, state in list(zip((net, optimizer), copy.deepcopy(saved), strict=True))[::order]:
        target.load_state_dict(state)


def train(net, optimizer, steps):
    for step in steps:
        net.branch.requires_grad_(step > 0)  # Its update count differs from the others.
        step_once(net, optimizer, step)


def plain(steps, make=ADAMW, saved=None):
    net = Net()
    optimizer = make(groups_of(net))
    if saved:
        load(net, optimizer, saved)
    train(net, optimizer, steps)
    return net, save(net, optimizer)


def ported(job, until, saved=None, when="after", make=ADAMW, **options):
    def script(rank):
        net = Net()
        original = make(groups_of(net))
        if when == "before":
            load(net, original, saved)
        with job.wrap(original, net, rank, **options) as optimizer:
            if saved and when in ("after", "weights last"):
                load(net, original, saved, 1 if when == "after" else -1)
            optimizer.track()
            if when == "after track":
                load(net, optimizer, saved)
            train(net, optimizer, optimizer.model.steps(until))
            return net, save(net, optimizer)

    return job.run(script)[-1]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.rotating(2)
def test_a_job_moves_to_the_servers_and_back(one_server, kind):
    """Two steps each in PyTorch, on the servers and in PyTorch again match six plain steps."""
    make = KINDS[kind]
    weights, state = plain(range(2), make)[1]
    _, saved = ported(Job(one_server, 2), 4, (weights, state | {"step": 2}), make=make)
    assert_close(plain(range(4, 6), make, saved)[0], plain(range(6), make)[0])


@pytest.mark.parametrize(
    ("when", "options"),
    [
        ("before", {"local_update": True}),
        ("weights last", {}),
        ("after track", {}),
        ("after", {"update_on": "workers"}),
    ],
)
@pytest.mark.rotating(2)
def test_a_script_may_load_a_checkpoint_at_every_start(one_server, when, options):
    """A script loads an old checkpoint on each of three starts. The result matches six uninterrupted steps."""
    job, first = Job(one_server, 2), plain(range(2))[1]
    if options.get("update_on") == "workers":
        first[1]["step"] = 2
    _, own = ported(job, 3, first, when, **options)
    ported(job, 4, first, when, **options)
    net, _ = ported(job, 6, own, when, **options)
    assert_close(net, plain(range(6))[0])
    assert_equal(net, ported(Job(one_server, 2), 6, own, when, **options)[0])


def test_a_moved_job_skips_its_finished_epochs(one_server, caplog):
    """A job loads a checkpoint from after epoch 0 and skips that epoch. It matches PyTorch and warns once about
    numbering.
    """
    job, saved = Job(one_server), plain(range(2))[1]
    for epochs in (2, 3):
        with job.wrap(ADAMW(groups_of(net := Net())), net) as optimizer:
            load(net, optimizer, saved)
            optimizer.track(loader=(loader := StatefulDataLoader(range(2))))
            for epoch in optimizer.epochs(epochs):
                if epoch >= 1:
                    train(net, optimizer, (2 * epoch + int(index) for index in loader))
    assert_close(net, plain(range(6))[0])
    assert caplog.text.count("epochs() counts from 0") == 1


def test_checkpoints_that_cannot_be_used_are_rejected(one_server):
    """A checkpoint raises if it is from another run, lacks moments, is used with ASP, or would repeat steps."""
    job = Job(one_server)
    _, own = ported(job, 1)
    ported(job, 3)
    with pytest.raises(FailedPrecondition, match="step 2 is older"):
        ported(job, 5, ported(Job(one_server), 2)[1])
    with pytest.raises(FailedPrecondition, match="step 4 is newer"):
        ported(job, 5, plain(range(4))[1], "before")
    with pytest.raises(FailedPrecondition, match="lacks the moments"):
        ported(Job(one_server), 5, (own[0], own[1] | {"state": {}}))
    with pytest.raises(InvalidArgument, match="asynchronous"):
        ported(Job(one_server), 5, own, mode=asp())
    with job.wrap(ADAMW(groups_of(net := Net())), net) as optimizer:
        load(net, optimizer, own)
        optimizer.track()
        with pytest.raises(FailedPrecondition, match="would train the steps after the checkpoint twice"):
            train(net, optimizer, range(1, 5))


def test_the_state_is_available_after_close_but_not_in_a_repeated_step(one_server, caplog):
    """After close(), the original optimizer continues with the servers' moments.

    While a restarted run is repeating a step, state_dict() has no moments and logs a warning.
    """
    job, net = Job(one_server), Net()
    with job.wrap(original := ADAMW(groups_of(net)), net) as optimizer:
        optimizer.track()
        train(net, optimizer, range(2))
    train(net, original, range(2, 4))
    assert_close(net, plain(range(4))[0])
    with job.wrap(ADAMW(groups_of(net)), net) as optimizer:
        optimizer.track()
        assert optimizer.state_dict()["state"] == {}
    assert "lacks the moments" in caplog.text


def sharded_leg(servers, directory, steps):
    net = fully_shard(Net())
    optimizer = ADAMW(groups_of(net))
    if servers:
        optimizer = Job(servers).wrap(optimizer, net, name="sharded")
    if steps[0]:
        dcp.load(
            state := dict(zip("mo", get_state_dict(net, optimizer), strict=True)),
            checkpoint_id=f"{directory}/{steps[0]}",
        )
        set_state_dict(net, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
    for step in optimizer.model.steps(steps[1]) if servers else range(*steps):
        step_once(net, optimizer, step)
    dcp.save(dict(zip("mo", get_state_dict(net, optimizer), strict=True)), checkpoint_id=f"{directory}/{steps[1]}")
    if servers:
        optimizer.close()
    dist.barrier()
    return net.first.weight.full_tensor().detach()


def sharded_epochs(servers, epochs):
    net = fully_shard(Net())
    with Job(servers).wrap(ADAMW(groups_of(net)), net, name="epochs") as optimizer:
        optimizer.track(loader=(loader := StatefulDataLoader(range(2))), seen=(seen := []))
        for epoch in optimizer.epochs(epochs):
            for index in loader:
                step_once(net, optimizer, int(index))
                seen.append(epoch)
    return seen


@pytest.fixture(scope="module")
def processes(tmp_path_factory):
    with contextlib.closing(Processes(2, tmp_path_factory.mktemp("group"))) as started:
        yield started


def test_fsdp2_moves_through_distributed_checkpoints(processes, one_server, tmp_path):
    """An FSDP2 job moves to the servers and back through distributed checkpoints, and matches six plain steps."""
    legs = [("", (0, 2)), (one_server, (2, 3)), (one_server, (2, 4)), ("", (4, 6)), ("", (0, 6))]
    *_, actual, expected = (
        processes.run(sharded_leg, servers=servers, directory=str(tmp_path), steps=steps) for servers, steps in legs
    )
    torch.testing.assert_close(actual, expected)


def test_a_process_group_resumes_its_epochs_and_plain_values(processes, one_server):
    processes.run(sharded_epochs, servers=one_server, epochs=1)
    assert processes.run(sharded_epochs, servers=one_server, epochs=2) == [[0, 0, 1, 1]] * 2
