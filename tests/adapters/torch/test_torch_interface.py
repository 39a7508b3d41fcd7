"""Every public member of `torch.optim.Optimizer` works as in PyTorch or raises, through either object."""

import copy
import gc
from collections import defaultdict

import pytest
import torch
from torch._dynamo.utils import counters
from torch.distributed.checkpoint.state_dict import get_state_dict

from paramserver.errors import FailedPrecondition
from tests.adapters.torch.ranks import Job, Net, assert_close, assert_equal, groups_of, loss_of, step_once


def last(optimizer):
    return optimizer.param_groups[-1]["params"][-1]


def slower(optimizer, *_):
    optimizer.param_groups[0]["lr"] /= 2


def reload(optimizer, **changes):
    saved = copy.deepcopy(optimizer.state_dict())
    saved["param_groups"][0]["lr"] = 0.03
    optimizer.load_state_dict({"state": saved["state"], "param_groups": saved["param_groups"]} | changes)
    slower(optimizer)


def hooked(register):
    def use(optimizer):
        calls = []
        getattr(optimizer, register)(lambda *given: calls.append(len(given)))
        reload(optimizer)
        return list(calls)

    return use


def add_group(optimizer):
    optimizer.add_param_group({"params": [torch.zeros(1, requires_grad=True)]})


SERVERS, ORIGINAL = {"servers wrapper", "servers original"}, {"servers original", "workers original"}
ALWAYS = SERVERS | ORIGINAL | {"workers wrapper"}
HOOKS = [f"register_{kind}state_dict_{when}_hook" for kind in ("", "load_") for when in ("pre", "post")]
TABLE = {  # Maps each use of a member to (action, cases that raise).
    "defaults": (lambda optimizer: optimizer.defaults["lr"], ()),
    "param_groups changed": (slower, ()),
    "param_groups replaced": (
        lambda optimizer: setattr(optimizer, "param_groups", [g | {"lr": 0.1} for g in optimizer.param_groups]),
        (),
    ),
    "param_groups shortened": (lambda optimizer: optimizer.param_groups[-1]["params"].pop(), ALWAYS),
    "add_param_group": (add_group, ALWAYS),
    "state read": (lambda optimizer: copy.deepcopy(optimizer.state[last(optimizer)]), ()),
    "state extended": (lambda optimizer: optimizer.state[last(optimizer)].update(mine=1), ()),
    "state cleared": (lambda optimizer: optimizer.state.clear(), SERVERS),
    "state popped": (lambda optimizer: optimizer.state.pop(last(optimizer)), SERVERS),
    "state zeroed": (
        lambda optimizer: len([entry["exp_avg"].data.zero_() for entry in optimizer.state.values()]),
        SERVERS,
    ),
    "state replaced": (lambda optimizer: setattr(optimizer, "state", defaultdict(dict)), SERVERS),
    "state_dict": (lambda optimizer: copy.deepcopy(optimizer.state_dict()["state"]), ()),
    "load_state_dict": (reload, ()),
    "load_state_dict without state": (lambda optimizer: reload(optimizer, state={}), SERVERS),
    "step": (lambda optimizer: optimizer.step(), ORIGINAL),
    "zero_grad": (lambda optimizer: (optimizer.zero_grad(), last(optimizer).grad), ()),
    "profile_hook_step": (lambda optimizer: optimizer.profile_hook_step(lambda _: 7)(optimizer), ORIGINAL),
    "register_step_pre_hook": (lambda optimizer: bool(optimizer.register_step_pre_hook(slower)), {"servers original"}),
    "register_step_post_hook": (
        lambda optimizer: bool(optimizer.register_step_post_hook(slower)),
        {"servers original"},
    ),
    **{name: (hooked(name), ()) for name in HOOKS},
}


def test_the_table_lists_every_public_member():
    members = {name for name in dir(torch.optim.Optimizer([torch.zeros(1)], {})) if name[0].islower()}
    assert members == {row.split()[0] for row in TABLE}


def around(use, net, optimizer, target):
    step_once(net, optimizer, 0)
    result = use(target)
    step_once(net, optimizer, 1)
    step_once(net, optimizer, 2)
    return result


@pytest.mark.parametrize("where", sorted(ALWAYS))
@pytest.mark.parametrize("row", TABLE)
@pytest.mark.each_value
def test_a_member_works_or_raises(one_server, row, where):
    """Each use of the wrapper or the original optimizer matches PyTorch, or raises before another step is applied."""
    (use, raises), net, expected = TABLE[row], Net(), Net()
    original, plain = (torch.optim.AdamW(groups_of(module), 0.01) for module in (net, expected))
    optimizer = Job(one_server).wrap(original, net, update_on=where.split()[0])
    target = original if where in ORIGINAL else optimizer
    if where in raises:
        with pytest.raises(FailedPrecondition, match=r"optimizer\.state|groups are fixed|original"), optimizer:
            around(use, net, optimizer, target)
        assert optimizer.model.step == 1
    else:
        with optimizer:
            torch.testing.assert_close(around(use, net, optimizer, target), around(use, expected, plain, plain))
        assert_close(net, expected)


@pytest.mark.parametrize("row", [row for row in TABLE if row.startswith("state ")] + ["param_groups replaced"])
def test_a_list_of_optimizers_acts_as_one(one_server, row):
    net, expected = Net(), Net()
    plain = torch.optim.AdamW(groups_of(expected), 0.01)
    with Job(one_server).wrap([torch.optim.AdamW([group], 0.01) for group in groups_of(net)], net) as optimizer:
        actual = around(TABLE[row][0], net, optimizer, optimizer)
    torch.testing.assert_close(actual, around(TABLE[row][0], expected, plain, plain))
    assert_equal(net, expected)


@pytest.mark.parametrize("where", sorted(ALWAYS))
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
@pytest.mark.each_value
def test_get_state_dict_does_not_take_a_step(one_server, kind, where):
    """PyTorch's `get_state_dict` returns the same state as for a plain optimizer, and adds no step to the run."""
    net, expected = Net(), Net()
    original, plain = kind(net.parameters()), kind(expected.parameters())

    def collect(module):
        return lambda target: (target.zero_grad(), copy.deepcopy(get_state_dict(module, target)[1]["state"]))

    with Job(one_server).wrap(original, net, update_on=where.split()[0]) as optimizer:
        actual = around(collect(net), net, optimizer, original if where in ORIGINAL else optimizer)
        assert optimizer.model.step == 3
    torch.testing.assert_close(actual, around(collect(expected), expected, plain, plain))


class SharpnessAware(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        loss, weight = torch.enable_grad()(closure)(), last(self)
        before = weight.clone()
        weight += weight.grad.sign()
        torch.enable_grad()(closure)()
        weight.copy_(before)
        super().step()
        return loss

    def eval(self):
        self.param_groups[0]["evaluating"] = True


def with_closure(net, optimizer, step):
    def closure():
        optimizer.zero_grad()
        (loss := loss_of(net, step)).backward()
        return loss

    return optimizer.step(closure)


def test_the_optimizer_receives_the_closure_and_keeps_its_modes(one_server):
    """An optimizer that calls its closure twice is bit-identical to the unwrapped one, and eval() is forwarded."""
    net, expected = Net(), Net()
    plain = SharpnessAware(expected.parameters(), 0.1)
    with Job(one_server).wrap(SharpnessAware(net.parameters(), 0.1), net) as optimizer:
        for step in range(3):
            assert with_closure(net, optimizer, step) == with_closure(expected, plain, step)
        optimizer.eval()
        assert optimizer.param_groups[0]["evaluating"]
        assert not hasattr(optimizer, "train")
    assert_equal(net, expected)


def test_optimizer_list_rejects_repeated_closure_calls(one_server):
    net = Net()
    with pytest.raises(FailedPrecondition, match="closure several times"):
        with Job(one_server).wrap([SharpnessAware([group]) for group in groups_of(net)], net) as optimizer:
            with_closure(net, optimizer, 0)


@pytest.fixture
def no_finalizers():
    """Pause the garbage collector. Dynamo traces each finalizer that runs during a compiled call."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_finalizers")
@pytest.mark.parametrize("place", ["servers", "workers"])
def test_torch_compile_does_not_trace_the_client(one_server, place):
    """A compiled function runs the backward pass and the optimizer step. Dynamo sees fewer than 15 frames in two
    steps.
    """
    net = Net()
    torch.compiler.reset()
    counters.clear()
    with Job(one_server).wrap(torch.optim.AdamW(net.parameters()), net, update_on=place) as optimizer:
        update = torch.compile(lambda loss: (optimizer.zero_grad(), loss.backward(), optimizer.step()), backend="eager")
        for step in range(2):
            update(loss_of(net, step))
    assert counters["frames"]["total"] < 15
