"""A FailedPrecondition of a current server reaches the script, and is not taken for the sign of an older server."""

import contextlib
from unittest import mock

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.torch import DiLoCo, DistributedOptimizer
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.push.rounds import MemberEngine
from tests.adapters.torch.processes import Processes, own_group


def sit_out(layout, **options):
    worker, group = own_group(layout)
    if worker is None:
        return
    net = torch.nn.Linear(2, 2)
    net = net if group is None else DistributedDataParallel(net, process_group=group)
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    with (
        mock.patch.object(MemberEngine, "contribute", side_effect=FailedPrecondition("the real cause")),
        DiLoCo(net, inner, sync_every=1, timeout=60, **options),
    ):
        (torch.nan * net(torch.ones(2)).sum()).backward()
        inner.step()


def test_a_rejected_exclusion_from_a_round_is_reported(servers, tmp_path):
    with contextlib.closing(Processes(2, tmp_path)) as processes:
        alone, _ = processes.errors(sit_out, layout=[[0]], servers=servers, name="rejected alone")
        pair = processes.errors(sit_out, layout=[[0, 1]], servers=servers, name="rejected pair")
    assert ["the real cause" in error for error in (alone, *pair)] == [True] * 3, (alone, pair)


def train_one_step(net, optimizer):
    net(torch.ones(2)).sum().backward()
    optimizer.step()


def test_a_rejected_load_is_not_repeated_without_its_records(servers):
    net = torch.nn.Linear(2, 2)
    options = {"servers": servers, "name": "rejected load"}
    with (
        DistributedOptimizer(paramserver.sgd(0.1), net.named_parameters(), **options) as optimizer,
        mock.patch.object(ModelSteps, "replace_model", side_effect=FailedPrecondition("the real cause")) as replacing,
    ):
        net.load_state_dict(torch.nn.Linear(2, 2).state_dict())
        with pytest.raises(FailedPrecondition, match="the real cause"):
            train_one_step(net, optimizer)
    assert replacing.call_count == 1
